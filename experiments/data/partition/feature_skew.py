"""Partitions by the features of samples: by any column (user, role), by time, or by clusters of the inputs (covariate shift).

Each group of samples goes to one worker, and every sample is used exactly once.
"""

import re
import warnings
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor

from experiments.data.partition import Partition, checked, get_column

FITTED = 10_000  # maximum number of samples to which k-means is fitted
# Timestamps whose alphabetical order is chronological: 2026-12-17 09:30:00.5+01:00, but not 09:30 PM.
SORTS = re.compile(r"(?=.)(\d{4}([-/.]?\d\d){0,2})?([T ]?\d\d:\d\d(:\d\d([.,]\d+)?)?( ?(Z|UTC|[+-]\d\d:?\d\d))?)?")


def by_column(labels: Tensor, n: int, seed: int = 0, *, columns: Mapping[str, Any], column: str | int) -> Partition:
    """Partition the samples so that all with the same value in a column, such as a user or hospital, go to one worker.

    With n distinct values, worker i gets the i-th in sorted order. With more, each group goes to the worker with the fewest
    samples so far, largest group first and with ties in random order. Fewer than n values raise ValueError.

    >>> user = ["ann", "bob", "ann", "cyd", "bob", "ann"]
    >>> [part.tolist() for part in by_column(torch.zeros(6, dtype=int), 2, columns={"user": user}, column="user")]
    [[0, 2, 5], [1, 3, 4]]
    """
    return _by_group(labels, get_column(columns, column, len(labels)), n, seed, f"column {column}")


def by_time(
    labels: Tensor, n: int, seed: int = 0, *, columns: Mapping[str, Any], column: str | int | None = None
) -> Partition:
    """Partition the samples chronologically into equal parts: worker 0 gets the oldest, and worker n − 1 the newest.

    `column` holds the times, as numbers or as sortable text such as 2026-12-17 09:30. Other text, such as 17.12.2026, raises
    ValueError. Without `column`, the samples are assumed to be in chronological order.

    >>> [p.tolist() for p in by_time(torch.zeros(4, dtype=int), 2, columns={"day": [3, 1, 4, 2]}, column="day")]
    [[1, 3], [0, 2]]
    """
    y, _ = checked(labels, n, seed)
    times = np.arange(len(y)) if column is None else get_column(columns, column, len(y))
    values = times.tolist()
    if unsortable := [t for t in values if t != t or t is None or (isinstance(t, str) and not SORTS.fullmatch(t))]:
        raise ValueError(
            f"column {column} holds {unsortable[0]!r}, which cannot be sorted by time. Write times as numbers, or like "
            "2026-12-17 09:30."
        )
    order = times.argsort(kind="stable")
    return Partition(tuple(map(torch.as_tensor, np.array_split(order, n))), torch.from_numpy(y))


def by_cluster(labels: Tensor, n: int, seed: int = 0, *, inputs: Tensor, clusters: int | None = None) -> Partition:
    """Partition the samples by k-means clusters of their inputs, so that similar inputs go to the same worker.

    scikit-learn finds n or more `clusters`, which are assigned like the groups of `by_column`. The parts differ in size.

    >>> x = torch.cat([torch.randn(30, 2), torch.randn(30, 2) + 50])
    >>> by_cluster(torch.arange(60) % 2, 2, inputs=x).sizes.tolist()
    [30, 30]
    """
    from sklearn.cluster import KMeans
    from sklearn.exceptions import ConvergenceWarning

    y, rng = checked(labels, n, seed)
    x = inputs.reshape(len(y), -1).cpu().double().numpy()
    k = n if clusters is None else clusters
    if not n <= k <= len(y):
        raise ValueError(
            f"clusters must be between the number of workers ({n}) and the number of samples ({len(y)}), got {k}."
        )
    sample = x if len(x) <= FITTED else x[rng.permutation(len(x))[:FITTED]]
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", ConvergenceWarning)  # too few distinct inputs, which `_by_group` reports
        cluster = KMeans(k, n_init=1, random_state=seed).fit(sample).predict(x)
    return _by_group(labels, cluster, n, seed, "k-means")


def _by_group(labels: Tensor, values: np.ndarray, n: int, seed: int, source: str) -> Partition:
    """Group the samples by their value, and assign each whole group to one worker."""
    y, rng = checked(labels, n, seed)
    names, groups, sizes = np.unique(values, return_inverse=True, return_counts=True)
    if len(names) < n:
        raise ValueError(
            f"{source} has {len(names)} groups of samples, too few for n = {n} workers, because a group is never split. Use "
            f"n={len(names)} or fewer."
        )
    owner = np.arange(len(names))
    if len(names) > n:
        load = np.zeros(n, dtype=np.int64)  # samples of each worker so far
        for group in np.lexsort((rng.permutation(len(names)), -sizes)):
            owner[group] = load.argmin()
            load[owner[group]] += sizes[group]
    worker = owner[groups]
    note = f"by {source}: {len(names)} groups of {sizes.min()} to {sizes.max()} samples"
    return Partition(tuple(torch.as_tensor(np.flatnonzero(worker == i)) for i in range(n)), torch.from_numpy(y), note)
