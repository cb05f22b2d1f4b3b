"""Predicts the training rounds on a graph, by a formula with two constants that are fitted to trial runs on other graphs."""

import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from graphs.analysis.predict import contraction, effective_neighbours
from graphs.mixing.schedules import as_schedule

__all__ = ["RoundsLaw", "rounds_law"]


def _mean_square_gap(mixing: Any) -> float:
    return max(0.0, 1 - contraction(as_schedule(mixing)) ** 2)


def _reciprocal(value: float) -> float:
    return 1 / value if value > 0 else math.inf


def _remaining_noise(mixing: Any) -> float:
    schedule = as_schedule(mixing)
    return 1 / effective_neighbours(schedule(0), 0.9) if schedule.period == 1 else math.nan


TERMS: dict[str, Callable[[Any], float]] = {
    "noise": lambda mixing: math.sqrt(_reciprocal(_mean_square_gap(mixing))),
    "unlike data": lambda mixing: _reciprocal(_mean_square_gap(mixing)),
    "like data": _remaining_noise,
}


class RoundsLaw(NamedTuple):
    """A fitted formula K = a + b x for the number of training rounds on a graph. Call it with a graph to get K.

    Attributes:
        by: the quantity x. It is 1/p for "unlike data" (heterogeneous), 1/√p for "noise", and 1/n_W(0.9) for "like data"
            (homogeneous), which is the fraction of the gradient noise that remains after gossip. See `rounds_law` for p.
        a, b: the constants.
        failed: the largest p of a pilot that never reached the target; graphs with no larger p are expected to fail, too.
    """

    by: str
    a: float
    b: float
    failed: float = -1.0

    def __call__(self, mixing: Any) -> float:
        """Predict the rounds to the target on a graph, matrix or schedule: at least 1, or infinite if it is out of reach."""
        if _mean_square_gap(mixing) <= self.failed:
            return math.inf
        return max(1.0, self.a + self.b * TERMS[self.by](mixing))


def rounds_law(pilots: Sequence[tuple[Any, float]]) -> RoundsLaw:
    """Fit a formula that predicts the training rounds on any graph, from short pilot runs on a few graphs.

    The formula K = a + b x goes through the pilots with the largest and the smallest p. Its x is the one that best fits the other
    pilots.

    p = 1 − ρ², where ρ is the contraction of a round. Theory predicts x = 1/p for heterogeneous data and 1/√p for gradient noise
    (Koloskova et al. 2020, arXiv 2003.10422). With homogeneous data, what matters is how much noise the neighbours average away
    (Vogels et al. 2022, arXiv 2206.03093). With only two pilots, x is 1/√p.

    Args:
        pilots: (graph, rounds to the target) of runs, each tuned separately; infinity if the target was not reached. The best
            choice of three graphs is `graphs.complete`, the sparsest graph, and one in between.

    >>> from graphs import complete, exponential, ring, torus
    >>> law = rounds_law([(complete(16), 35.0), (ring(16), 85.0), (torus(4, 4), 55.0)])
    >>> law.by, round(law(ring(16))), round(law(exponential(16)))
    ('like data', 85, 45)
    """
    reached = sorted(
        (pilot for pilot in pilots if math.isfinite(pilot[1])), key=lambda pilot: -_mean_square_gap(pilot[0])
    )
    failed = max((_mean_square_gap(mixing) for mixing, rounds in pilots if not math.isfinite(rounds)), default=-1.0)
    too_few_pilots = ValueError(
        f"{len(reached)} of {len(pilots)} pilots reached the target, but the fit needs two successful runs on graphs with "
        "different mixing rates. Add a run on graphs.complete(n), or choose an easier target."
    )
    if len(reached) < 2 or _mean_square_gap(reached[0][0]) <= _mean_square_gap(reached[-1][0]):
        raise too_few_pilots
    fits = []
    for by, term in TERMS.items():
        x = [term(mixing) for mixing, _ in reached]
        rounds = [rounds for _, rounds in reached]
        if not math.isfinite(sum(x)) or x[0] == x[-1]:
            continue
        b = max(0.0, (rounds[-1] - rounds[0]) / (x[-1] - x[0]))  # if less averaging took fewer rounds, that was chance
        law = RoundsLaw(by, rounds[0] - b * x[0], b, failed)
        squared_error = sum((law.a + b * value - k) ** 2 for value, k in zip(x, rounds))
        fits.append((squared_error, law))
    if not fits:  # one graph is not connected, and the other is a schedule
        raise too_few_pilots
    if len(reached) == 2:  # two points cannot tell the formulas apart
        return fits[0][1]
    return min(fits, key=lambda fit: fit[0])[1]
