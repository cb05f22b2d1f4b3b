"""The metrics and axes of an evaluation, under every clock."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from torch import Tensor

from experiments.record import metrics, privacy
from experiments.record.workers import Evaluation
from experiments.run_config import RunConfig
from experiments.runners.setup import Setup
from gossip.oracle.gradients import Oracle
from gossip.oracle.paths import GradientPath
from gossip.run.final_average import AverageCost


class EvaluationPoint(NamedTuple):
    """A run at the time of an evaluation.

    Attributes:
        x, losses: (m, d) and (m,), of the workers in this process.
        workers: the ids of all that are left.
        round, bits, seconds, simulated: see `experiments.record.metrics.make_axes`.
        work: the local `steps`, with the `samples`, `epoch` and private `releases` that apply.
        traffic: the messages and the bits in the meters of all workers.
        last: whether the run is over.
        stepped, counted: (m,) who has taken the last step, and whose rows make up the model; None for all.
        average_cost: of the final average, if that is timed.
    """

    x: Tensor
    losses: Tensor
    workers: Sequence[int]
    round: float
    bits: float
    seconds: float
    simulated: float | None
    work: Mapping[str, float]
    traffic: tuple[int, int]
    last: bool
    stepped: Tensor | None = None
    counted: Tensor | None = None
    average_cost: AverageCost | None = None


def evaluate_models(config: RunConfig, setup: Setup, net: Any, point: EvaluationPoint) -> tuple[Evaluation, Tensor]:
    """The metrics, and the models (m, d) that they are of, which may be a final average. Every process of `net` must call it."""
    task, x, bits = setup.task, point.x, point.bits
    if x.shape[1] > metrics.COLUMNS and isinstance(oracle := getattr(task, "oracle", None), Oracle):
        oracle.free_gradients()  # the averaged model takes their place
    if point.stepped is not None:  # a process that has not stepped yet does not know the dtype of losses
        point = point._replace(losses=point.losses.cpu().double())
    merged = point.last and bool(config["final_average"])
    if merged:
        x, sent = metrics.final_average(net, x, len(point.workers), point.counted)
        if point.average_cost is not None and point.simulated is not None:
            sent = point.average_cost.bits
            point = point._replace(simulated=point.simulated + point.average_cost.seconds)
        bits += sent
    individually = setup.tests_workers and (point.last or config["evaluate_workers"])
    evaluation = metrics.measure_models(
        task, net, x, point.losses, point.workers, individually=individually, merged=merged, counted=point.counted
    )
    if point.stepped is not None:
        losses, stepped = net.gather(point.losses), net.gather(point.stepped)
        if (honest := getattr(net, "honest", None)) is not None:
            losses, stepped = losses[honest], stepped[honest]
        evaluation["train/loss"] = float(losses[stepped].mean())
    evaluation.gradient_path = describe_gradient_path(task)
    return _add_axes(evaluation, setup, point, bits), x


def evaluate_models_in_turn(
    config: RunConfig, setup: Setup, load: Callable[[int], tuple[Tensor, Any]], point: EvaluationPoint
) -> Evaluation:
    """The metrics of models that are not in memory together, see `metrics.measure_in_turn`. `point.x` is any one model (1, d)."""
    merged = point.last and bool(config["final_average"])
    individually = setup.tests_workers and (point.last or config["evaluate_workers"])
    evaluation = metrics.measure_in_turn(
        setup.task, load, point.losses, point.workers, individually=individually, merged=merged
    )
    sent = metrics.all_reduce_bits(point.x, len(point.workers)) if merged else 0
    return _add_axes(evaluation, setup, point, point.bits + sent)


def describe_gradient_path(task: object) -> dict[str, str] | None:
    """How this process has computed its latest gradients, and why; None if neither the task nor its oracle says so."""
    path = getattr(getattr(task, "oracle", task), "gradient_path", None)
    return path._asdict() if isinstance(path, GradientPath) else None


def _add_axes(evaluation: Evaluation, setup: Setup, point: EvaluationPoint, bits: float) -> Evaluation:
    evaluation |= metrics.make_axes(point.round, bits, point.seconds, point.simulated) | dict(point.work)
    evaluation.steps = evaluation.pop("steps")
    if "releases" in evaluation:
        evaluation |= privacy.summarize_privacy(setup.task, setup.algorithm, evaluation.pop("releases"))
    if setup.algorithm.get_compressor() is not None:
        evaluation |= metrics.compression_ratio(point.x, *point.traffic)
    return evaluation
