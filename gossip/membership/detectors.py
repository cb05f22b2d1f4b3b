"""Detects lost processes: by a closed port at once, and by missing heartbeats if a whole host has gone."""

import contextlib
import socket
import threading
from collections.abc import Collection
from typing import Any

PATIENCE = 5.0  # seconds; a living host usually answers earlier
MISSED_BEATS = 10  # samples without a new heartbeat, after which a process is silent


class Liveness:
    """The open ports of all processes. The operating system accepts connections also for a process that computes or is stopped,
    and closes them when it ends.

    Args:
        store: the key-value store in which the processes publish their ports.
        rank: this process.
        address: of this host, for the other processes.
        size: the number of processes.
        patient: a host that does not answer counts as alive, as its link may be slow. Use it together with `Heartbeats`.

    >>> class Store(dict):
    ...     set, get = dict.__setitem__, lambda self, key: self[key].encode()
    >>> store = Store()
    >>> one, two = (Liveness(store, rank, "127.0.0.1", 2) for rank in range(2))
    >>> before = one.dead()
    >>> two.close()
    >>> before, one.dead(), one.close()
    ([], [1], None)
    """

    def __init__(self, store: Any, rank: int, address: str, size: int, patient: bool = False) -> None:
        self.store, self.rank, self.size, self.patient = store, rank, size, patient
        self._server = socket.create_server((address, 0), backlog=2 * size + 16)
        self._server.setblocking(False)
        self._connections: dict[int, socket.socket] = {}
        self._accepted: list[socket.socket] = []
        self._settled = {rank: False}  # process → whether it has ended, for those that are not probed again
        self._lock = threading.Lock()
        store.set(f"port of {rank}", f"{address} {self._server.getsockname()[1]}")

    def dead(self) -> list[int]:
        """The processes that have ended."""
        return [rank for rank in range(self.size) if self.ended(rank)]

    def ended(self, rank: int) -> bool:
        """Whether a process has ended."""
        with self._lock:
            if rank not in self._settled and rank not in self._connections:
                self._connect(rank)
            if rank in self._connections and not _is_open(self._connections[rank]):
                self._connections.pop(rank).close()
                self._settled[rank] = True
            return self._settled.get(rank, False)

    def _connect(self, rank: int) -> None:
        address, port = self.store.get(f"port of {rank}").decode().split()
        try:
            self._connections[rank] = socket.create_connection((address, int(port)), PATIENCE)
            self._connections[rank].setblocking(False)
        except OSError as error:
            self._settled[rank] = isinstance(error, ConnectionError) or not self.patient

    def accept(self) -> None:
        """Empty the port's queue, which would fill up if processes come and go, and drop the connections of ended ones."""
        with contextlib.suppress(OSError):  # the queue is empty
            while True:
                self._accepted.append(self._server.accept()[0])
                self._accepted[-1].setblocking(False)
        for connection in [each for each in self._accepted if not _is_open(each)]:
            self._accepted.remove(connection)
            connection.close()

    def close(self) -> None:
        """Close the port, so that the others see this process as ended."""
        for connection in (self._server, *self._accepted, *self._connections.values()):
            with contextlib.suppress(OSError):  # also for forked children, such as those of a DataLoader
                connection.shutdown(socket.SHUT_RDWR)
            connection.close()


def _is_open(connection: socket.socket) -> bool:
    try:
        return bool(connection.recv(1))
    except OSError as error:
        return isinstance(error, BlockingIOError)


class Heartbeats:
    """A counter for each process in the store. Silence is counted in samples, so the hosts' clocks need not agree.

    >>> import torch.distributed as dist
    >>> store = dist.HashStore()
    >>> one, two = Heartbeats(store, 1), Heartbeats(store, 2)
    >>> one.watch([1, 2])
    >>> for _ in range(MISSED_BEATS + 1):
    ...     one.beat()
    ...     one.sample()
    >>> one.silent(1), one.silent(2)
    (False, True)
    """

    def __init__(self, store: Any, process: int) -> None:
        self.store, self.process = store, process
        self._watched: tuple[int, ...] = ()
        self._seen: dict[int, tuple[bytes, int]] = {}  # process → its counter, and the samples since that changed
        self.beat()

    def beat(self) -> None:
        """Show that this process runs."""
        self.store.add(f"beats of {self.process}", 1)

    def count(self, process: int) -> int:
        """The heartbeats of a process so far."""
        return int(self.store.get(f"beats of {process}"))

    def watch(self, processes: Collection[int]) -> None:
        """Sample these processes from now on."""
        self._watched = tuple(processes)

    def sample(self) -> None:
        """Read the counters, by one request."""
        watched, seen = self._watched, {}
        for process, count in zip(watched, self.store.multi_get([f"beats of {p}" for p in watched]) if watched else ()):
            former, missed = self._seen.get(process, (None, 0))
            seen[process] = count, missed + 1 if count == former else 0
        self._seen = seen

    def silent(self, process: int) -> bool:
        """Whether a watched process has had no heartbeat for `MISSED_BEATS` samples."""
        return self._seen.get(process, (None, 0))[1] >= MISSED_BEATS
