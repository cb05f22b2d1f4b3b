"""Partitions that skew the labels but keep the workers' numbers of samples similar, as papers on decentralized learning do."""

from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor

from experiments.data.partition import Partition, check_alpha, checked, draw_shares, fill_small_parts, number_groups

GROUP_SIZE = 10  # workers
MAX_DRAWS = 1000  # for each group


def sorted_by_label(labels: Tensor, n: int, seed: int = 0) -> Partition:
    """Sort the samples by their labels (N,), and cut them into n parts whose sizes differ by at most one.

    Samples with the same label keep their order, so the seed has no effect. This is the split of BEER (Zhao et al. 2022, arXiv
    2201.13320) and of CHOCO-SGD's convex experiments (Koloskova et al. 2019, arXiv 1902.00340).

    >>> sorted_by_label(torch.tensor([1, 0, 1, 1, 0, 1]), n=2).counts.tolist()
    [[2, 1], [0, 3]]
    """
    y, _ = checked(labels, n, seed)
    return Partition(tuple(map(torch.as_tensor, np.array_split(y.argsort(kind="stable"), n))), torch.from_numpy(y))


def balanced_dirichlet(
    labels: Tensor,
    n: int,
    alpha: float,
    seed: int = 0,
    *,
    equal_sizes: bool = False,
    column: str | int | None = None,
    columns: Mapping[str, Any] | None = None,
) -> Partition:
    """Partition the samples with Dirichlet label skew, so that every worker has at least half the mean number of samples.

    This is the split in the code of RelaySum (Vogels et al. 2021, arXiv 2110.04175). The shuffled samples are divided
    proportionally among groups of ten workers, and the last group has the remaining workers. Within a group, each label in turn
    is divided by shares p ~ Dirichlet(α, …, α) among the workers that have less than the mean size so far. The shares are drawn
    again until every worker has half the mean size, rounded down.

    With few labels and a small α, that may never happen. After 1,000 draws, the small workers of the best draw therefore take
    random samples from the largest worker of their group. The report states how many samples were moved.

    Args:
        labels: (N,) integers.
        equal_sizes: join the parts and cut them into equal sizes, as the code of quasi-global momentum does (Lin et al. 2021,
            arXiv 2102.04761).
        column: the entry of `columns` whose values are used instead of the labels.

    >>> y = torch.arange(10).repeat(160)
    >>> int(balanced_dirichlet(y, 16, alpha=0.01).sizes.min()) >= 50
    True
    >>> balanced_dirichlet(y, 16, alpha=0.01, equal_sizes=True).sizes.unique().tolist()
    [100]
    """
    if column is not None:
        labels = number_groups(columns or {}, column, len(labels))
    y, rng = checked(labels, n, seed)
    alpha = check_alpha(alpha)
    if not isinstance(equal_sizes, bool | np.bool_):
        raise ValueError(f"equal_sizes must be true or false, got {equal_sizes!r}")
    shuffled = rng.permutation(len(y))
    min_size = max(1, len(y) // (2 * n))
    parts = []
    moved = 0
    for first in range(0, n, GROUP_SIZE):
        workers = min(GROUP_SIZE, n - first)
        samples = shuffled[first * len(y) // n : (first + workers) * len(y) // n]
        samples = samples[y[samples].argsort(kind="stable")]
        counts = _draw_balanced_counts(np.unique(y[samples], return_counts=True)[1], workers, alpha, min_size, rng)
        owners = np.tile(np.arange(workers), len(counts)).repeat(counts.ravel())
        group = [samples[owners == worker].tolist() for worker in range(workers)]
        moved += fill_small_parts(group, min_size, rng)
        parts += group
    if equal_sizes:
        parts = np.array_split(np.concatenate(parts), n)
    note = ""
    if moved:
        note = f"{moved} samples moved, because none of {MAX_DRAWS} draws gave each worker at least {min_size}"
    return Partition(tuple(map(torch.as_tensor, parts)), torch.from_numpy(y), note)


def _draw_balanced_counts(
    totals: np.ndarray, workers: int, alpha: float, min_size: int, rng: np.random.Generator
) -> np.ndarray:
    """Return the first draw (labels, workers) in which each worker has `min_size` samples, or else the one that lacks fewest."""

    def count_lacking(counts: np.ndarray) -> int:
        return int(np.maximum(min_size - counts.sum(0), 0).sum())

    best = _draw_counts(totals, workers, alpha, rng)
    for _ in range(MAX_DRAWS - 1):
        if not count_lacking(best):
            break
        best = min(best, _draw_counts(totals, workers, alpha, rng), key=count_lacking)
    return best


def _draw_counts(totals: np.ndarray, workers: int, alpha: float, rng: np.random.Generator) -> np.ndarray:
    """Divide the `totals` (labels,) among the workers, and return the counts (labels, workers)."""
    counts = np.zeros((len(totals), workers), np.int64)
    sizes = np.zeros(workers, np.int64)
    mean_size = totals.sum() / workers
    for row, total in zip(counts, totals):
        # Drawing for all workers and renormalizing gives the same distribution, but divides 0 by 0 if α is small.
        takers = np.flatnonzero(sizes < mean_size)
        ends = np.rint(draw_shares(alpha, len(takers), rng).cumsum() * total).astype(np.int64)
        row[takers] = np.diff(ends, prepend=0)
        sizes += row
    return counts
