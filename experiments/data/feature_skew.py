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

FITTED = 10_000  # most samples to which k-means is fitted
# text in whose order times are: 2026-12-17 09:30:00.5+01:00, but not 09:30 PM
SORTS = re.compile(r"(?=.)(\d{4}([-/.]?\d\d){0,2})?([T ]?\d\d:\d\d(:\d\d([.,]\d+)?)?( ?(Z|UTC|[+-]\d\d:?\d\d))?)?")


def by_column(labels: Tensor, n: int, seed: int = 0, *, columns: Mapping[str, Any], column: str | int) -> Partition:
    """All samples with one value of a column are at one worker: a user, a role, a hospital.

    With n values worker i has the i-th of them in sorted order. With more, each value goes to the worker with the fewest
    samples so far, the largest first, ties at random. With fewer, ValueError.

    >>> user = ["ann", "bob", "ann", "cyd", "bob", "ann"]
    >>> [part.tolist() for part in by_column(torch.zeros(6, dtype=int), 2, columns={"user": user}, column="user")]
    [[0, 2, 5], [1, 3, 4]]
    """
    return _by_group(labels, get_column(columns, column, len(labels)), n, seed, f"column {column}")


def by_time(
    labels: Tensor, n: int, seed: int = 0, *, columns: Mapping[str, Any], column: str | int | None = None
) -> Partition:
    """Worker 0 has the oldest samples, worker n − 1 the latest, in equal numbers.

    `column` has the time, as numbers or as text that sorts, such as 2026-12-17 09:30; by default samples are in order of time.
    ValueError for other text, such as 17.12.2026.

    >>> [p.tolist() for p in by_time(torch.zeros(4, dtype=int), 2, columns={"day": [3, 1, 4, 2]}, column="day")]
    [[1, 3], [0, 2]]
    """
    y, _ = checked(labels, n, seed)
    times = np.arange(len(y)) if column is None else get_column(columns, column, len(y))
    given = times.tolist()
    if wrong := [t for t in given if t != t or t is None or (isinstance(t, str) and not SORTS.fullmatch(t))]:
        raise ValueError(
            f"column {column} holds {wrong[0]!r}. Samples are sorted by time, and this has no place in the order. "
            "Write times as numbers, or like 2026-12-17 09:30."
        )
    order = times.argsort(kind="stable")
    return Partition(tuple(map(torch.as_tensor, np.array_split(order, n))), torch.from_numpy(y))


def by_cluster(labels: Tensor, n: int, seed: int = 0, *, inputs: Tensor, clusters: int | None = None) -> Partition:
    """Similar inputs are at one worker: k-means (scikit-learn) finds n or more `clusters` of the inputs.

    They are assigned like the values of a column. Sizes differ.

    >>> x = torch.cat([torch.randn(30, 2), torch.randn(30, 2) + 50])
    >>> by_cluster(torch.arange(60) % 2, 2, inputs=x).sizes.tolist()
    [30, 30]
    """
    from sklearn.cluster import KMeans
    from sklearn.exceptions import ConvergenceWarning

    y, rng = checked(labels, n, seed)
    x, k = inputs.reshape(len(y), -1).cpu().double().numpy(), n if clusters is None else clusters
    if not n <= k <= len(y):
        raise ValueError(
            f"clusters = {k} for n = {n} workers and {len(y)} samples. Every worker needs one. Use {n} or more."
        )
    sample = x if len(x) <= FITTED else x[rng.permutation(len(x))[:FITTED]]
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", ConvergenceWarning)  # too few different inputs, which `_by_group` refuses
        cluster = KMeans(k, n_init=1, random_state=seed).fit(sample).predict(x)
    return _by_group(labels, cluster, n, seed, "k-means")


def _by_group(labels: Tensor, values: np.ndarray, n: int, seed: int, source: str) -> Partition:
    """Samples of equal value form a group, which goes to one worker."""
    y, rng = checked(labels, n, seed)
    names, groups, sizes = np.unique(values, return_inverse=True, return_counts=True)
    if len(names) < n:
        raise ValueError(
            f"{source} has {len(names)} groups of samples and n = {n} workers. A group stays whole, and every worker needs one. "
            f"Use n={len(names)} or fewer."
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
