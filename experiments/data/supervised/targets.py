"""Recognizes the forms of targets and data, and describes those that a run may read otherwise than they are meant.

A form that a correct program could have gives a warning, and changes nothing.
"""

import operator
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch
from torch import Tensor

from experiments.data.partition import Partition
from gossip.utils.caveat import Caveat

FEW = 20  # whole numbers with at most this many distinct values look like classes
_MOST_TABLES = 64  # a longer list holds samples
BY_LABEL = ("dirichlet", "balanced_dirichlet", "by_label", "sorted_by_label")
WITHOUT_LABELS = (
    "iid",
    "reshuffled",
    "lognormal",
    "power_law",
    "by_time",
    "by_column",
    "by_cluster",
    "consecutive",
    "load",
)
_GIVE_LABELS = (
    'To choose the labels, pass data={"labels": …} with one integer per sample. With task=python, define columns and set '
    "partition.column."
)


def are_binary(targets: Any) -> bool:
    return isinstance(targets, Tensor) and bool(((targets == 0) | (targets == 1)).all())


def is_one_hot(targets: Any, axis: int) -> bool:
    return are_binary(targets) and targets.ndim > 1 and targets.shape[axis] > 1 and bool((targets.sum(axis) == 1).all())


def are_distributions(rows: Tensor) -> bool:
    """Return whether the values are probabilities that sum to 1 along axis 1."""
    return rows.ndim > 1 and rows.shape[1] > 1 and bool((rows >= 0).all() & ((rows.sum(1) - 1).abs() < 1e-3).all())


def decode_one_hot(targets: Any, axis: int | None) -> Any:
    """Return the class numbers of targets that are one-hot along `axis`, and any other targets unchanged."""
    return targets.argmax(axis) if axis and is_one_hot(targets, axis) else targets


def find_one_hot_axis(*blocks: Any) -> int | None:
    """Return the axis, 1 or −1, along which all blocks of targets are one-hot, or None."""
    return next((axis for axis in (1, -1) if all(is_one_hot(block, axis) for block in blocks)), None)


def count_float_classes(values: Tensor) -> int:
    """Return the number of distinct values (N,) if they are floats that could be class numbers, or else 0."""
    if not values.is_floating_point() or not torch.equal(values, values.round().abs()):
        return 0
    count = len(values.unique())
    return count if 1 < count <= len(values) / 2 else 0


def name_partition(partition: Callable[..., Any]) -> str:
    """Return the name of a built-in partition, "by_column" for any that reads a column, or "" for a user's function."""
    function = getattr(partition, "func", partition)
    if not str(getattr(function, "__module__", "")).startswith("experiments.data."):
        return ""
    has_column = getattr(partition, "keywords", {}).get("column") is not None
    return "by_column" if has_column else getattr(function, "__name__", "")


def check_split(partition: Partition, first: Any, float_classes: int) -> Iterator[Caveat]:
    """Check the labels of a partition by label. `first` is a batch of targets if the labels come from their first values."""
    count = len(partition.classes)
    has_several = isinstance(first, Tensor) and first.shape[1:].numel() > 1
    if count == 1:
        reason = " It reads only the first value of each target." if has_several else ""
        text = f"The partition by label finds only one label, so it has no label skew.{reason} {_GIVE_LABELS}"
        yield Caveat(f"{text} For equal parts, set partition=iid.", "the partition by label found only one label")
    elif has_several and first.shape[1:] == (2,) and is_one_hot(first, 1):
        text = (
            "The partition by label reads these two one-hot columns by their first value, so the classes swap their numbers. "
            f"For the split that class numbers give, use y.argmax(1). {_GIVE_LABELS}"
        )
        yield Caveat(text, "the partition swapped the numbers of two one-hot classes")
    elif has_several and (count == 2 or are_distributions(first)):
        text = (
            f"The targets are not one-hot rows, so the partition by label reads only their first value. {_GIVE_LABELS}"
        )
        yield Caveat(text, "the partition read only the first value of each target")
    elif count < float_classes:
        text = (
            f"The targets are floats, so the partition by label uses their deciles, which merge {float_classes} whole values "
            f"into {count} labels. If they are classes, pass integers: y.long(). {_GIVE_LABELS}"
        )
        yield Caveat(text, "the partition merged whole float targets into deciles")


def match_columns(train: Any, test: Any, name: str = "test") -> Any:
    """Return `test` with the columns of each DataFrame in the order of that in `train`, or `test` itself if they are.

    Raises ValueError if the tables share a name in different positions, but cannot be matched by their names.
    """
    if isinstance(train, Mapping) and isinstance(test, Mapping):
        matched = {key: match_columns(train.get(key), part, name) for key, part in test.items()}
        return test if all(matched[key] is part for key, part in test.items()) else matched
    if isinstance(train, list | tuple) and isinstance(test, list | tuple) and len(train) == len(test) <= _MOST_TABLES:
        parts = [match_columns(*pair, name) for pair in zip(train, test)]
        if all(map(operator.is_, parts, test)):
            return test
        return parts if isinstance(test, list) else tuple(parts)
    names, test_names = (
        list(table.columns) if hasattr(table, "iloc") and table.ndim == 2 else [] for table in (train, test)
    )
    if not names or names == test_names:
        return test
    if len(names) == len(test_names) == len(set(names) & set(test_names)):
        return test[names]
    # Numbers may be only the positions in two files.
    shared = {column for column in set(names) & set(test_names) if isinstance(column, str)}
    if any(column != other and column in shared for column, other in zip(names, test_names)):
        raise ValueError(
            f"The columns of {name}, {test_names!r:.200}, do not match those of train, {names!r:.200}. Give both the same "
            "columns, or pass arrays to match them by position."
        )
    return test


def check_containers(train: Any, test: Any, n: int) -> Iterator[Caveat]:
    """Check the data as the user has given them, for what their conversion to tensors would hide."""
    if (
        isinstance(train, list | tuple)
        and len(train) > 1
        and not (_is_pair_of_arrays(train) and _is_pair_of_arrays(test))
    ):
        is_zipped = _holds_lists_of_parts(train)
        pairs = list(zip(*train)) if is_zipped else train
        test = getattr(test, "tensors", test)
        if len(pairs) < 2 or not all(map(_is_pair_of_arrays, pairs)) or pairs[0][0].ndim < 2:
            return
        if len(pairs) <= n or (_is_pair_of_arrays(test) and pairs[0][0].ndim == test[0].ndim):
            text = (
                f"train holds {len(pairs)} pairs (x, y), which do not count as the data of {len(pairs)} workers. If each is "
                f"a worker's data, pass [TensorDataset(x, y) for x, y in {'zip(*train)' if is_zipped else 'train'}]."
            )
            yield Caveat(text, "each pair (x, y) in train counted as one sample")


def _holds_lists_of_parts(data: Any) -> bool:
    """Return whether `data` is ([x0, x1, …], [y0, y1, …]), rather than pairs (x, y)."""
    if len(data) != 2 or not all(isinstance(part, list) and part for part in data):
        return False
    shapes = [getattr(part[0], "shape", ())[1:] for part in data]
    return len(data[0]) == len(data[1]) and (len(data[0]) != 2 or shapes[0] != shapes[1])


def _is_pair_of_arrays(data: Any) -> bool:
    """Return whether `data` is (x, y), with one target for each row of the array x."""
    if not isinstance(data, list | tuple) or len(data) != 2 or not getattr(data[0], "ndim", 0):
        return False
    lengths = (len(data[1]),) if isinstance(data[1], list) else getattr(data[1], "shape", ())[:1]
    return data[0].shape[:1] == lengths
