"""Gathers values through the key-value store, which also works from a background thread and across process groups."""

import contextlib
import io
import struct
import time
from collections.abc import Iterator
from typing import Any

from gossip.network.serialization import decode, encode
from gossip.network.transports.timeouts import TimeoutReason
from gossip.network.transports.transport import PeerError, Transport

LINGER = 5.0  # seconds for which the first member waits until the others have read the last values
_HEAD = struct.Struct("=qq")  # precedes each value: the sender's rank, and the value's length
# The outcomes of a gather. In the store, a failure is followed by a colon and its description.
_COMPLETE = "complete"
_LOST = "lost"
_TIMEOUT = "timeout"


class StoreGroup:
    """Ranks that gather small values through the store, without the connections that training uses.

    All members create one group for each save or load. The number of requests per member does not grow with the group: all append
    to one key, and poll one key with the outcome. The last member to arrive sets the outcome, or the first to notice a failure.

    Args:
        transport: provides the timeout, and detects lost ranks.
        ranks: the global ranks of the members; those of the transport by default.
        store: a store to use instead of the transport's.
    """

    def __init__(self, transport: Transport, ranks: list[int] | None = None, store: Any = None) -> None:
        self._transport = transport
        self._ranks = ranks or transport.ranks
        self.rank = self._ranks.index(transport.ranks[transport.rank])
        self.size = len(self._ranks)
        self._store = transport.store(f"checkpoints/{hash(tuple(self._ranks))}") if store is None else store
        self._number: int | None = None
        self._calls = 0

    def gather(self, item: Any, what: str) -> list[Any]:
        """Contribute `item`, and return the items of all members in rank order. `what` names the operation in errors.

        Raises:
            PeerError: a member or the store was lost, or a member did not come in time.
        """
        data = bytes(encode(item))
        with self._explain_store_errors(what):
            self._number = self._number or self._store.add(f"groups/{self.rank}", 1)
            self._calls += 1
            self._store.append(self._key("values"), _HEAD.pack(self.rank, len(data)) + data)
            if self._store.add(self._key("arrived"), 1) == self.size:
                self._store.compare_set(self._key("outcome"), "", _COMPLETE)
            outcome, _, description = self._wait_for_outcome().partition(":")
            if outcome != _COMPLETE:
                message = f"rank {self._ranks[self.rank]} could not {what}: {description}"
                raise PeerError(TimeoutReason(message) if outcome == _TIMEOUT else message)
            values = self._read_values()
            if self._store.add(self._key("read"), 1) == self.size:
                for kind in ("values", "arrived", "read", "outcome"):  # `linger` waits for the last of these
                    self._store.delete_key(self._key(kind))
        return [decode(bytearray(values[rank])) for rank in range(self.size)]

    def linger(self) -> None:
        """Keep rank 0 waiting until the others have read the last `gather`, because its process may host the store."""
        deadline = time.monotonic() + LINGER
        with contextlib.suppress(RuntimeError):  # the store has ended, so this process does not host it
            while self.rank == 0 and time.monotonic() < deadline and self._store.check([self._key("outcome")]):
                time.sleep(0.005)

    def _key(self, kind: str) -> str:
        return f"{self._number}/{self._calls}/{kind}"

    def _read_values(self) -> dict[int, bytes]:
        stream = io.BytesIO(self._store.get(self._key("values")))
        values = {}
        while head := stream.read(_HEAD.size):
            rank, length = _HEAD.unpack(head)
            values[rank] = stream.read(length)
        return values

    def _wait_for_outcome(self) -> str:
        """Wait until all members have arrived or one has noticed a failure, and return the stored outcome."""
        key = self._key("outcome")
        began = time.monotonic()
        while not self._store.check([key]):
            waited = time.monotonic() - began
            if failure := self._find_failure(waited):  # it counts only if the values are not complete by now
                return self._store.compare_set(key, "", failure).decode()
            time.sleep(min(0.2, 0.002 + waited / 10))
        return self._store.get(key).decode()

    def _find_failure(self, waited: float) -> str:
        """Describe the lost rank or the timeout that ends the wait. Return an empty string if there is neither."""
        if self._transport.lost():
            return f"{_LOST}:rank {self._ranks[self.rank]} has lost another rank. Look at the log of the one that ended first."
        if waited > self._transport.timeout:
            arrived = self._read_values()
            late = [rank for i, rank in enumerate(self._ranks) if i not in arrived]
            return (
                f"{_TIMEOUT}:no answer from ranks {late[:8]} after {waited:.0f} s. Every rank must make this call. If writing "
                "takes longer, raise the timeout."
            )
        return ""

    @contextlib.contextmanager
    def _explain_store_errors(self, what: str) -> Iterator[None]:
        """Turn an error of the store inside the context into a `PeerError`."""
        try:
            yield
        except PeerError:
            raise
        except RuntimeError as error:
            raise PeerError(
                f"rank {self._ranks[self.rank]} could not {what}: the store has ended, or the process that hosts it. "
                + str(error).partition("\n")[0]
            ) from None
