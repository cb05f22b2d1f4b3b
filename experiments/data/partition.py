"""Partitions of samples among workers: pure functions of (labels, n, seed), with the same result on every machine.

`iid` shuffles and cuts, `dirichlet` skews the labels (Hsu et al. 2019, arXiv 1909.06335), `by_label` gives each worker
only a few labels (McMahan et al. 2017, arXiv 1602.05629, without its unequal shards). All three use every sample exactly
once.
"""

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
    """The samples of n workers: `parts[i]` are the sorted int64 indices of worker i's samples, into `labels` (N,).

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
        object.__setattr__(self, "labels", _integers(self.labels))
        dtypes = {torch.as_tensor(p).dtype for p in self.parts if len(p)}
        if wrong := [dtype for dtype in dtypes if dtype == torch.bool or dtype.is_floating_point]:
            raise ValueError(f"A part holds {wrong[0]}. Parts are sample numbers. Of a mask take mask.nonzero()[:, 0].")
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
            raise ValueError("a partition among no workers: give one part of samples for each of them.")
        samples = torch.cat(parts)
        if int(samples.min()) < 0 or int(samples.max()) >= len(self.labels):
            raise ValueError(
                f"sample {int(samples.max() if samples.min() >= 0 else samples.min())} is outside of the {len(self.labels)} "
                "samples. A partition indexes the labels that it was made from. Give such numbers."
            )
        used = torch.bincount(samples, minlength=len(self.labels))
        if int(used.max()) > 1:
            raise ValueError(
                f"sample {int(used.argmax())} is given out {int(used.max())} times. A sample belongs to at most one worker. "
                "Remove it from the others."
            )

    def __len__(self) -> int:
        return len(self.parts)

    def __getitem__(self, i):
        return self.parts[i]

    def __iter__(self) -> Iterator[Tensor]:
        return iter(self.parts)

    @cached_property
    def classes(self) -> Tensor:
        """(C,) the labels that occur, in increasing order."""
        return self.labels.unique()

    @cached_property
    def sizes(self) -> Tensor:
        """(n,) samples of each worker."""
        return torch.tensor([len(p) for p in self.parts])

    @cached_property
    def counts(self) -> Tensor:
        """(n, C) samples of each worker and label."""
        column = torch.searchsorted(self.classes, self.labels)
        return torch.stack([torch.bincount(column[p], minlength=len(self.classes)) for p in self.parts])

    @cached_property
    def distance(self) -> Tensor:
        """(n,) total variation ½ Σ_c |p_i(c) − p(c)| of each worker's label histogram from that of all samples."""
        shares = self.counts / self.counts.sum(1, keepdim=True)
        overall = torch.bincount(torch.searchsorted(self.classes, self.labels)) / len(self.labels)
        return (shares - overall).abs().sum(1) / 2

    def matching(self, labels: Tensor) -> tuple[Tensor, ...]:
        """Split another set, such as a test set, in the same way: the samples of each label in proportion to `counts`.

        A worker gets only labels that it trains on, and of a small set perhaps no samples. The samples of a label are assigned in
        the order in which they are stored. Raises ValueError for a label that is not in this partition.

        >>> p = by_label(torch.arange(10).repeat(20), n=5, classes_per_worker=2, seed=0)
        >>> test = torch.arange(9, -1, -1).repeat(3)                       # stored in another order
        >>> [sorted(set(test[i].tolist())) == p.classes[c > 0].tolist() for i, c in zip(p.matching(test), p.counts)]
        [True, True, True, True, True]
        """
        labels, known = _integers(labels), self.classes[self.counts.sum(0) > 0].tolist()
        unknown = sorted(set(labels.unique().tolist()) - set(known))
        if unknown:
            raise ValueError(
                f"label {unknown[0]} is not one of the partition's labels {known}, so no worker could own it. Split both sets "
                "of one dataset with the same label names."
            )
        parts: list[list[Tensor]] = [[] for _ in self.parts]
        for c, label in enumerate(self.classes):
            share = self.counts[:, c].double()
            if not share.any():
                continue
            for i, piece in enumerate(
                _cut(torch.nonzero(labels == label)[:, 0].numpy(), (share / share.sum()).numpy())
            ):
                parts[i].append(torch.as_tensor(piece))
        return tuple(torch.cat(p).sort().values for p in parts)

    def report(self, rows: int = 32) -> str:
        """A table of samples and labels per worker, with the distance of each worker's histogram from the global one.

        Of more than `rows` workers it shows only the extreme ones, of more than 20 labels only their number.
        """
        n, sizes, distance = len(self), self.sizes, self.distance
        lines = [
            f"{n} workers hold {int(sizes.sum())} of {len(self.labels)} samples, {int(sizes.min())} to "
            f"{int(sizes.max())} each; label histograms differ from the global one by {float(distance.mean()):.3f} on "
            f"average, {float(distance.max()):.3f} at most (worker {int(distance.argmax())}; 0 means identical, "
            "1 means no label in common)"
        ]
        if self.note:
            lines.append(self.note)
        shown = range(n)
        if n > rows:
            shown = sorted({int(t) for t in (sizes.argmin(), sizes.argmax(), distance.argmin(), distance.argmax())})
            lines.append(f"(the {len(shown)} extreme workers of {n})")
        full = len(self.classes) <= 20
        width = max(4, len(str(int(self.counts.max()))) + 1, *(len(str(c)) + 1 for c in self.classes.tolist()))
        names = "".join(f"{c:>{width}}" for c in self.classes.tolist()) if full else f"  labels of {len(self.classes)}"
        lines.append(f"worker samples distance{names}")
        for i in shown:
            row = self.counts[i].tolist()
            cells = "".join(f"{v or '·':>{width}}" for v in row) if full else f"  {sum(v > 0 for v in row)}"
            lines.append(f"{i:>6} {int(sizes[i]):>7} {float(distance[i]):>8.3f}{cells}")
        return "\n".join(lines)


def _cut(indices: np.ndarray, share: np.ndarray) -> list[np.ndarray]:
    """Cut `indices` at the rounded cumulative shares, so that the pieces are disjoint and cover all."""
    ends = np.rint(np.cumsum(share)[:-1] * len(indices)).astype(np.int64).clip(0, len(indices))
    return np.split(indices, ends)


def _integers(labels: Any) -> Tensor:
    """Labels as (N,) int64; ValueError for one-hot rows, floats and text."""
    kept = labels if isinstance(labels, Tensor) else np.asarray(labels)
    if isinstance(kept, np.ndarray):
        if kept.dtype.kind not in "biu":
            raise ValueError(
                f"The labels have type {kept.dtype}. A partition needs one integer a sample. Of names or numbers of any kind "
                "take np.unique(labels, return_inverse=True)[1]."
            )
        kept = torch.tensor(kept)  # of pandas it may be read-only
    if kept.ndim != 1 or kept.is_floating_point():
        raise ValueError(
            f"The labels have shape {tuple(kept.shape)} and type {kept.dtype}. A partition needs one integer a sample. "
            "Give such labels."
        )
    return kept.to(torch.int64).contiguous()


def checked(labels: Tensor, n: int, seed: int) -> tuple[np.ndarray, np.random.Generator]:
    """Check the arguments of a partition; returns the labels (N,) as int64 and a generator for the seed.

    Raises ValueError for fewer samples than workers.
    """
    labels, n, seed = _integers(labels), whole("n", n, 1), whole("seed", seed, 0)
    if len(labels) < n:
        raise ValueError(
            f"{len(labels)} samples for n = {n} workers leave some without any. Use at most {len(labels)} workers."
        )
    return labels.numpy(), np.random.Generator(np.random.PCG64(seed))


def get_column(columns: Mapping[str, Any], column: str | int, count: int) -> np.ndarray:
    """Return the values (count,) of the column that `partition.column` names."""
    column = str(column)
    if column not in columns:
        names = f"It has {', '.join(map(str, columns))}" if columns else "It has none; those of task=csv are its file's"
        raise ValueError(
            f"partition.column={column} is no column of this task. {names}. Choose one, or another partition."
        )
    values = np.asarray(columns[column])
    if len(values) != count:
        raise ValueError(
            f"column {column} has {len(values)} values for {count} samples. Give one for each training sample."
        )
    if values.dtype == object:  # text with missing values
        values = np.array([str(v) for v in values], dtype=object)
    return values


def number_groups(columns: Mapping[str, Any], column: str | int, count: int) -> Tensor:
    """Return labels (count,) that number the different values of a column in their sorted order.

    >>> number_groups({"topic": ["maths", "law", "maths"]}, "topic", 3).tolist()
    [1, 0, 1]
    """
    return torch.from_numpy(np.unique(get_column(columns, column, count), return_inverse=True)[1])


def iid(labels: Tensor, n: int, seed: int = 0) -> Partition:
    """All samples shuffled with the seed, then cut into n parts whose sizes differ by at most one.

    >>> p = iid(torch.arange(10).repeat_interleave(100), n=10, seed=0)          # sorted by label: shuffled all the same
    >>> p.sizes.tolist() == [100] * 10, float(p.distance.max()) < 0.25
    (True, True)
    """
    y, rng = checked(labels, n, seed)
    return Partition(tuple(torch.as_tensor(p) for p in np.array_split(rng.permutation(len(y)), n)), torch.from_numpy(y))


def reshuffled(labels: Tensor, n: int, seed: int = 0) -> Partition:
    """Like `iid`, but all samples are dealt anew in each epoch, as by torch's `DistributedSampler` with `set_epoch`.

    >>> reshuffled(torch.arange(10), n=2).sizes.tolist()
    [5, 5]
    """
    return replace(iid(labels, n, seed), note="all samples are dealt anew in each epoch", reshuffle=True)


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
    """Worker i gets the share p_ci of the samples with label c, p_c ~ Dirichlet(α, …, α): a small α concentrates them, a large
    one equalises (Hsu et al. 2019, arXiv 1909.06335).

    Sizes differ, too. A worker with fewer than `min_size` samples takes random ones from the largest worker. Drawing all shares
    again might never end for a small α. The report has the number of moved samples.
    Raises ValueError unless 10⁻²⁰⁰ ≤ α < ∞ and n · min_size ≤ the number of samples. Beyond 10¹⁰⁰ all shares are equal.

    With `column`, the values of that one of the task's `columns`, such as a category, take the place of the labels.

    >>> y = torch.arange(10).repeat(100)
    >>> [round(float(dirichlet(y, 8, alpha, seed=0).distance.mean()), 2) for alpha in (0.1, 1, 1000)]
    [0.66, 0.28, 0.02]
    """
    if column is not None:
        labels = number_groups(columns or {}, column, len(labels))
    y, rng = checked(labels, n, seed)
    min_size, alpha = whole("min_size", min_size, 0), float(number("alpha", alpha))
    if not 1e-200 <= alpha < np.inf:
        raise ValueError(
            f"alpha = {alpha} is no positive number from 1e-200. It is the concentration of the Dirichlet distribution. "
            "For equal histograms use partition=iid, for one worker a label alpha=0.001."
        )
    parts: list[list[int]] = [[] for _ in range(n)]
    for label in np.unique(y):
        shuffled = rng.permutation(np.flatnonzero(y == label))
        shares = rng.dirichlet(np.full(n, alpha)) if alpha < 1e100 else np.full(n, 1 / n)
        for part, piece in zip(parts, _cut(shuffled, shares)):
            part.extend(piece.tolist())
    smallest = min(len(p) for p in parts)
    if n * min_size > len(y):
        raise ValueError(
            f"min_size = {min_size} for n = {n} workers needs {n * min_size} samples, there are {len(y)} (with alpha "
            f"= {alpha} the smallest worker got {smallest}). Use min_size ≤ {len(y) // n}, or fewer workers."
        )
    moved = 0
    for part in parts:
        while len(part) < min_size:
            largest = max(parts, key=len)
            part.append(largest.pop(int(rng.integers(len(largest)))))
            moved += 1
    note = (
        f"{moved} samples moved so that each worker has at least {min_size} (the smallest had {smallest})"
        if moved
        else ""
    )
    return Partition(tuple(torch.tensor(p, dtype=torch.int64) for p in parts), torch.from_numpy(y), note)


def by_label(labels: Tensor, n: int, classes_per_worker: int, seed: int = 0) -> Partition:
    """Each worker has `classes_per_worker` labels. All workers with a label share its samples evenly.

    A worker takes the labels that are least used so far, and draws among equal ones. Every sample is used, so
    n · classes_per_worker must be at least the number of labels, else ValueError.

    >>> p = by_label(torch.arange(10).repeat(30), n=10, classes_per_worker=2, seed=0)
    >>> (p.counts > 0).sum(1).tolist(), (p.counts > 0).sum(0).tolist()
    ([2, 2, 2, 2, 2, 2, 2, 2, 2, 2], [2, 2, 2, 2, 2, 2, 2, 2, 2, 2])
    """
    y, rng = checked(labels, n, seed)
    classes = np.unique(y)
    if not 1 <= whole("classes_per_worker", classes_per_worker) <= len(classes):
        raise ValueError(
            f"classes_per_worker = {classes_per_worker}, and the data have {len(classes)} labels. Use 1 to {len(classes)}."
        )
    if n * classes_per_worker < len(classes):
        raise ValueError(
            f"n = {n} workers with classes_per_worker = {classes_per_worker} hold {n * classes_per_worker} labels, and "
            f"there are {len(classes)}. Samples of the others would be lost. Use classes_per_worker ≥ "
            f"{-(-len(classes) // n)} or more workers."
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
