"""A live worker's side of its connection to the coordinator: see `runners.live_clock.coordinator` for the messages."""

import socket
import struct
import tempfile
import threading
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from torch import Tensor

from experiments.record.diagnostics.warning_capture import Caught
from experiments.runners.live_clock.connection import Connection, ConnectionLost, Message
from experiments.runners.live_clock.snapshots import WorkerStats
from experiments.runners.processes.outcome import WorkerError
from gossip import checkpoint
from gossip.checkpoint import archive
from gossip.network.serialization import encode
from gossip.network.transports.watched_store import Incidents

HELLO = struct.Struct("!16sII")  # the run's token, the worker, and how often it was restarted
MAX_QUEUED_BYTES = 1 << 28  # the limit for snapshots that wait to be sent; a single snapshot may exceed it


class Address(NamedTuple):
    """Where the coordinator listens, and the random token by which it knows the workers of its run."""

    host: str
    port: int
    token: bytes


class RunEnded(Exception):
    """The coordinator has closed the record without an error while this worker trained: the run has diverged."""


class Uplink:
    """Sends a worker's snapshots, checkpoints and events in the background, and receives the coordinator's decisions.

    The worker's threads call the public methods. The connection's threads call `_handle_message` and `_set_error`, which change
    the fields under one condition variable and wake whoever waits. The first error stays, and ends every wait.

    Args:
        timeout: see `Connection`.

    Attributes:
        stop_requested: whether all workers should save and exit, because some process has received SIGTERM.
        sent: each worker's bits and messages, as the coordinator knew them at the start or at the last failure.
    """

    def __init__(self, address: Address, worker: int, restarts: int, timeout: float | None) -> None:
        self.stop_requested = False
        self.sent: list[list[int]] = []
        self._changed = threading.Condition()
        self._error: Exception | None = None
        self._welcome: Message | None = None
        self._checkpoint: dict[str, Any] | None = None  # the body of the welcome, until it is taken
        self._started = False
        self._lost: list[int] = []
        self._unconfirmed = 0  # messages whose arrival the coordinator has yet to confirm
        try:
            sock = socket.create_connection((address.host, address.port), timeout)
            sock.sendall(HELLO.pack(address.token, worker, restarts))
        except OSError as error:
            raise WorkerError(
                f"Worker {worker} cannot reach rank 0 at {address.host}:{address.port} ({error}). Check that rank 0, which "
                "records the run, has not failed, and that the ports above 1024 are open between the hosts."
            ) from error
        self._connection = Connection(sock, timeout, self._handle_message, self._set_error)
        self._connection.start()

    def await_checkpoint(self) -> tuple[dict[str, Any], list[int]] | None:
        """Wait for the coordinator's welcome. In a resumed run, return this worker's checkpoint and all saved step counts."""
        self._wait_until(lambda: self._welcome is not None)
        assert self._welcome is not None
        if self._checkpoint is None:
            return None
        state_dict = self._checkpoint
        self._checkpoint = None  # so that its memory is freed once the caller has loaded it
        return state_dict | {"seconds": self._welcome["seconds"]}, self._welcome["steps"]

    def await_start(self) -> None:
        """Report that this worker is ready, and wait until all are."""
        self._connection.send({"kind": "ready"})
        self._wait_until(lambda: self._started)

    def incidents(self, n: int) -> Incidents:
        """Return the (dead, restarted) workers. Once the run has ended, all n count as dead, so that nobody waits for them."""
        if self._error is not None:
            return list(range(n)), []
        return list(self._lost), []

    def send_event(self, text: str) -> None:
        """Send the text of an event to the run's record."""
        self._connection.send({"kind": "event", "text": text})

    def _send_warning(self, warning: Caught) -> None:
        """Send a warning to the run's notes. Any thread may call this."""
        self._connection.send({"kind": "warning", "fields": list(warning)})

    def _send_round(self, round: int) -> None:
        self._connection.send({"kind": "reached", "round": round})

    def send_return(self, round: int, first_snapshot: int) -> None:
        """Report that this worker was restarted at a round, and from which round on it sends snapshots."""
        self._connection.send({"kind": "return", "round": round, "first_snapshot": first_snapshot})

    def send_snapshot(self, rounds: list[int], x: Tensor, buffers: Any, stats: WorkerStats) -> None:
        """Queue a model for the evaluations at `rounds`. If the send queue is full, ask the coordinator to skip them instead.

        The final snapshot is never skipped.
        """
        queued = self._connection.queued_bytes
        is_final = stats.report is not None
        if queued and queued + x.nbytes > MAX_QUEUED_BYTES and not is_final:
            self._connection.send({"kind": "skip", "rounds": rounds})
            return
        message = {"kind": "snapshot", "rounds": rounds, "stats": stats, "bytes": x.nbytes}
        self._connection.send_bulk(message, lambda stream: stream.write(encode((x, buffers))), x.nbytes)

    def send_checkpoint(self, state_dict: dict[str, Any]) -> None:
        """Queue a checkpoint, whose tensors must not change until `await_confirmation` has returned."""
        self._expect_confirmation()
        self._connection.send({"kind": "checkpoint"}, partial(archive.dump, state_dict))

    @property
    def is_saving(self) -> bool:
        """Whether `await_confirmation` would have to wait."""
        return self._unconfirmed > 0

    def await_confirmation(self) -> None:
        """Wait until the checkpoints that were sent are on the coordinator's disk."""
        self._wait_until(lambda: self._unconfirmed == 0)

    def request_stop(self) -> None:
        """Ask all workers to save and end."""
        self._connection.send({"kind": "stop"})

    def flush(self, patience: float | None = None) -> None:
        """Wait until all queued messages are sent. Drop snapshots that are still queued after `patience` seconds."""
        self._connection.flush(patience)

    def leave(self, patience: float | None = None) -> None:
        """Flush the queue, tell the coordinator that this worker is done, and wait for its confirmation."""
        self.flush(patience)  # first, as "leave" would overtake the snapshots that still wait
        self._expect_confirmation()
        self._connection.send({"kind": "leave"})
        self.await_confirmation()

    def send_failure(self, traceback: str, divergence: str | None = None) -> None:
        """End the run with this worker's error. `divergence` is that of `WorkerError`."""
        self._connection.send({"kind": "failure", "text": traceback[-100_000:], "divergence": divergence})

    def await_end(self) -> None:
        """Wait until the record is closed; raises `WorkerError` if the run has failed."""
        with self._changed:
            self._changed.wait_for(lambda: self._error is not None)
        if not isinstance(self._error, RunEnded):
            self.raise_if_ended()

    def raise_if_ended(self) -> None:
        """Raise `RunEnded` or `WorkerError` if the coordinator has ended."""
        if self._error is not None:
            raise self._error

    def close(self) -> None:
        """Close the connection. Unless `leave` was called first, the coordinator treats this worker as failed."""
        self._connection.close()

    def _expect_confirmation(self) -> None:
        """Count one more unconfirmed message. Call this before sending it, because the confirmation may arrive at once."""
        with self._changed:
            self._unconfirmed += 1

    def _wait_until(self, condition: Callable[[], bool]) -> None:
        """Wait until `condition()` holds. Raise if the run ends first, or if the coordinator's heartbeats time out."""
        with self._changed:
            self._changed.wait_for(lambda: condition() or self._error is not None)
            if not condition():  # an "end" right after the awaited message is no error of this wait
                self.raise_if_ended()

    def _handle_message(self, message: Message, body: Iterator[bytearray]) -> None:
        kind = message["kind"]
        if kind == "welcome" and message["steps"] is not None:
            # Outside the lock, as it may take long. Nobody looks at it before the welcome is set.
            self._checkpoint = _read_checkpoint(body)
        with self._changed:
            if kind == "welcome":
                self._welcome = message
            elif kind == "state":
                self._started = message["started"]
                self.stop_requested = message["stop"]
                self._lost = message["lost"]
                self.sent = message["sent"]
            elif kind == "confirm":
                self._unconfirmed -= 1
            elif kind == "end":
                self._set_error(WorkerError(message["failure"]) if message["failure"] else RunEnded())
            self._changed.notify_all()

    def _set_error(self, error: Exception) -> None:
        if isinstance(error, ConnectionLost):
            error = WorkerError(
                f"The connection to rank 0 is lost: {error}. Rank 0 holds the record and the checkpoints, so this worker ends. "
                "If the run has ended there too, resume it."
            )
        with self._changed:
            self._error = self._error or error
            self._changed.notify_all()


def _read_checkpoint(blocks: Iterator[bytearray]) -> dict[str, Any]:
    with tempfile.TemporaryDirectory(prefix="gossip-") as folder:
        path = Path(folder, "resumed.pt")
        with path.open("wb") as file:
            file.writelines(blocks)
        return checkpoint.read(path)
