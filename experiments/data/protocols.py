"""What the command needs of a task, and the members that a task may have besides. Importing this does not import torch."""

import inspect
from collections.abc import Callable, Sequence
from functools import cache
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, TypeGuard, TypeVar

if TYPE_CHECKING:
    from torch import Tensor, nn

    from experiments.data.partition import Partition
    from experiments.data.supervised.batches import Batches
    from experiments.data.supervised.sources import Source
    from gossip.oracle.gradients import Oracle
    from gossip.state.layout import Layout

P = TypeVar("P")


class Task(Protocol):
    """A problem to train on: a `gossip.Task` that can be tested. See `experiments.data.tasks`."""

    n: int

    def initial(self) -> "Tensor":
        """The row (d,) from which all workers start."""
        ...

    def gradient(self, x: "Tensor", workers: "Tensor", step: int) -> tuple["Tensor", "Tensor"]:
        """Rows (m, d) of the given workers to their stochastic gradients (m, d) and losses (m,) at a local step."""
        ...

    def evaluate(self, x: "Tensor") -> dict[str, "Tensor"]:
        """Metrics (k,) of each row of x (k, d) on the common test set."""
        ...


class DrawsStarts(Task, Protocol):
    """It draws a row (d,) like `initial()` from a seed, for `init=independent`."""

    def draw_initial(self, seed: int) -> "Tensor": ...


class HasLayout(Task, Protocol):
    """Its row consists of named parameters."""

    layout: "Layout"


class HasModel(Task, Protocol):
    """It trains a torch module without an oracle."""

    model: "nn.Module"


class HasOracle(Task, Protocol):
    """An oracle computes its gradients, which can therefore be clipped, compiled and autocast."""

    oracle: "Oracle"


class HasBatchSize(Task, Protocol):
    """The samples of a local step give the axis `samples`; None if there are none."""

    batch_size: int | None


class HasSize(Task, Protocol):
    """The samples of all workers give the axis `epoch`; None if they cannot be counted."""

    size: int | None


class HasTokens(Task, Protocol):
    """The tokens that it predicts in each sample give the axis `tokens`; None if it is no language model."""

    tokens_per_sample: int | None


class HasPartition(Task, Protocol):
    """Its numbered samples are split among the workers."""

    partition: "Partition"


class HasBatches(Task, Protocol):
    """It draws its batches by the numbers of their samples."""

    batches: "Batches"


class HasDigest(Task, Protocol):
    """Processes compare a digest of its data before they start."""

    @property
    def digest(self) -> str: ...


class HasAbout(Task, Protocol):
    """It says how its file was read."""

    about: str


class HasClassNames(Task, Protocol):
    """It names its classes, in the order of the model's outputs. The tuple is empty if it has none, or does not know them."""

    class_names: tuple[str, ...]


class Reports(Task, Protocol):
    """It describes itself before a run."""

    def report(self) -> str: ...


class NormalisesInputs(Task, Protocol):
    """Its model expects inputs that this function has normalised, unless that is None."""

    normalise: Callable[["Tensor"], "Tensor"] | None


class ScalesInputs(Task, Protocol):
    """Its model expects raw inputs, such as bytes of pixels, times a factor."""

    scale: float


class ClipsExamples(Task, Protocol):
    """It can clip the gradient of each example, for differential privacy."""

    def with_clipped_examples(self, clip: float, batch: int) -> Task: ...


class WeighsWorkers(HasOracle, Protocol):
    """It can weigh each worker's gradient by its number of samples."""

    def weigh_by_samples(self) -> None: ...


class FlipsLabels(Task, Protocol):
    """It can give attackers wrong labels."""

    def flip_labels(self, workers: Sequence[int]) -> None: ...


class HeldOut(NamedTuple):
    """`whole` is the partition with the held-out samples; `tests` has those of each worker, or is empty.

    `validations` has each worker's part of the validation set, None for a worker with too few samples, or is empty.
    """

    whole: "Partition"
    validation: "Source | None"
    tests: tuple["Source", ...]
    validations: tuple["Source | None", ...] = ()


class CanHoldOut(HasPartition, Protocol):
    """It can train on some of its samples only."""

    train: "Source"

    def train_on(self, partition: "Partition") -> None: ...


class HoldsOut(CanHoldOut, Protocol):
    """It may have samples that it does not train on, and evaluates on those if they are given."""

    held_out: HeldOut | None

    def evaluate(self, x: "Tensor", samples: "Source | None" = None) -> dict[str, "Tensor"]: ...


class HoldsOutByCount(Task, Protocol):
    """It chooses the samples that it holds out, as they are too many to list."""

    def hold_out_counts(self, counts: Sequence[tuple[int, int]], note: str) -> None: ...


def supports(task: object, protocol: type[P]) -> TypeGuard[P]:
    """Whether a task has the members that a protocol adds to `Task`.

    From Python 3.12 on, `isinstance` would miss those of a task that forwards attributes to another.

    >>> from types import SimpleNamespace
    >>> supports(SimpleNamespace(size=10), HasSize), supports(SimpleNamespace(size=10), Reports)
    (True, False)
    """
    return all(hasattr(task, name) for name in _optional_members(protocol))


@cache
def _optional_members(protocol: type) -> frozenset[str]:
    return _members(protocol) - _members(Task)


def _members(protocol: type) -> frozenset[str]:
    names = (name for base in protocol.__mro__ for name in (*vars(base), *inspect.get_annotations(base)))
    return frozenset(name for name in names if not name.startswith("_"))


def layout_of(task: Task) -> "Layout | None":
    """The named parameters of a task's row, if it has any."""
    return task.layout if supports(task, HasLayout) else None


def model_of(task: Task) -> "nn.Module | None":
    """The torch module of a task or of its oracle, if there is one."""
    from torch import nn

    owner: Any = task.oracle if supports(task, HasOracle) else task
    return owner.model if supports(owner, HasModel) and isinstance(owner.model, nn.Module) else None


def batch_and_size(task: Task) -> tuple[int | None, int | None]:
    """The samples of a local step and those of all workers, as far as a task counts them."""
    return task.batch_size if supports(task, HasBatchSize) else None, task.size if supports(task, HasSize) else None


def tokens_per_step(task: Task) -> float | None:
    """The tokens that all workers together predict in a local step; None if a task does not count them."""
    batch, _ = batch_and_size(task)
    return (
        task.n * batch * task.tokens_per_sample
        if batch and supports(task, HasTokens) and task.tokens_per_sample
        else None
    )


def report_of(task: Task) -> str:
    """A task's description of itself, or an empty string."""
    return task.report() if supports(task, Reports) else ""
