"""Partitions of samples among workers: pure functions of (labels, n, seed), with the same result on every machine.

`iid` shuffles and cuts, `dirichlet` skews the labels (Hsu et al. 2019, arXiv 1909.06335), `by_label` gives each worker
only a few labels (McMahan et al. 2017, arXiv 1602.05629, without its unequal shards). All three use every sample exactly
once.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

import numpy as np
import torch
from torch import Tensor

from graphs.numbers import number, whole


@dataclass(frozen=True, eq=False, repr=False)
class Partition(Sequence):
    """An assignment of samples to n workers: `parts[i]` holds worker i's sorted int64 indices into `labels` (N,).

    Raises ValueError for a worker without samples, a sample used twice, and an index outside of `labels`.

    >>> p = Partition((torch.tensor([0, 1]), torch.tensor([2])), labels=torch.tensor([5, 7, 7]))
    >>> p.counts.tolist(), [round(v, 3) for v in p.distance.tolist()]
    ([[1, 1], [0, 1]], [0.167, 0.333])
    """

    parts: tuple[Tensor, ...]
    labels: Tensor
    note: str = ""
    reshuffle: bool = False  # batches are drawn from all parts, see `reshuffled`

    def __post_init__(self) -> None:
        object.__setattr__(self, "labels", _as_int_labels(self.labels))
        dtypes = {torch.as_tensor(p).dtype for p in self.parts if len(p)}
        if wrong := [dtype for dtype in dtypes if dtype == torch.bool or dtype.is_floating_point]:
            raise ValueError(
                f"A part must hold integer sample indices, got {wrong[0]}. Convert a mask with mask.nonzero()[:, 0]."
            )
        parts = tuple(torch.as_tensor(p, dtype=torch.int64).sort().values for p in self.parts)
        object.__setattr__(self, "parts", parts)
        empty = [i for i, p in enumerate(parts) if not len(p)]
        if empty:
            raise ValueError(
                f"worker {empty[0]} of {len(parts)} has no samples ({len(empty)} such workers; {len(self.labels)} samples in "
                "all). Every worker needs at least one. Use fewer workers, a larger alpha, more classes_per_worker, or "
                "min_size=1."
            )
        if not parts:
            raise ValueError("A partition needs at least one worker, got no parts.")
        samples = torch.cat(parts)
        if int(samples.min()) < 0 or int(samples.max()) >= len(self.labels):
            index = int(samples.max() if samples.min() >= 0 else samples.min())
            raise ValueError(f"The partition's sample index {index} is out of range for {len(self.labels)} samples.")
        used = torch.bincount(samples, minlength=len(self.labels))
        if int(used.max()) > 1:
            raise ValueError(
                f"sample {int(used.argmax())} is assigned {int(used.max())} times, but may occur at most once in a "
                "partition."
            )

    def __len__(self) -> int:
        return len(self.parts)

    def __getitem__(self, i):
        return self.parts[i]

    def __iter__(self) -> Iterator[Tensor]:
        return iter(self.parts)

    @cached_property
    def classes(self) -> Tensor:
        """The distinct labels in increasing order, with shape (C,)."""
        return self.labels.unique()

    @cached_property
    def sizes(self) -> Tensor:
        """The number of samples of each worker, with shape (n,)."""
        return torch.tensor([len(p) for p in self.parts])

    @cached_property
    def counts(self) -> Tensor:
        """The number of samples per worker and label, with shape (n, C)."""
        column = torch.searchsorted(self.classes, self.labels)
        return torch.stack([torch.bincount(column[p], minlength=len(self.classes)) for p in self.parts])

    @cached_property
    def distance(self) -> Tensor:
        """The total variation distance ½ Σ_c |p_i(c) − p(c)| of each worker's label histogram from the global one, as (n,)."""
        shares = self.counts / self.counts.sum(1, keepdim=True)
        overall = torch.bincount(torch.searchsorted(self.classes, self.labels)) / len(self.labels)
        return (shares - overall).abs().sum(1) / 2

    def matching(self, labels: Tensor) -> tuple[Tensor, ...]:
        """Split another data set, such as a test set, so that each worker gets the same fraction of each label as here.

        A worker gets only labels that it trains on, and may get no samples of a small set. The samples of a label are assigned in
        the order in which they are stored. Raises ValueError for a label that is not in this partition.

        >>> p = by_label(torch.arange(10).repeat(20), n=5, classes_per_worker=2, seed=0)
        >>> test = torch.arange(9, -1, -1).repeat(3)                       # stored in another order
        >>> [sorted(set(test[i].tolist())) == p.classes[c > 0].tolist() for i, c in zip(p.matching(test), p.counts)]
        [True, True, True, True, True]
        """
        labels = _as_int_labels(labels)
        known = self.classes[self.counts.sum(0) > 0].tolist()
        unknown = sorted(set(labels.unique().tolist()) - set(known))
        if unknown:
            raise ValueError(
                f"label {unknown[0]} is not one of the partition's labels {known}, so it cannot be assigned to a worker. "
                "Use the same labels in both data sets."
            )
        parts: list[list[Tensor]] = [[] for _ in self.parts]
        for c, label in enumerate(self.classes):
            share = self.counts[:, c].double()
            if not share.any():
                continue
            indices = torch.nonzero(labels == label)[:, 0].numpy()
            fractions = (share / share.sum()).numpy()
            for i, piece in enumerate(_split_by_fractions(indices, fractions)):
                parts[i].append(torch.as_tensor(piece))
        return tuple(torch.cat(p).sort().values for p in parts)

    def report(self, rows: int = 32) -> str:
        """Format a table of each worker's label counts and the distance of its label histogram from the global one.

        With more than `rows` workers, it shows only those with extreme sizes or distances. With more than 20 labels, it shows
        only how many labels each worker has.
        """
        return self._format_table(range(len(self)), "samples", rows)

    def _format_table(self, workers: Sequence[int], noun: str, rows: int = 32) -> str:
        n = len(self)
        sizes = self.sizes
        distance = self.distance
        lines = [
            f"{n} workers hold {int(sizes.sum())} of {len(self.labels)} {noun}, {int(sizes.min())} to "
            f"{int(sizes.max())} each; label histograms differ from the global one by {float(distance.mean()):.3f} on "
            f"average, {float(distance.max()):.3f} at most (worker {workers[int(distance.argmax())]}; 0 means identical, "
            "1 means no label in common)"
        ]
        if self.note:
            lines.append(self.note)
        shown = range(n)
        if n > rows:
            shown = sorted({int(t) for t in (sizes.argmin(), sizes.argmax(), distance.argmin(), distance.argmax())})
            lines.append(f"(the {len(shown)} extreme workers of {n}, by size or distance)")
        shows_labels = len(self.classes) <= 20
        width = max(4, len(str(int(self.counts.max()))) + 1, *(len(str(c)) + 1 for c in self.classes.tolist()))
        if shows_labels:
            names = "".join(f"{c:>{width}}" for c in self.classes.tolist())
        else:
            names = f"  labels of {len(self.classes)}"
        lines.append(f"worker samples distance{names}")
        for i in shown:
            row = self.counts[i].tolist()
            if shows_labels:
                cells = "".join(f"{count or '·':>{width}}" for count in row)
            else:
                cells = f"  {sum(count > 0 for count in row)}"
            lines.append(f"{workers[i]:>6} {int(sizes[i]):>7} {float(distance[i]):>8.3f}{cells}")
        return "\n".join(lines)


def _drop_label_table(report: str) -> str:
    """Return a task's report without the table of `Partition.report`. The summary above the table stays."""
    return re.sub(
        r"(\n\(the \d+ extreme workers.*)?\nworker samples distance.*(\n *\d+ +\d+ +\d\.\d{3}.*)*", "", report
    )


def _split_by_fractions(indices: np.ndarray, fractions: np.ndarray) -> list[np.ndarray]:
    """Split `indices` at the rounded cumulative fractions, so that each index is in exactly one piece."""
    ends = np.rint(np.cumsum(fractions)[:-1] * len(indices)).astype(np.int64).clip(0, len(indices))
    return np.split(indices, ends)


def _as_int_labels(labels: Any) -> Tensor:
    """Convert labels to an int64 tensor (N,). Raise ValueError for one-hot rows, floats and text."""
    values = labels if isinstance(labels, Tensor) else np.asarray(labels)
    if isinstance(values, np.ndarray):
        if values.dtype.kind not in "biu":
            raise ValueError(
                f"A partition needs one integer label per sample, got type {values.dtype}. Convert the labels with "
                "np.unique(labels, return_inverse=True)[1]."
            )
        values = torch.tensor(values)  # a copy, because an array from pandas may be read-only
    if values.ndim != 1 or values.is_floating_point():
        raise ValueError(
            f"A partition needs one integer label per sample, got shape {tuple(values.shape)} and type {values.dtype}."
        )
    return values.to(torch.int64).contiguous()


def checked(labels: Tensor, n: int, seed: int) -> tuple[np.ndarray, np.random.Generator]:
    """Validate the arguments of a partition, and return the labels (N,) as int64 and a seeded random generator.

    Raises ValueError for fewer samples than workers.
    """
    labels = _as_int_labels(labels)
    n = whole("n", n, 1)
    seed = whole("seed", seed, 0)
    if len(labels) < n:
        raise ValueError(
            f"Every worker needs a sample, got {len(labels)} samples for n = {n} workers. Use at most {len(labels)} workers."
        )
    return labels.numpy(), np.random.Generator(np.random.PCG64(seed))


def get_column(columns: Mapping[str, Any], column: str | int, count: int) -> np.ndarray:
    """Return the values (count,) of the column that `partition.column` names."""
    column = str(column)
    if column not in columns:
        if columns:
            advice = f"It has {', '.join(map(str, columns))}. Choose one of them"
        else:
            advice = "It has none. Choose a task with columns, such as task=csv"
        raise ValueError(f"partition.column={column} is not a column of this task. {advice}, or another partition.")
    values = np.asarray(columns[column])
    if len(values) != count:
        raise ValueError(
            f"column {column} has {len(values)} values for {count} samples. It must have one value per training sample."
        )
    if values.dtype == object:  # text with missing values
        values = np.array([str(v) for v in values], dtype=object)
    return values


def number_groups(columns: Mapping[str, Any], column: str | int, count: int) -> Tensor:
    """Encode a column as integer labels (count,): the index of each value among the sorted distinct values.

    >>> number_groups({"topic": ["maths", "law", "maths"]}, "topic", 3).tolist()
    [1, 0, 1]
    """
    return torch.from_numpy(np.unique(get_column(columns, column, count), return_inverse=True)[1])


def iid(labels: Tensor, n: int, seed: int = 0) -> Partition:
    """Shuffle all samples and split them into n parts whose sizes differ by at most one.

    >>> p = iid(torch.arange(10).repeat_interleave(100), n=10, seed=0)          # sorted by label: shuffled all the same
    >>> p.sizes.tolist() == [100] * 10, float(p.distance.max()) < 0.25
    (True, True)
    """
    y, rng = checked(labels, n, seed)
    return Partition(tuple(torch.as_tensor(p) for p in np.array_split(rng.permutation(len(y)), n)), torch.from_numpy(y))


def reshuffled(labels: Tensor, n: int, seed: int = 0) -> Partition:
    """Partition like `iid`, but redistribute all samples in each epoch, as torch's `DistributedSampler` does with `set_epoch`.

    >>> reshuffled(torch.arange(10), n=2).sizes.tolist()
    [5, 5]
    """
    return replace(iid(labels, n, seed), note="all samples are redistributed in each epoch", reshuffle=True)


def dirichlet(
    labels: Tensor,
    n: int,
    alpha: float,
    seed: int = 0,
    min_size: int = 1,
    *,
    column: str | int | None = None,
    columns: Mapping[str, Any] | None = None,
) -> Partition:
    """Partition the samples with Dirichlet label skew (Hsu et al. 2019, arXiv 1909.06335).

    Worker i gets the fraction p_ci of the samples with label c, where p_c ~ Dirichlet(α, …, α). A small α concentrates each
    label on few workers, and a large one spreads it evenly. From α = 10¹⁰⁰ on, all fractions are equal.

    The parts also differ in size. A worker with fewer than `min_size` samples takes random ones from the largest worker, because
    redrawing the fractions might never succeed for a small α. The report states how many samples were moved.
    `experiments.data.partition.balanced.balanced_dirichlet` keeps the sizes similar.

    With `column`, the values of that entry of `columns`, such as a category, are used instead of the labels.

    Raises:
        ValueError: unless 10⁻²⁰⁰ ≤ α < ∞ and n · min_size ≤ the number of samples.

    >>> y = torch.arange(10).repeat(100)
    >>> [round(float(dirichlet(y, 8, alpha, seed=0).distance.mean()), 2) for alpha in (0.1, 1, 1000)]
    [0.66, 0.28, 0.02]
    """
    if column is not None:
        labels = number_groups(columns or {}, column, len(labels))
    y, rng = checked(labels, n, seed)
    min_size = whole("min_size", min_size, 0)
    alpha = check_alpha(alpha)
    parts: list[list[int]] = [[] for _ in range(n)]
    for label in np.unique(y):
        shuffled = rng.permutation(np.flatnonzero(y == label))
        shares = draw_shares(alpha, n, rng)
        for part, piece in zip(parts, _split_by_fractions(shuffled, shares)):
            part.extend(piece.tolist())
    smallest = min(len(p) for p in parts)
    if n * min_size > len(y):
        raise ValueError(
            f"min_size = {min_size} for n = {n} workers needs {n * min_size} samples, but there are {len(y)} (with alpha = "
            f"{alpha} the smallest worker got {smallest}). Use min_size ≤ {len(y) // n}, or fewer workers."
        )
    moved = fill_small_parts(parts, min_size, rng)
    note = ""
    if moved:
        note = f"{moved} samples moved so that each worker has at least {min_size} (the smallest had {smallest})"
    return Partition(tuple(torch.tensor(p, dtype=torch.int64) for p in parts), torch.from_numpy(y), note)


def check_alpha(alpha: float) -> float:
    """Return the concentration of a Dirichlet distribution as a float. Raise ValueError unless 10⁻²⁰⁰ ≤ α < ∞."""
    alpha = float(number("alpha", alpha))
    if not 1e-200 <= alpha < np.inf:
        raise ValueError(
            f"The Dirichlet concentration alpha must be finite and >= 1e-200, got {alpha}. Use partition=iid for equal "
            "label histograms, or alpha=0.001 to put each label on one worker."
        )
    return alpha


def draw_shares(alpha: float, n: int, rng: np.random.Generator) -> np.ndarray:
    """Draw shares (n,) from Dirichlet(α, …, α)."""
    return rng.dirichlet(np.full(n, alpha)) if alpha < 1e100 else np.full(n, 1 / n)


def fill_small_parts(parts: Sequence[list[int]], min_size: int, rng: np.random.Generator) -> int:
    """Move random samples from the largest part until every part has `min_size`, and return how many were moved."""
    moved = 0
    for part in parts:
        while len(part) < min_size:
            largest = max(parts, key=len)
            part.append(largest.pop(int(rng.integers(len(largest)))))
            moved += 1
    return moved


def by_label(labels: Tensor, n: int, classes_per_worker: int, seed: int = 0) -> Partition:
    """Partition the samples so that each worker has `classes_per_worker` labels. Workers with the same label split it evenly.

    A worker takes the labels that are least used so far, with ties broken at random. Every sample is used, so ValueError is
    raised if n · classes_per_worker is less than the number of labels.

    >>> p = by_label(torch.arange(10).repeat(30), n=10, classes_per_worker=2, seed=0)
    >>> (p.counts > 0).sum(1).tolist(), (p.counts > 0).sum(0).tolist()
    ([2, 2, 2, 2, 2, 2, 2, 2, 2, 2], [2, 2, 2, 2, 2, 2, 2, 2, 2, 2])
    """
    y, rng = checked(labels, n, seed)
    classes = np.unique(y)
    if not 1 <= whole("classes_per_worker", classes_per_worker) <= len(classes):
        raise ValueError(
            f"classes_per_worker must be from 1 to {len(classes)}, the number of labels, got {classes_per_worker}."
        )
    if n * classes_per_worker < len(classes):
        raise ValueError(
            f"n = {n} workers with classes_per_worker = {classes_per_worker} cover only {n * classes_per_worker} of the "
            f"{len(classes)} labels. Use classes_per_worker ≥ {-(-len(classes) // n)} or more workers."
        )
    used = np.zeros(len(classes), dtype=np.int64)
    holders: list[list[int]] = [[] for _ in classes]
    for worker in range(n):
        for c in np.lexsort((rng.permutation(len(classes)), used))[:classes_per_worker]:
            used[c] += 1
            holders[c].append(worker)
    parts: list[list[np.ndarray]] = [[] for _ in range(n)]
    for c, label in enumerate(classes):
        shuffled = rng.permutation(np.flatnonzero(y == label))
        for worker, piece in zip(holders[c], np.array_split(shuffled, len(holders[c]))):
            parts[worker].append(piece)
    return Partition(tuple(torch.as_tensor(np.concatenate(p)) for p in parts), torch.from_numpy(y))
