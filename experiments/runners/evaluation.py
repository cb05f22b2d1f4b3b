"""The row of metrics of an evaluation, under every clock."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from torch import Tensor

from experiments.record import metrics, privacy
from experiments.record.workers import Evaluation
from experiments.runners.setup import Setup


class EvaluationPoint(NamedTuple):
    """A run at the time of an evaluation.

    Attributes:
        x, losses: (m, d) and (m,), of the workers that are hosted here.
        workers: the ids of all that are left.
        round, bits, seconds, simulated: see `experiments.record.metrics.axes`.
        worked: the local `steps`, with the `samples`, `epoch` and private `releases` that apply.
        traffic: the messages and the bits in the meters of all workers.
        last: whether the run is over.
    """

    x: Tensor
    losses: Tensor
    workers: Sequence[int]
    round: float
    bits: float
    seconds: float
    simulated: float | None
    worked: Mapping[str, float]
    traffic: tuple[int, int]
    last: bool


def evaluate_models(
    config: Mapping[str, Any], setup: Setup, net: Any, now: EvaluationPoint
) -> tuple[Evaluation, Tensor]:
    """The row, and the models (m, d) that it is of, which may be a final average. Every process of `net` must call it."""
    task, x, bits = setup.task, now.x, now.bits
    if merged := now.last and config["final_average"]:
        x, sent = metrics.final_average(net, x, len(now.workers))
        bits += sent
    individually = setup.tests_workers and (now.last or config["evaluate_workers"])
    row = metrics.measured(task, net, x, now.losses, now.workers, individually=individually, merged=merged)
    return _with_axes(row, setup, now, bits), x


def evaluate_models_in_turn(
    config: Mapping[str, Any], setup: Setup, load: Callable[[int], tuple[Tensor, Any]], now: EvaluationPoint
) -> Evaluation:
    """The row of models that are not in memory together, see `metrics.measure_in_turn`. `now.x` is any one model (1, d)."""
    merged = now.last and config["final_average"]
    individually = setup.tests_workers and (now.last or config["evaluate_workers"])
    row = metrics.measure_in_turn(setup.task, load, now.losses, now.workers, individually=individually, merged=merged)
    sent = metrics.all_reduce_bits(now.x, len(now.workers)) if merged else 0
    return _with_axes(row, setup, now, now.bits + sent)


def _with_axes(row: Evaluation, setup: Setup, now: EvaluationPoint, bits: float) -> Evaluation:
    row |= metrics.axes(now.round, bits, now.seconds, now.simulated) | dict(now.worked)
    row.steps = row.pop("steps")
    if "releases" in row:
        row |= privacy.metrics(setup.task, setup.algorithm, row.pop("releases"))
    if setup.algorithm.get_compressor() is not None:
        row |= metrics.compression_ratio(now.x, *now.traffic)
    return row
