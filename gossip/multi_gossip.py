"""Several exchanges in a round, plain or accelerated by momentum."""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache

from torch import Tensor

from gossip.algorithm import Algorithm, State, conditional_flag
from gossip.network.codec import tensor_versions
from gossip.network.network import Network
from graphs import Incompatible, Schedule, accelerated_contraction, gossip_momentum, mixing_time, slem
from graphs.numbers import whole
from graphs.origin import has_original_methods, is_defined_in


@lru_cache(16)  # a static schedule returns the same tensor in every round
def _compute_momentum(W: Tensor, versions: tuple[int, ...]) -> float:
    return gossip_momentum(W)


class Momentum:
    """Accelerates the gossip z ← W z of some tensors to z_{k+1} = (1 + θ) W z_k − θ z_{k−1}. It keeps two copies of them."""

    def __init__(self, rows: Sequence[Tensor], W: Tensor) -> None:
        self.rows = rows
        self.theta = _compute_momentum(W, tensor_versions((W,)))
        self._previous = [z.clone() for z in rows]
        self._current = [z.clone() for z in rows]

    def extrapolate(self) -> None:
        """Apply the momentum term to the tensors in place. Call this after each exchange."""
        for z, previous in zip(self.rows, self._previous):
            previous.copy_(z.lerp_(previous, -self.theta))
        self._previous, self._current = self._current, self._previous


@dataclass(frozen=True, kw_only=True)
class MultiGossip(Algorithm):
    """The base class of algorithms that can make several gossip steps per round, on the fields in `mixes`.

    .. math:: z_{k+1} = (1 + θ) W z_k − θ z_{k−1}, \\quad z_{−1} = z_0 = x, \\quad x ← z_K

    Each exchange needs the result of the previous one, so these options cannot be combined with overlap, buckets or the live
    clock.

    Args:
        gossip_steps: K, the number of exchanges in a round, all with the W of that round.
        accelerated: add momentum to the gossip steps, with θ = `graphs.gossip_momentum(W)`. W must be fixed and symmetric.

    >>> import gossip, graphs
    >>> W = graphs.metropolis(graphs.ring(32))
    >>> [round(gossip.DPSGD(gossip_steps=20, accelerated=a).rate(W), 1) for a in (False, True)]
    [0.8, 0.2]
    """

    gossip_steps: int = 1
    accelerated: bool = False

    def __post_init__(self) -> None:
        whole("gossip_steps", self.gossip_steps, 1)

    def _require_single_exchange(self, declared: bool) -> bool:
        """Return the declared value of `overlaps` or `may_be_left_out`, or False unless a round is one plain gossip step."""
        return declared and self._single

    def _add_requirements(self, declared: frozenset[str]) -> frozenset[str]:
        """Add the requirements of `accelerated`, whose momentum is computed from one symmetric W."""
        if self.accelerated:
            return declared | {"static", "symmetric"}
        return declared

    overlaps = conditional_flag(Algorithm.overlaps)(_require_single_exchange)
    may_be_left_out = conditional_flag(Algorithm.may_be_left_out)(_require_single_exchange)
    requires = conditional_flag(Algorithm.requires)(_add_requirements)

    @property
    def _single(self) -> bool:
        return self.gossip_steps == 1 and not self.accelerated

    @property
    def _only_mixes(self) -> bool:
        if not (self._single and type(self).send is Algorithm.send and type(self).receive is MultiGossip.receive):
            return False
        return has_original_methods(self, "send", "receive") and is_defined_in(Algorithm.receive, "gossip")

    def _check_options(self, schedule: Schedule) -> None:
        if not self.accelerated:
            return
        factor = accelerated_contraction(schedule(0), self.gossip_steps)
        if factor >= 1:
            raise Incompatible(
                f"accelerated=True with gossip_steps={self.gossip_steps} multiplies disagreement by {factor:.3g} on this graph. "
                f"Momentum overshoots in the first exchanges. Set gossip_steps="
                f"{mixing_time(schedule(0), 0.5, accelerated=True)}, which halves it."
            )

    def rate(self, W: Tensor) -> float | None:
        if self.get_message_dtype() is not None:
            return None
        if self.accelerated:
            return accelerated_contraction(W, self.gossip_steps)
        return slem(W) ** self.gossip_steps

    def receive(self, state: State, net: Network) -> State:
        momentum = Momentum(self._mixed(state), net.schedule(0)) if self.accelerated else None
        for step in range(self.gossip_steps):
            if step:
                self.send(state, net)
            state = super().receive(state, net)
            if momentum is not None:
                momentum.extrapolate()
        return state
