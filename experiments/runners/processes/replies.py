"""Messages from the processes of a run: a thread reads each pipe, so that no process can block the launcher."""

import contextlib
import pickle
import queue
import threading
import time
from multiprocessing.connection import Connection as Pipe
from multiprocessing.process import BaseProcess
from typing import Any, NamedTuple

GRACE = 10.0  # seconds that a process may take to exit after its pipe has closed


class Reply(NamedTuple):
    """A message from a child process. For the `kind` "exit", `item` is the exit code, or None if only its pipe has closed."""

    rank: int
    kind: str
    item: Any


class Replies:
    """Messages of all processes, in the order of their arrival.

    A process may stop in the middle of a message that is larger than the pipe's buffer, and whoever reads it then waits for the
    rest. A process that sends a "record" waits until the launcher has handled it, that is, until the next reply is asked for. So
    what it writes afterwards, such as a checkpoint, is never ahead of the record.

    Args:
        children: pipe → (rank, process); new ones may be added at any time.
    """

    def __init__(self, children: dict[Pipe, tuple[int, BaseProcess]]) -> None:
        self.children = children
        self._open: dict[Pipe, tuple[int, BaseProcess]] = {}  # the children whose last reply is still to come
        self._has_reader: set[Pipe] = set()
        # Entries are (pipe, data), where data is None once the pipe has closed.
        self._messages: queue.Queue[tuple[Pipe, bytes | None]] = queue.Queue(100)
        self._ended: dict[Pipe, float] = {}  # pipe → deadline for its process to end
        self._waiting: Pipe | None = None  # the pipe of the process that waits until its "record" is handled

    @property
    def running(self) -> set[int]:
        """The ranks that have neither returned nor ended. It starts a reading thread for each new child."""
        for pipe in [p for p in self.children if p not in self._has_reader]:
            self._has_reader.add(pipe)
            self._open[pipe] = self.children[pipe]
            threading.Thread(target=self._read_messages, args=(pipe,), name="gossip reader", daemon=True).start()
        return {rank for rank, _ in self._open.values()}

    def next(self, wait: float) -> Reply | None:
        """Wait up to `wait` seconds for a reply. Return None on a timeout, or earlier if a child is exiting."""
        if self._waiting is not None:
            with contextlib.suppress(OSError):  # it has died
                self._waiting.send_bytes(b"handled")
            self._waiting = None
        # A pipe ends a moment before its process has an exit code. Waiting for that must not hold up the other children.
        for pipe, deadline in list(self._ended.items()):
            rank, child = self._open[pipe]
            child.join(0.01)
            if child.exitcode is not None or time.monotonic() > deadline:
                del self._ended[pipe], self._open[pipe]
                return Reply(rank, "exit", child.exitcode)
            wait = min(wait, 0.05)
        try:
            pipe, data = self._messages.get(timeout=wait)
        except queue.Empty:
            return None
        if pipe not in self._open:  # it has returned
            return None
        if data is None:
            self._ended[pipe] = time.monotonic() + GRACE
            return None
        rank, _ = self._open[pipe]
        kind, item = pickle.loads(data)
        if kind in ("result", "error"):
            del self._open[pipe]
        elif kind == "record":
            self._waiting = pipe
        return Reply(rank, kind, item)

    def _read_messages(self, pipe: Pipe) -> None:
        while True:
            try:
                self._messages.put((pipe, pipe.recv_bytes()))
            except EOFError, OSError:
                self._messages.put((pipe, None))
                return
