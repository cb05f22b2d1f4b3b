"""Detects dead processes: each keeps a port open, which the operating system closes when the process ends."""

import contextlib
import socket
from typing import Any

PATIENCE = 5.0  # seconds; a living host answers earlier


class Liveness:
    """The open ports of all processes. The operating system accepts connections also for a process that computes or is stopped,
    and closes them when it ends.

    Args:
        store: the key-value store in which the processes publish their ports.
        rank: this process.
        address: of this host, for the other processes.
        size: the number of processes.

    >>> class Store(dict):
    ...     set, get = dict.__setitem__, lambda self, key: self[key].encode()
    >>> store = Store()
    >>> one, two = (Liveness(store, rank, "127.0.0.1", 2) for rank in range(2))
    >>> before = one.dead()
    >>> two.close()
    >>> before, one.dead(), one.close()
    ([], [1], None)
    """

    def __init__(self, store: Any, rank: int, address: str, size: int) -> None:
        self.store, self.rank, self.size = store, rank, size
        self._server = socket.create_server((address, 0), backlog=2 * size + 16)
        self._connections: dict[int, socket.socket] = {}
        self._dead: set[int] = set()
        store.set(f"port of {rank}", f"{address} {self._server.getsockname()[1]}")

    def dead(self) -> list[int]:
        """The processes that have ended."""
        self._dead |= {rank for rank in range(self.size) if rank not in {self.rank, *self._dead} and self._ended(rank)}
        return sorted(self._dead)

    def _ended(self, rank: int) -> bool:
        try:
            if rank not in self._connections:
                address, port = self.store.get(f"port of {rank}").decode().split()
                self._connections[rank] = socket.create_connection((address, int(port)), PATIENCE)
                self._connections[rank].setblocking(False)
            return not self._connections[rank].recv(1)
        except BlockingIOError:  # the connection is open
            return False
        except OSError:
            return True

    def close(self) -> None:
        """Close the port, so that the others see this process as ended."""
        for connection in (self._server, *self._connections.values()):
            with contextlib.suppress(OSError):
                connection.close()
