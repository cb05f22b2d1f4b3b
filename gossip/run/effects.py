"""What a round does besides changing the state, so that a run can do its bookkeeping for rounds that have run compiled."""

from collections.abc import Sequence
from typing import Any, NamedTuple

from torch import Tensor

from gossip.network.routing import Edges


class Effects(NamedTuple):
    """The effects of a round, which are the same in all rounds of a compiled path. An event has only messages.

    Attributes:
        messages: the arguments of each `Meter.record`.
        used_links: the flags of `LockstepRun.used_links`.
        gradient_steps: the local step of each call of the task, counted from the round's first.
        observations: the calls of the algorithm's `lag_watch`.
        W: the round's mixing matrix.
        losses: how many calls of the task were for `grad.loss`.
        passes: the local step of each call with `full=True`, and whether it was for a gradient.
    """

    messages: list[tuple[Edges, int, int]]
    used_links: tuple[bool, bool] = False, False
    gradient_steps: Sequence[int] = ()
    observations: Sequence[tuple[str, float]] = ()
    W: Tensor | None = None
    losses: int = 0
    passes: Sequence[tuple[int, bool]] = ()

    def list_traffic(self) -> list[tuple[Any, ...]]:
        """Return the messages in a form that can be compared."""
        return [(e.src.tolist(), e.dst.tolist(), (e.size * bits).tolist(), count) for e, bits, count in self.messages]
