"""Finds the rounds and bytes that one method needs to reach consensus, for `gossip-sgd consensus`."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

import numpy as np
import torch
from torch import Tensor

from gossip.network.payload import NotFinite
from gossip.rates.exact import is_plain_gossip
from gossip.rates.measured import _MAX_ROUNDS, _trace, count_affordable_rounds, measure_bytes
from gossip.rates.method import ConsensusRate, Method
from gossip.rates.predict import find_rate
from gossip.rates.stand_in import (
    MAX_WORK,
    count_steps,
    depends_on_length,
    estimate_overhead,
    estimate_work,
    is_lengthened,
    shorten,
)
from graphs import Schedule

_METERED_ROUNDS = 32
_HOPELESS_ROUNDS = 1000  # the length of a simulation that is not expected to reach the target
_ABSURD_WORK = 20 * MAX_WORK  # a few rounds of this much work are not simulated unless the user asks for them


@dataclass(frozen=True)
class Row:
    """One method on one graph.

    Attributes:
        predicted: the predicted ‖x − x̄‖ after 0, 1, … rounds, relative to the start. `rate` continues it.
        disagreement: the same in the simulation that checks the prediction.
        sent: the bytes that a worker has sent after 0, 1, … rounds. Later rounds send as much as the last ones.
    """

    graph: str
    method: str
    rate: ConsensusRate
    predicted: np.ndarray
    predicted_rounds: float
    disagreement: np.ndarray
    measured_rounds: int | None
    sent: np.ndarray
    notes: Sequence[str]

    def count_megabytes(self, rounds: np.ndarray | float) -> np.ndarray:
        """Return the megabytes that a worker sends in so many rounds."""
        last = len(self.sent) - 1
        per_round = (self.sent[last] - self.sent[last // 2]) / (last - last // 2)
        beyond = np.maximum(np.subtract(rounds, last), 0)
        return (np.interp(rounds, np.arange(last + 1), self.sent) + beyond * per_round) / 1e6


def analyse(
    graph: str,
    name: str,
    method: Method,
    model: Tensor,
    seed: int,
    eps: float,
    rounds: int | None,
    other_draws: Schedule | None = None,
) -> Row:
    """Predict the rounds until the disagreement of models like `model` (d,) falls to `eps`, and check them with another seed.

    The prediction uses `other_draws`, which is the method's random schedule with another seed.
    """
    method = replace(method, d=len(model))
    drawn = other_draws or method.schedule
    rate = find_rate(replace(method, schedule=drawn), seed + 1, rounds)
    short = shorten(method)
    if not rounds and count_steps(method) > 1 and _METERED_ROUNDS * _estimate_all_work(short) > _ABSURD_WORK:
        note = f"a round of {count_steps(method):,} steps takes too long to simulate. Set rounds= to do it anyway"
        start = np.ones(1)
        return Row(graph, name, rate, start, rate.rounds(eps), start, None, np.array([0, math.nan]), [note])

    predicted = np.array(rate._curve or [1.0])
    expected = rate._read_rounds(eps, predicted.tolist())
    simulated = method if not rate.exact and _is_affordable(method, expected, rounds) else short
    limit = rounds or _limit_rounds(simulated, rate, expected)
    resolves_eps = eps >= 1000 * torch.finfo(model.dtype).eps
    is_true_model = simulated is method and resolves_eps and not rate.exact
    dtype = model.dtype if is_true_model else torch.float64
    is_cut_short = not (rate.single_rate and rate.settled) and predicted.min() > eps and len(predicted) < limit
    if (rate.stand_in and simulated is method) or is_cut_short:
        predicted = np.sqrt(
            _trace(replace(simulated, schedule=drawn), seed + 1, limit, until=eps**2, dtype=dtype).distances
        )
    curve = _trace(simulated, seed, limit, until=eps**2, dtype=dtype)
    disagreement = np.sqrt(curve.distances)
    measured_rounds = len(disagreement) - 1 if disagreement[-1] <= eps else None
    predicted_rounds = rate.rounds(eps) if rate.exact else rate._read_rounds(eps, predicted.tolist())

    sent = np.array(curve.sent)
    if rate.exact:
        sent = np.array([0, _measure_mean_bytes(method, model.dtype, len(sent) - 1, seed)])
    elif not is_true_model:
        sent = _rescale(sent, method, model.dtype, seed)
    row = Row(graph, name, rate, predicted, predicted_rounds, disagreement, measured_rounds, sent, [])
    notes = [*_describe_curve(row, eps), *_describe_stand_in(rate, method, simulated)]
    if drawn.period is None and other_draws is None and not rate.exact:
        notes.append("the prediction and its check use the same graphs, as the schedule has no option seed")
    return replace(row, notes=notes)


def _estimate_all_work(method: Method) -> int:
    return estimate_work(method) + estimate_overhead(method)


def _is_affordable(method: Method, expected_rounds: float, rounds: int | None) -> bool:
    """Return whether the task's model can be simulated until it agrees, or long enough to show that it does not."""
    needed = 1.1 * expected_rounds if math.isfinite(expected_rounds) else _HOPELESS_ROUNDS
    if rounds:  # a user who sets the rounds is ready to wait
        return min(needed, rounds) * estimate_work(method) <= 4 * MAX_WORK
    return needed * estimate_work(method) <= MAX_WORK


def _limit_rounds(method: Method, rate: ConsensusRate, expected_rounds: float) -> int:
    """Return the default of `rounds`, for a simulation with models of `method.d` numbers."""
    try:
        usual = count_affordable_rounds(method)
    except ValueError:  # the exact rate of a large graph is still worth its row
        return _METERED_ROUNDS
    most = min(MAX_WORK // estimate_work(method), _MAX_ROUNDS)
    if not rate.single_rate:  # the expectation is too uncertain to justify a longer wait
        most = min(most, usual)
    if expected_rounds <= most:
        return most
    is_hopeless = math.isinf(expected_rounds) or is_lengthened(method)
    return min(usual, most, _HOPELESS_ROUNDS if is_hopeless else usual)


def _measure_mean_bytes(method: Method, dtype: torch.dtype, simulated_rounds: int, seed: int) -> float:
    """Return the bytes that a worker sends in an average round, from whole periods of the schedule."""
    period = math.lcm(method.schedule.period or method.schedule.sweep, method.algorithm.traffic_period or 1)
    rounds = period * math.ceil(min(_METERED_ROUNDS, simulated_rounds) / period)
    if is_plain_gossip(method.algorithm) and shorten(method).d < method.d:  # each number adds the same bytes
        one, two = (measure_bytes(replace(method, d=d), dtype, rounds, seed) for d in (1, 2))
        return one + (method.d - 1) * (two - one)
    return measure_bytes(method, dtype, rounds, seed)


def _rescale(sent: np.ndarray, method: Method, dtype: torch.dtype, seed: int) -> np.ndarray:
    """Convert the bytes of shorter or more precise models into those of the task's, by comparing their first rounds."""
    rounds = min(max(_METERED_ROUNDS, int(np.argmax(sent > 0))), len(sent) - 1)
    if not sent[rounds]:
        return sent
    try:
        return sent * (rounds * measure_bytes(method, dtype, rounds, seed) / sent[rounds])
    except NotFinite:  # the models diverge beyond the range of their dtype
        return np.full_like(sent, math.nan)


def _describe_curve(row: Row, eps: float) -> Iterator[str]:
    rate = row.rate
    curves = (row.predicted, row.disagreement, np.array(rate._curve or [1.0]))
    deepest = min(curves, key=np.min)
    if rate.factor > 1 and deepest.min() > max(0.1, eps):
        yield "the models drift apart"
    elif rate.factor > 1:
        is_luck = math.isinf(row.predicted_rounds) != (row.measured_rounds is None)
        yield (
            f"the disagreement falls first, to {deepest.min():.2g} in round {deepest.argmin()}, and grows later. The gap is "
            "that of the growth" + (", and whether the target is touched depends on the seed" if is_luck else "")
        )
    else:
        if not rate.single_rate:
            yield "the disagreement has no single rate, so the gap describes only its late decay"
        if not rate.exact and any(_rebounds_near(curve, eps) for curve in curves):
            yield "the disagreement rises and falls near the target, so its rounds may change widely with the seed or with eps="
        if rate.floor:
            yield f"the disagreement levels off at {rate.floor:.2g}"
        elif not rate.settled and rate.single_rate:
            yield "the measured gap had not settled, and is probably too large. Increase rounds="
    is_continued = math.isfinite(row.predicted_rounds) and row.predicted.min() > eps
    if is_continued and not (rate.single_rate and rate.settled):
        yield (
            f"the disagreement is still {row.predicted[-1]:.2g} after {len(row.predicted) - 1} rounds. The prediction "
            "continues from there with the gap, and may be far off"
        )


def _rebounds_near(curve: np.ndarray, eps: float) -> bool:
    """Return whether the curve rises by half from a low that is within a factor of two of `eps`."""
    low = np.minimum.accumulate(curve)
    return bool(np.any((eps / 2 <= low) & (low <= 2 * eps) & (curve >= 1.5 * low)))


def _describe_stand_in(rate: ConsensusRate, method: Method, simulated: Method) -> Iterator[str]:
    if rate.exact:
        return
    if simulated.d < method.d:
        doubt = ", and the true rounds may differ widely" if depends_on_length(method) else ""
        yield f"a shorter model of {simulated.d:,} numbers stood in for the task's {method.d:,}{doubt}"
    elif rate.stand_in and depends_on_length(method):
        yield f"the gap is that of a shorter model of {rate.stand_in:,} numbers. The rounds are those of the task's model"
