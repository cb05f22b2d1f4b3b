"""A caveat for runs in which no honest worker has a sample of some class."""

import torch
from torch import Tensor

from experiments.data.partition import Partition
from experiments.data.sampling.sources import Tensors
from experiments.data.supervised.task import Supervised
from experiments.data.tasks.linear import Linear
from experiments.data.tasks.nodes import Nodes
from experiments.runners.setup import Setup
from gossip.accumulation import _without_accumulation
from gossip.utils.caveat import Caveat


def describe_attackers_classes(setup: Setup) -> str:
    """Return a caveat if only attackers hold a class. It omits the classes, so that a sweep over seeds prints it once."""
    if setup.attack is None:
        return ""
    classes = _list_classes(_without_accumulation(setup.task))
    honest = [each for worker, each in enumerate(classes) if worker not in setup.attack.workers]
    if not honest or len(torch.cat(honest).unique()) == len(torch.cat(classes).unique()):
        return ""
    fact = "only attackers hold some classes"
    return Caveat(
        f"{fact}, so the honest workers cannot learn these. Attackers get their share of the data. Choose other "
        "attack.workers, or a partition that gives each class to more workers",
        fact,
    )


def _list_classes(task: object) -> list[Tensor]:
    """Return the classes of each worker's samples, or [] without classes. A partition's labels may also be deciles or groups."""
    if isinstance(task, Nodes):
        return [view.y for view in task.views if view.y.ndim == 1 and not view.y.is_floating_point()]
    if not isinstance(partition := getattr(task, "partition", None), Partition) or partition.reshuffle:
        return []
    labels = partition.labels if isinstance(task, Linear) and task.logistic else None
    if isinstance(task, Supervised) and _has_one_class_per_sample(task):
        has_true_targets = isinstance(task.train, Tensors) and not task._attackers  # who flip theirs
        labels = task._decode(task.targets).cpu() if has_true_targets else partition.labels
    return [] if labels is None else [labels[part] for part in partition]


def _has_one_class_per_sample(task: Supervised) -> bool:
    targets = task._decode(task._first_batch[1])
    if not isinstance(targets, Tensor) or targets.numel() != len(torch.atleast_1d(targets)):
        return False
    return "accuracy" in task.metrics or not targets.is_floating_point()
