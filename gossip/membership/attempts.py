"""The one attempt of an elastic run that its store names. An attempt lasts until the last worker with a state is gone."""

import json
from typing import TYPE_CHECKING, NamedTuple

from gossip.membership.rendezvous import read_json
from gossip.network.transports.reconnecting_store import VOLATILE

if TYPE_CHECKING:
    from torch.distributed import Store

KEY = f"attempt, {VOLATILE}"  # members announce it last, when all else is in a restarted store again


class Attempt(NamedTuple):
    """Attempts of one `run` follow each other by `number`. `began` is the time of the first; `digest` is of its facts."""

    run: str
    began: float
    number: int
    digest: str
    founders: list[int]

    @property
    def name(self) -> str:
        return f"attempt {self.run} {self.number}"

    @property
    def precedence(self) -> tuple[float, str, int]:
        """A later attempt replaces a former one. But a run that began in a restarted store yields to the older run."""
        return -self.began, self.run, self.number


def read_current(store: "Store") -> Attempt | None:
    """The attempt that a store names."""
    fields = read_json(store, KEY)
    return None if fields is None else Attempt(*fields)


def compare_and_set(store: "Store", former: Attempt | None, attempt: Attempt) -> None:
    """Name an attempt, unless the store has come to name another than `former`."""
    store.compare_set(KEY, "" if former is None else json.dumps(former), json.dumps(attempt))


def announce(store: "Store", own: Attempt) -> bool:
    """Make sure that the store names a member's attempt; False if that was replaced."""
    named = read_current(store)
    if named is not None and named.run != own.run and named.digest != own.digest:
        return True  # another job has the store now, and the keys of the two do not collide
    if named is None or named.precedence < own.precedence:
        compare_and_set(store, named, own)
        return True
    return named == own
