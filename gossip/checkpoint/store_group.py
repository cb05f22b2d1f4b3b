"""Agreement of ranks through the key-value store: from a background thread, or across several process groups."""

import time
from typing import Any

from gossip.network.plain import decode, encode
from gossip.network.transport import PeerError, Transport


class StoreGroup:
    """`gather` of small values, without the connections that training uses. All members make one for each save or load.

    Args:
        transport: has the store and the timeout.
        ranks: the global ranks of the members; those of the transport by default.
    """

    def __init__(self, transport: Transport, ranks: list[int] | None = None) -> None:
        self._transport, self._ranks = transport, ranks or transport.ranks
        self.rank, self.size = self._ranks.index(transport.ranks[transport.rank]), len(self._ranks)
        self._store = transport.store(f"checkpoints/{hash(tuple(self._ranks))}")
        self._number, self._calls = self._store.add(f"groups/{self.rank}", 1), 0

    def gather(self, item: Any, what: str) -> list[Any]:
        """The values of all members. The first one returns last, as its process may host the store."""
        self._calls += 1
        if self.rank:
            self._store.set(self._key("item", self.rank), bytes(encode(item)))
            items = self._get("all", 0, what)
            self._store.set(self._key("done", self.rank), bytes(encode(None)))
            return items
        others = range(1, self.size)
        items = [item, *(self._get("item", rank, what) for rank in others)]
        self._store.set(self._key("all", 0), bytes(encode(items)))
        for rank in others:
            self._get("done", rank, what)
            self._store.delete_key(self._key("item", rank))
            self._store.delete_key(self._key("done", rank))
        self._store.delete_key(self._key("all", 0))
        return items

    def _key(self, kind: str, rank: int) -> str:
        return f"{self._number}/{self._calls}/{kind}/{rank}"

    def _get(self, kind: str, rank: int, what: str) -> Any:
        """Poll for a value: a blocking wait would lock the store against the other threads."""
        key, began, timeout = self._key(kind, rank), time.monotonic(), self._transport.timeout
        while not self._store.check([key]):
            waited = time.monotonic() - began
            if waited > timeout or self._transport.closed:
                raise PeerError(
                    f"rank {self._ranks[self.rank]} could not {what}: no answer from rank {self._ranks[rank]} after "
                    f"{waited:.0f} s. Every rank must make this call. If writing takes longer, raise the timeout."
                )
            time.sleep(min(0.2, 0.002 + waited / 10))
        return decode(bytearray(self._store.get(key)))
