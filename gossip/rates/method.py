"""A method whose consensus rate is wanted, and that rate."""

import math
from collections.abc import Sequence
from dataclasses import KW_ONLY, dataclass, field

from gossip.algorithm import Algorithm
from gossip.clocks.asynchronous.options import Asynchronous
from gossip.clocks.idle import has_idle_workers
from gossip.cost.model import Cost
from graphs import Schedule
from graphs.origin import is_defined_in


@dataclass(frozen=True)
class ConsensusRate:
    """The result of `consensus_rate`.

    Attributes:
        factor: the long-run factor by which the disagreement ‖x − x̄‖ shrinks per round. That of the consensus distance is its
            square. Above 1, the models drift apart.
        exact: whether it was computed, and not measured.
        settled: False if the measurement ended while the decay was still slowing down. The true gap is then smaller.
        floor: the fraction of the initial disagreement at which the measurement levelled off, as it does with rounded or noisy
            messages, or 0. `factor` holds above it.
        single_rate: False if the disagreement falls to a thousandth at quite another speed than it has later, as it does with
            sign compression. `factor` then describes only the end of the measurement, and may depend on the seed.
        stand_in: the length of the shorter models that were measured in place of the true ones, or None.

    >>> rate = ConsensusRate(0.75, exact=True)
    >>> rate.gap, rate.rounds(1e-3)
    (0.25, 25)
    """

    factor: float
    _: KW_ONLY
    exact: bool
    settled: bool = True
    floor: float = 0.0
    single_rate: bool = True
    stand_in: int | None = None
    _curve: tuple[float, ...] = field(default=(), repr=False, compare=False)  # the disagreement after 0, 1, … rounds

    @property
    def gap(self) -> float:
        """The effective gap, 1 − `factor`. For D-PSGD on a fixed W, it is the spectral gap."""
        return 1 - self.factor

    def rounds(self, eps: float = 1e-3) -> float:
        """Return the rounds in which this rate shrinks the disagreement to the fraction `eps`: ⌈ln eps / ln factor⌉, or ∞.

        Without a single rate, the rounds are read from the measured curve, which `factor` continues beyond its end. If the
        graph changes or has a direction, the first rounds may be slower than the rate. The result is then the round in which
        random models get there, such as 6 for `graphs.one_peer_exponential(64)`, whose factor is 0.
        """
        if not 0 < eps < 1:
            raise ValueError(f"eps must be strictly between 0 and 1, got {eps!r}")
        if self.factor >= 1 or self.floor > eps:
            return math.inf
        by_rate = self._read_rounds(eps, (1.0,))
        by_curve = self._read_rounds(eps, self._curve or (1.0,))
        if not self.single_rate:
            return by_curve
        return max(by_rate, by_curve) if self.exact or self.factor == 0 else by_rate

    def _read_rounds(self, eps: float, curve: Sequence[float]) -> float:
        """Return the first round in which the disagreement `curve`, continued at this rate, is at most `eps`, or ∞."""
        for rounds, disagreement in enumerate(curve):
            if disagreement <= eps:
                return rounds
        if self.factor >= 1 or self.floor > eps or math.isinf(curve[-1]):
            return math.inf
        remaining = eps / curve[-1]
        if self.factor <= remaining:
            return len(curve)
        return len(curve) - 1 + math.ceil(math.log(remaining) / math.log(self.factor) - 1e-9)


@dataclass(frozen=True)
class Method:
    """A prepared algorithm on a schedule, with the options that affect consensus. See `consensus_rate` for them.

    `loss` is the probability that a message is lost, and has not been applied to `schedule`.
    """

    algorithm: Algorithm
    schedule: Schedule
    _: KW_ONLY
    d: int = 200
    clock: Asynchronous | None = None
    cost: Cost | None = None
    loss: float = 0.0
    local_steps: int = 1
    overlap: bool | int = False
    force: bool = False


def explain_missing_rate(algorithm: Algorithm) -> str | None:
    """Return why the algorithm has no consensus rate, or None if it has one."""
    if algorithm.averages_all or algorithm.averages_gradients:
        reason = "it averages over all workers, which must start from one model"
    elif not algorithm.unites:
        reason = "models that start apart stay apart"
    elif has_idle_workers(algorithm) and not algorithm.mixes:
        reason = "it passes its model to the workers that are active"
    else:
        return None
    return f"{type(algorithm).__name__} has no consensus rate, because {reason}"


def find_rate_owner(algorithm: Algorithm) -> type | None:
    """Return the class that defines `rate`, or None if a user's class overrides another method and inherits `rate`."""
    for cls in type(algorithm).__mro__:
        if "rate" in vars(cls):
            return cls
        if not is_defined_in(cls, "gossip") and _may_change_round(cls):
            break
    return None


def _may_change_round(cls: type) -> bool:
    members = [member for name, member in vars(cls).items() if not name.startswith("__")]
    return "mixes" in vars(cls) or any(callable(member) or hasattr(member, "__get__") for member in members)
