"""A transport that survives the loss of processes: the remaining ones repeat an interrupted collective."""

from collections.abc import Callable
from typing import Any, TypeVar

from torch import Tensor

from gossip.checkpoint.writer import GivenUp
from gossip.membership.group import View
from gossip.network.transports.timeouts import get_reason
from gossip.network.transports.transport import PeerError, Transport

T = TypeVar("T")


class FaultTolerantTransport:
    """Runs collectives among the current members, and survives failures. Other attributes are forwarded to their `Transport`.

    A collective ends when all processes have its result. If one fails earlier, the others regroup and repeat it, unless all of
    them already have the result.

    Args:
        transport: that of the first view.
        on_loss: called with the text of a failure to regroup. It returns the new view, or None if the others have finished.

    Attributes:
        current: the transport of the current view.
        completed: the number of collectives whose result this process has.
        alone: whether this worker has joined and not stepped yet. The others are already inside their next step, so its
            collectives include only itself, and `size` is 1.
    """

    def __init__(self, transport: Transport, on_loss: Callable[[str], View | None]) -> None:
        self.current = transport
        self.on_loss = on_loss
        self.completed = 0
        self.alone = False
        self._contributors: int | None = None
        self._on_next_use: Callable[[], None] | None = None

    def __getattr__(self, name: str) -> Any:
        return getattr(self.current, name)

    @property
    def size(self) -> int:
        """The number of workers. After a collective it counts those in the result, so `sum_(x) / size` is their mean."""
        if self.alone:
            return 1
        return self._contributors or self.current.size

    def begin_step(self) -> None:
        """Record that this worker has begun a step, and is therefore at the same point of the program as the others."""
        self.alone = False
        self._contributors = None

    def _note_use(self) -> None:
        """Call `_on_next_use`, once. This runs before each collective of this transport, and before each exchange."""
        callback = self._on_next_use
        self._on_next_use = None
        if callback is not None:
            callback()

    def sum_(self, x: Tensor, what: str = "sum", *, checked: bool = True) -> Tensor:
        """See `Transport.sum_`."""
        if self.alone:
            return x
        # Each try works on a copy, as a failed one may leave a partial sum.
        return x.copy_(self.repeat(lambda transport: transport.sum_(x.clone(), what, checked=checked)))

    def broadcast_(self, x: Tensor, source: int = 0, what: str = "broadcast") -> Tensor:
        """See `Transport.broadcast_`. The source is a rank among the workers that are left."""
        if self.alone:
            return x
        return x.copy_(self.repeat(lambda transport: transport.broadcast_(x.clone(), source, what)))

    def gather(self, item: Any, what: str = "gather") -> list[Any]:
        """See `Transport.gather`."""
        if self.alone:
            return [item]
        return self.repeat(lambda transport: transport.gather(item, what))

    def collect(self, item: Any, what: str = "collect") -> list[Any]:
        """See `Transport.collect`."""
        if self.alone:
            return [item] if self.current.rank == 0 else []
        return self.repeat(lambda transport: transport.collect(item, what))

    def deal(self, items: list[Any], what: str = "deal") -> Any:
        """Scatter items as `Transport.deal` does. If a worker fails meanwhile, all items must be the same object."""
        size = self.size
        first = items[0] if items else None

        def deal(transport: Transport) -> Any:
            if transport.size != size and any(item is not first for item in items):
                raise RuntimeError(
                    f"A worker was lost while rank 0 was about to {what}. The others go on without it. Do it again."
                )
            if transport.size == size:
                return transport.deal(items, what)
            return transport.deal([first] * transport.size, what)

        if self.alone:
            return first
        return self.repeat(deal)

    def barrier(self, what: str = "barrier") -> None:
        """See `Transport.barrier`."""
        if not self.alone:
            self.repeat(lambda transport: transport.barrier(what))

    def repeat(self, act: Callable[[Transport], T]) -> T:
        """Call `act` with the current transport until all members have completed it. It may contain several collectives."""
        self._note_use()
        before = self.completed
        result: Any = None
        while True:
            self.completed = before
            self._contributors = None
            size = self.current.size
            try:
                result = act(self.current)
                # Count before the barrier. A member that passes it moves on and cannot repeat `act`. But then all have
                # counted, so those at which the barrier fails see that in the statuses below, and keep their result.
                self.completed += 1
                self.current.barrier("confirm the last collective")
                return result
            except GivenUp:
                raise
            except PeerError as error:
                reason = get_reason(error)  # not the error itself, whose traceback would keep the connections open
            view = self.on_loss(reason)
            if view is None or all(status.collectives > before for status in view.statuses.values()):
                self._contributors = size
                return result
