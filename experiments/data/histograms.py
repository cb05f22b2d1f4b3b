"""The workers' label histograms, for a user's topology, weights or schedule that depends on the data."""

import contextlib
import dataclasses
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from torch import Tensor

FROM_TASK = "from_task"  # the placeholder for the histograms in a config
_load_task: ContextVar[Callable[[], Any] | None] = ContextVar("load_task", default=None)


@contextlib.contextmanager
def offer_histograms(load_task: Callable[[], Any]) -> Iterator[None]:
    """Make a task available to `count_labels` inside this context. The task is loaded only if its labels are requested."""
    token = _load_task.set(load_task)
    try:
        yield
    finally:
        _load_task.reset(token)


def count_labels(asker: str) -> "Tensor":
    """Count each worker's training samples per label, in the task that `offer_histograms` provides.

    Args:
        asker: the name of the component that needs the counts, for error messages.

    Returns:
        A float64 tensor (n, C), with the labels in increasing order.
    """
    from experiments.data.partition import Partition  # imported late, so that --help does not import torch
    from experiments.data.supervised.intake import labels_of
    from experiments.data.supervised.task import Supervised

    if (load_task := _load_task.get()) is None:
        raise ValueError(
            f"{asker} needs a task's label histograms, but there is no task here. Use it with gossip-sgd train."
        )
    task = load_task()
    partition = getattr(task, "partition", None)
    if isinstance(partition, Partition) and len(partition.classes) == 1 and isinstance(task, Supervised):
        labels = labels_of(task.train)  # partition=iid does not read labels that are costly to get
        partition = None if labels is None else dataclasses.replace(partition, labels=labels)
    if not isinstance(partition, Partition):
        raise ValueError(
            f"{asker} needs label histograms, but the task {type(task).__name__} has none. Choose a task whose labelled "
            "samples are partitioned among the workers, such as task=digits."
        )
    return partition.counts.double()
