"""Reverses the classes in the samples of attackers."""

from typing import Any

import torch
from torch import Tensor

from experiments.data.partition import Partition
from experiments.data.sampling.sources import TARGETS, Source
from experiments.data.supervised.intake import classes_of
from experiments.data.supervised.targets import are_binary, is_one_hot
from gossip import devices
from gossip.oracle.calls import Batch


def check_flippable(train: Source, partition: Partition | None) -> None:
    """Raise ValueError unless each worker keeps its samples, and their targets are classes."""
    _, targets = train.first(1)
    if partition is None or partition.reshuffle or not isinstance(targets, Tensor):
        raise ValueError(
            "attack=label_flip needs class labels and a fixed assignment of samples to workers, which a stream or a "
            "reshuffled partition does not have. Use another task, partition or attack."
        )
    if targets.is_floating_point() and (targets.numel() > 1 or not all(map(are_binary, train.all_targets()))):
        raise ValueError(
            "attack=label_flip needs class labels, but the targets are floats other than a single 0 or 1. Pass integers: "
            "y.long(), or y.argmax(1) for one-hot rows. For a regression, use another attack."
        )


def list_classes(train: Source, first: Tensor, ignored: int) -> tuple[Tensor, bool]:
    """Return the sorted classes that a flip reverses, and whether they count from 0. `first` has a few of the targets."""
    for axis in (1, -1):
        if is_one_hot(first, axis) and all(is_one_hot(y, axis) for y in train.all_targets()):
            raise ValueError("attack=label_flip needs class numbers, but the targets are one-hot. Pass y.argmax(1).")
    classes = sorted(classes_of(train) - {ignored})
    if 0 in classes or (classes[0] > 0 and first.shape[1:].numel() > 1):  # a text need not have every token
        return torch.arange(classes[-1] + 1), True
    return torch.tensor(classes), False


def flip_batch(batch: Batch, classes: Tensor, argument: int | str | None = None) -> Batch:
    """Reverse the sorted `classes`, in the targets and in any labels among the inputs."""
    inputs, targets = batch
    classes = devices.upload(classes, targets.device)
    position = torch.searchsorted(classes, targets.long().contiguous()).clamp(max=len(classes) - 1)
    targets = torch.where(classes[position] == targets, classes.flip(0)[position].to(targets.dtype), targets)
    if isinstance(inputs, dict):
        inputs = inputs | {key: targets for key in TARGETS if key in inputs}
    if argument is not None:
        flipped: Any = dict(inputs) if isinstance(inputs, dict) else list(inputs)
        flipped[argument] = targets.to(flipped[argument]).reshape_as(flipped[argument])
        inputs = type(inputs)(flipped)
    return inputs, targets
