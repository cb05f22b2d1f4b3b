"""Partitions a task's training samples among the workers, by the labels that their targets give."""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from experiments._signatures import read_signature
from experiments.data.partition import Partition, iid, reshuffled, split_file
from experiments.data.partition.rules import with_rule
from experiments.data.sampling.sources import Source
from experiments.data.supervised import intake
from experiments.data.supervised.targets import WITHOUT_LABELS, name_partition
from experiments.data.traits import _ENCODED_CLASSES, MIXED_LABELS
from gossip.utils.caveat import Caveat

Partitioner = Callable[..., Sequence[Tensor]]


class Split(NamedTuple):
    """A partition, and what reading its labels has shown."""

    partition: Partition
    traits: frozenset[str]  # see `experiments.data.traits`
    has_labels: bool
    float_classes: int  # see `count_float_classes`
    reads_first_values: bool  # whether the labels come from the first value of each target
    caveats: list[Caveat]


def ignores_labels(partition: Partitioner) -> bool:
    return getattr(partition, "func", partition) in (iid, reshuffled)


def split_samples(
    given: Source,
    stored: Source,
    partition: Partitioner,
    n: int,
    seed: int,
    labels: Tensor | None,
    columns: Mapping[str, Any] | None,
) -> Split:
    """Partition samples with indices. It sees the inputs as they were `given`, and the targets as they are `stored`."""
    is_blind = ignores_labels(partition)
    traits: set[str] = set()
    merged = None
    float_classes = 0
    reads_first_values = False
    if labels is None and (not is_blind or intake.is_cheap(given)):
        labels, traits, merged, float_classes = intake._inspect_labels(stored)
        reads_first_values = MIXED_LABELS not in traits and (merged is None or float_classes > 0)
    has_labels = labels is not None
    if labels is None:
        labels = torch.zeros(given.size or 0, dtype=torch.int64)
    inputs = getattr(given, "inputs", None)
    if inputs is None and "inputs" in read_signature(partition).parameters:
        inputs, input_traits = intake.read_inputs(given)
        traits |= input_traits
    if traits and getattr(partition, "func", None) is split_file.load:
        partition = partial(partition, relabelled=True)
    caveats = []
    try:
        parts = split(partition, labels, n, seed, inputs, columns)
        if merged is not None and name_partition(partition) not in WITHOUT_LABELS:
            traits.add(_ENCODED_CLASSES)
    except (ValueError, LookupError) as error:
        if merged is None:
            raise
        try:  # a checkpoint or a saved partition may fit only these
            parts = split(partition, merged, n, seed, inputs, columns)
        except ValueError, LookupError:
            raise error from None
        text = (
            "The partition fails on the classes of these one-hot or binary targets. It gets labels that merge classes "
            f"instead, so it may have little skew. The error was: {error}"
        )
        caveats.append(Caveat(text, "the partition used labels that merge classes"))
    if len(parts.labels) != given.size:
        raise ValueError(
            f"the partition covers {len(parts.labels)} samples, but train has {given.size}. `labels` must have "
            "exactly one entry per training sample."
        )
    found = frozenset(() if is_blind else traits)
    return Split(parts, found, has_labels, float_classes, reads_first_values, caveats)


def split(
    partition: Partitioner,
    labels: Tensor,
    n: int,
    seed: int,
    inputs: Any = None,
    columns: Mapping[str, Any] | None = None,
) -> Partition:
    """Call a partition function with (labels, n), and with `seed`, `inputs` and `columns` if it has such parameters."""
    offered = {"inputs": inputs, "columns": columns or {}}
    parameters = read_signature(partition).parameters
    options: dict[str, Any] = {name: value for name, value in offered.items() if name in parameters}
    if "seed" in parameters or any(p.kind is p.VAR_KEYWORD for p in parameters.values()):
        options["seed"] = seed
    try:
        parts = partition(labels, n, **options)
    except TypeError as error:  # Hydra leaves a missing value out of a partial function
        for name, parameter in list(parameters.items())[2:]:
            if parameter.default is parameter.empty and name not in options and f"'{name}'" in str(error):
                raise ValueError(f"partition.{name} is required and has no default. Pass partition.{name}=…") from error
        raise
    if isinstance(parts, Mapping):
        raise TypeError(
            "The partition must return a list of each worker's indices, got a dict. Return list(parts.values())."
        )
    if not isinstance(parts, Partition):
        parts = Partition(tuple(parts), labels)
    if len(parts) != n:
        raise ValueError(f"The partition must have one part per worker, got {len(parts)} parts for n={n}")
    return with_rule(parts, partition)
