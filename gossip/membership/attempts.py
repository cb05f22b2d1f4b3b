"""Records the current attempt of an elastic run in its store. An attempt lasts until the last worker with a state is gone."""

import json
from typing import TYPE_CHECKING, NamedTuple

from gossip.membership.rendezvous import read_json
from gossip.network.transports.reconnecting_store import VOLATILE

if TYPE_CHECKING:
    from torch.distributed import Store

KEY = f"attempt, {VOLATILE}"  # after a restart of the store, members write this key last, once all else is restored


class Attempt(NamedTuple):
    """One start of an elastic run. A new attempt begins if all workers are lost.

    Attributes:
        run: an id that all attempts of the run share.
        began: the time of the run's first attempt.
        number: counts the attempts of the run.
        digest: a hash of the settings that all workers must share.
        founders: the tickets of the processes that started this attempt.
    """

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
        """A sort key. A later attempt wins, but a run that began in a restarted store yields to the older run."""
        return -self.began, self.run, self.number


def read_current(store: "Store") -> Attempt | None:
    """Return the current attempt according to the store, or None."""
    fields = read_json(store, KEY)
    if fields is None:
        return None
    return Attempt(*fields)


def compare_and_set(store: "Store", former: Attempt | None, attempt: Attempt) -> None:
    """Make `attempt` the store's current attempt, unless that is no longer `former`."""
    expected = "" if former is None else json.dumps(former)
    store.compare_set(KEY, expected, json.dumps(attempt))


def announce(store: "Store", own: Attempt) -> bool:
    """Make sure that a member's attempt is the store's current one. Return False if another attempt has replaced it."""
    current = read_current(store)
    if current is not None and current.run != own.run and current.digest != own.digest:
        return True  # another job has the store now, and the keys of the two do not collide
    if current is None or current.precedence < own.precedence:
        compare_and_set(store, current, own)
        return True
    return current == own
