"""A transport that survives the death of processes: the remaining ones repeat an interrupted collective."""

import logging
from collections.abc import Callable
from typing import Any

from torch import Tensor

from gossip.membership.detectors import Liveness
from gossip.membership.rendezvous import Survivors
from gossip.network.transport import PeerError, Transport
from gossip.network.transport_join import BEFORE_DISCONNECT, abandon, address

log = logging.getLogger("gossip")
TRIES = 5  # attempts of the same workers to connect


class FaultTolerantTransport:
    """Replaces a `Transport` of all processes. Other attributes are those of the present one, `now`.

    A collective ends when all processes have its result. If one dies before, the remaining processes connect again and repeat
    it, unless all of them have the result. A failed exchange with neighbours is not repeated: the caller uses `recover`.

    Args:
        transport: of the default group. It is closed at the first loss.
        remains: returns the workers that go on together, from those that are alive (both by their first ranks).
        changed: called after each loss with the new transport in `now`, which it may use.

    Attributes:
        workers: the first ranks of the remaining processes, in the order of their present ranks.
        steps: the number of steps of this process; its owner updates it.
        resumed_at: the largest number of steps of any process at the latest loss. Processes with fewer steps do not exchange yet.
    """

    def __init__(
        self,
        transport: Transport,
        remains: Callable[[tuple[int, ...]], tuple[int, ...]],
        changed: Callable[[], None],
    ) -> None:
        self.now, self.remains, self.changed = transport, remains, changed
        self.workers, self.own = tuple(range(transport.size)), transport.rank
        self.steps = self.resumed_at = self._calls = 0
        store = transport.store("survivors")
        self.liveness = Liveness(store, self.own, address(), transport.size)
        self.survivors = Survivors(store, self.own, lambda: (self.liveness.dead(), []), transport.timeout)
        BEFORE_DISCONNECT[id(self)] = self.end
        transport.barrier("publish the ports that show losses")

    def __getattr__(self, name: str) -> Any:
        return getattr(self.now, name)

    def sum_(self, x: Tensor, what: str = "sum", *, checked: bool = True) -> Tensor:
        """See `Transport.sum_`."""
        before = x.clone()
        return self._repeated(lambda: self.now.sum_(x.copy_(before), what, checked=checked))

    def gather(self, item: Any, what: str = "gather") -> list[Any]:
        """See `Transport.gather`."""
        return self._repeated(lambda: self.now.gather(item, what))

    def collect(self, item: Any, what: str = "collect") -> list[Any]:
        """See `Transport.collect`."""
        return self._repeated(lambda: self.now.collect(item, what))

    def deal(self, items: list[Any], what: str = "deal") -> Any:
        """See `Transport.deal`. After a loss, it works only if all items are the same."""
        size = self.now.size

        def deal() -> Any:
            if self.now.size != size and any(item is not items[0] for item in items):
                raise RuntimeError(
                    f"A worker was lost while rank 0 was about to {what}. The others go on without it. Do it again."
                )
            return self.now.deal(items if self.now.size == size else (items or [None])[:1] * self.now.size, what)

        return self._repeated(deal)

    def barrier(self, what: str = "barrier") -> None:
        """See `Transport.barrier`."""
        self._repeated(lambda: self.now.barrier(what))

    def end(self) -> None:
        """End together, so that later losses no longer matter."""
        self.barrier("end together")
        self.survivors.finish()
        self.now.ends_with_barrier = False  # there has just been one
        self.liveness.close()

    def _repeated(self, act: Callable[[], Any]) -> Any:
        self._calls += 1
        while True:
            result, done = None, False
            try:
                result = act()
                done = True
                self.now.barrier("confirm the last collective")
                return result
            except PeerError as error:
                lost = str(error)  # not the error itself, whose traceback would keep the connections open
            if self.recover(lost, done):
                return result

    def recover(self, lost: str, done: bool = True) -> bool:
        """Connect to the remaining processes.

        Args:
            lost: the reason, for messages.
            done: whether this process has the result of its last collective.

        Returns:
            Whether all remaining processes have that result.

        Raises:
            PeerError: the others have continued without this process, or no edges connect it to them any more.
        """
        log.info("%s", lost)
        own, members, before, tries = [self.steps, self._calls, done], self.workers, self.workers, 0
        while True:
            abandon()
            agreed = self.survivors.agree(own, members)
            if not agreed and done:  # the others have finished, so they have the result, too
                return True
            left = self.remains(tuple(agreed)) if self.own in agreed else ()
            if self.own not in left:
                raise PeerError(
                    f"Worker {self.own} was left out, and workers {left or tuple(agreed)} go on. It came too late, or only "
                    f"lost workers connected it to them. Look for the first loss. {lost}"
                )
            tries = tries + 1 if left == members else 0
            members = left
            try:
                self.now = self.survivors.meet(left)
                self.workers, self.resumed_at = left, max(steps for steps, *_ in agreed.values())
                self.changed()
                break
            except PeerError as error:
                if tries == TRIES:  # no worker is lost, so something else is wrong
                    raise
                lost = str(error)
        lost_workers = [w for w in before if w not in left]
        if lost_workers:
            log.warning("%s lost at step %d; %d go on", listed(lost_workers), self.resumed_at, len(left))
        else:
            text = "Step %d: one worker did not answer in time. None was lost, and all are connected again. Raise the timeout."
            log.warning(text, self.resumed_at)
        return done and min(agreed.values()) >= own


def listed(workers: list[int], verb: bool = False) -> str:
    """The subject of a sentence about these workers, and its verb.

    >>> listed([3]), listed([0, 4], verb=True)
    ('worker 3', 'workers 0, 4 are')
    """
    several = len(workers) > 1
    return f"worker{'s' * several} {', '.join(map(str, workers))}{(' are' if several else ' is') * verb}"
