"""Where the samples of a task come from: tensors in memory, a Dataset that is read batch by batch, or a stream.

Every source gives batches (inputs, targets) as they are stored. Random transforms draw from torch, NumPy and Python under a seed
that the caller gives, so a batch is the same in every process and after a resume.

A deterministic Dataset of pairs is loaded into memory once if it has at most 16 MiB and 65,536 samples. If a partition or a named
model needs all labels, a Dataset is read once at the start, unless it has the attribute `targets`, as those of torchvision do.
A test stream without `__len__` may have at most 100,000 samples.
"""

import copy
import itertools
import multiprocessing
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader, Dataset, Subset, default_collate

from experiments.data.models import seeded
from gossip import rng
from gossip.oracle.calls import Batch, take, tensors

Collate = Callable[[list[Any]], Any]
Draw = Callable[[Tensor, int | Tensor], Tensor]  # workers (m,) and their step → sample numbers (m, b), padded with −1
Request = tuple[list[int], int]  # the sample numbers of a batch, and its seed

TARGETS = "labels", "label", "targets", "target", "y"  # keys of a dict that hold the targets
BLOCK = 64  # samples that are read at a time in a pass over all
LONGEST = 10**5  # samples of a test stream without a length
PATIENCE = 600  # seconds for which a loading process is awaited


class Source(ABC):
    """Samples. `size` is their number, or None for a stream that does not tell."""

    size: int | None

    @abstractmethod
    def blocks(self, size: int) -> Iterator[Batch]:
        """All samples in their order, so many at a time; the same at each call."""

    @abstractmethod
    def subset(self, index: Tensor) -> "Source":
        """The samples of these numbers."""

    @abstractmethod
    def reshape_targets(self, shape: tuple[int, ...]) -> None:
        """Give the targets of each sample this shape."""

    def first(self, count: int = 8) -> Batch:
        """A batch of the first samples."""
        return next(self.blocks(count))

    def all_targets(self) -> Iterator[Any]:
        """The targets of all samples, in blocks."""
        return (targets for _, targets in self.blocks(BLOCK))


class Tensors(Source):
    """Inputs (N, …), or a tuple or dict of such, and targets (N, …) or None."""

    def __init__(self, inputs: Any, targets: Any) -> None:
        self.inputs, self.targets = inputs, targets
        self.size = len(tensors(inputs)[0])

    def read(self, index: Tensor | slice) -> Batch:
        """The batch of these samples."""
        return take((self.inputs, self.targets), index)

    def blocks(self, size: int) -> Iterator[Batch]:
        return (self.read(slice(begin, begin + size)) for begin in range(0, self.size or 0, size))

    def reshape_targets(self, shape: tuple[int, ...]) -> None:
        self.targets = self.targets.reshape(-1, *shape)

    def subset(self, index: Tensor) -> "Tensors":
        return Tensors(*self.read(index))

    def all_targets(self) -> Iterator[Any]:
        yield self.targets


class Loaded(Source):
    """A map-style Dataset or a list of samples, read by torch's DataLoader.

    Args:
        collate_fn: a list of samples → a batch, see `separated`.
        num_workers: processes that read training batches ahead. The batches do not depend on their number.

    >>> Loaded([([1.0, 2.0], 0), ([3.0, 4.0], 1)]).first(1)
    (tensor([[1., 2.]], dtype=torch.float64), tensor([0]))
    """

    def __init__(self, dataset: Any, collate_fn: Collate | None = None, num_workers: int = 0) -> None:
        self.dataset, self.collate_fn, self.size = dataset, collate_fn, len(dataset)
        self.num_workers = 0 if multiprocessing.current_process().daemon else num_workers  # it may have no children
        self._reader, self._requests = _Reader(dataset, collate_fn or collated), _Requests()
        self._expected: Any = None  # the call that `_batches` is ready for
        self._batches: Iterator[Batch] = iter(())

    def blocks(self, size: int) -> Iterator[Batch]:
        numbers = range(len(self.dataset))
        return (self._reader[list(numbers[begin : begin + size]), begin] for begin in numbers[::size])

    def reshape_targets(self, shape: tuple[int, ...]) -> None:
        self.collate_fn = self._reader.collate = partial(_reshaped, self._reader.collate, shape)

    def subset(self, index: Tensor) -> "Loaded":
        return Loaded(Subset(self.dataset, index.tolist()), self.collate_fn, self.num_workers)

    @cached_property
    def listed_targets(self) -> Tensor | None:
        """The `targets` of a Dataset that lists them, as torchvision's do, if they are those of its samples."""
        if self.collate_fn is None and getattr(self.dataset, "target_transform", None) is None:
            with suppress(AttributeError, TypeError, ValueError, RuntimeError, IndexError):
                listed, some = torch.as_tensor(self.dataset.targets), spread(len(self.dataset), 16)
                if len(listed) == self.size and torch.equal(listed[some], read := self.subset(some).first(16)[1]):
                    return listed.to(read.dtype)
        return None

    def all_targets(self) -> Iterator[Any]:
        return super().all_targets() if self.listed_targets is None else iter([self.listed_targets])

    def of_step(self, draw: Draw, seed: int, workers: Tensor, step: int | Tensor) -> list[Batch]:
        """The batch of each worker's step. In lockstep the loader goes on with those of the next steps."""

        def requests(steps: Iterable[int | Tensor]) -> Iterator[Request]:
            for t in steps:
                numbers = [row[row >= 0].tolist() for row in draw(workers, t)]
                yield from zip(numbers, rng.key(seed, "load", workers, t).tolist())

        workers, expected, self._expected = workers.clone(), self._expected, None
        if isinstance(step, Tensor) or expected != (draw, seed, workers.tolist(), step):
            self._requests.coming = requests([step] if isinstance(step, Tensor) else itertools.count(step))
            self._batches = iter(self._loader)
        batches = list(itertools.islice(self._batches, len(workers)))
        if not isinstance(step, Tensor):
            self._expected = draw, seed, workers.tolist(), step + 1
        return batches

    @cached_property
    def _loader(self) -> DataLoader:
        return DataLoader(
            self._reader,
            batch_size=None,
            sampler=self._requests,
            collate_fn=tuple,
            num_workers=self.num_workers,
            persistent_workers=self.num_workers > 0,
            timeout=PATIENCE if self.num_workers else 0,
            generator=torch.Generator(),  # else each new iterator would use up a global random number
        )


class _Requests:
    """A sampler that can be redirected without starting the loader's processes anew."""

    coming: Iterator[Request] = iter(())

    def __iter__(self) -> Iterator[Request]:
        return self.coming


@dataclass
class _Reader(Dataset):
    """A Dataset of whole batches, by their `Request`."""

    dataset: Any
    collate: Collate

    def __getitem__(self, index: Request) -> Batch:
        numbers, seed = index
        return seeded(seed, self._read, numbers)

    def _read(self, numbers: list[int]) -> Batch:
        several = getattr(type(self.dataset), "__getitems__", None)
        items = several(self.dataset, numbers) if several else [self.dataset[i] for i in numbers]
        return separated(self.collate(items))


@dataclass
class _Cursor:
    """A reader of a stream, and the samples of its last step: n at a time, one for each worker."""

    groups: Iterator[tuple[Any, ...]]
    step: int = -1
    held: tuple[tuple[Any, ...], ...] = ()


@dataclass
class _Place:
    """The samples that are left in a pass over a stream, and whether the pass has given any."""

    epoch: int
    items: Iterator[Any]
    is_begun: bool = False


def _read_groups(groups: Iterator[tuple[Any, ...]], count: int, seed: int, step: int) -> tuple[tuple[Any, ...], ...]:
    return seeded(int(rng.key(seed, "stream", torch.tensor([step]))), tuple, itertools.islice(groups, count))


class Stream(Source):
    """An iterable of samples, or a function that returns one. Sample j goes to worker j mod n, and at its end it begins again.

    A step is found by reading up to it. So every process reads the whole stream, and a resumed run reads it from its start.

    >>> stream = Stream(lambda: ((j, 0) for j in range(6)))
    >>> [inputs.tolist() for inputs, _ in stream.of_step(2, 2, 0, torch.arange(2), step=1)]
    [[4, 0], [5, 1]]
    """

    _stages: Sequence[Any] = ()  # of a resumed run, see `continued`
    collate_fn: Collate | None = None

    def __init__(self, stream: Any, collate_fn: Collate | None = None) -> None:
        self.stream, self._collate, self.size = stream, collate_fn or collated, None
        self.collate_fn = collate_fn
        with suppress(TypeError):
            self.size = len(stream)
        self._cursors: list[_Cursor] = []

    def blocks(self, size: int) -> Iterator[Batch]:
        items = self._items(0)
        for begin in itertools.count(0, size):
            if not (block := seeded(begin, list, itertools.islice(items, size))):
                return
            yield separated(seeded(begin, self._collate, block))

    def measure(self) -> None:
        """Count the samples of a stream that does not tell its `size`; ValueError if it seems endless."""
        if self.size is not None:
            return
        count = seeded(0, sum, (1 for _ in itertools.islice(self._items(0), LONGEST + 1)))
        if count <= LONGEST:
            self.size = count
            return
        raise ValueError(
            f"test is a stream of more than {LONGEST} samples. A test set must end. Give a part of it, by "
            "itertools.islice or take, or give it a __len__."
        )

    def reshape_targets(self, shape: tuple[int, ...]) -> None:
        self._collate = partial(_reshaped, self._collate, shape)

    def subset(self, index: Tensor) -> Source:
        raise ValueError("A part of a stream is asked for. Its samples have no numbers. Give a Dataset or a list.")

    def continued(self, stages: Sequence[Any]) -> "Stream":
        """The stream of the last of these `experiments.data.continued.Stage`s, without the samples of those before."""
        stream = copy.copy(self)
        stream._stages, stream._cursors = stages, []
        return stream

    def of_step(self, n: int, batch: int, seed: int, workers: Tensor, step: int | Tensor) -> list[Batch]:
        """The batch of each worker's step. Workers at different steps have a reader each."""
        steps = torch.as_tensor(step).expand(len(workers)).tolist()
        held = {t: self._advanced(n, batch, seed, t).held for t in sorted(set(steps))}
        each = zip(workers.tolist(), steps, rng.key(seed, "load", workers, step).tolist())
        return [separated(seeded(key, self._collate, [group[i] for group in held[t]])) for i, t, key in each]

    def _advanced(self, n: int, batch: int, seed: int, step: int) -> _Cursor:
        self._cursors.sort(key=lambda cursor: cursor.step)
        behind = sum(cursor.step <= step for cursor in self._cursors)
        cursor = self._cursors.pop(behind - 1) if behind else self._start(n, batch, seed)
        while cursor.step < step or not cursor.held:
            cursor.step += 1
            cursor.held = _read_groups(cursor.groups, batch, seed, cursor.step)
        self._cursors = [cursor, *self._cursors[:n]]
        return cursor

    def _start(self, n: int, batch: int, seed: int) -> _Cursor:
        """A reader before the first step. That of a resumed run has read the samples of the former stages."""
        place = _Place(0, self._items(0))
        for stage in self._stages[:-1]:
            groups = self._groups(stage.n, place)
            for step in range(min(stage.begin), min(stage.end)):
                _read_groups(groups, stage.batch, seed, step)
        first = min(self._stages[-1].begin) * self._stages[-1].batch // batch if self._stages else 0
        return _Cursor(self._groups(n, place), first - 1)

    def _groups(self, n: int, place: _Place) -> Iterator[tuple[Any, ...]]:
        while True:
            if len(group := tuple(itertools.islice(place.items, n))) == n:
                place.is_begun = True
                yield group
            elif place.is_begun:
                place.epoch += 1
                place.items, place.is_begun = self._items(place.epoch), False
            else:
                raise ValueError(
                    f"Pass {place.epoch + 1} over the training stream has fewer than n={n} samples. Each pass needs one for "
                    "every worker. Give a longer stream that begins anew whenever it is iterated."
                )

    def _items(self, epoch: int) -> Iterator[Any]:
        if hasattr(self.stream, "set_epoch"):  # Hugging Face's streams shuffle by it
            self.stream.set_epoch(epoch)
        if isinstance(self.stream, Iterator):  # a Dataset that is its own iterator has one position for all readers
            yield from copy.deepcopy(self.stream)
        else:
            yield from self.stream if isinstance(self.stream, Iterable) else self.stream()


def collated(items: list[Any]) -> Any:
    """torch's `default_collate`, but a list of numbers within a sample is a vector, as tokenizers mean it."""

    def vectors(item: Any, whole: bool = False) -> Any:
        if isinstance(item, Mapping):
            return {key: vectors(value) for key, value in item.items()}
        if not isinstance(item, tuple | list):
            return item
        inner = item
        while isinstance(inner, list | tuple) and inner:
            inner = inner[0]
        if not whole and isinstance(inner, int | float) and (isinstance(item, list) or inner is item[0]):
            return np.array(item)
        return tuple(map(vectors, item))

    try:
        return default_collate([vectors(item, whole=True) for item in items])
    except (TypeError, ValueError, RuntimeError) as error:
        raise ValueError(
            f"The samples cannot be stacked ({error}). Without a collate_fn all are numbers of one shape. Give a collate_fn "
            "that pads or converts them."
        ) from None


def separated(batch: Any) -> Batch:
    """(inputs, targets) of a batch. The targets are the last of a tuple, the `labels` of a dict, or the `y` of an object.

    A dict keeps them among its inputs, for a model that computes its own loss.

    >>> separated(("a", "b", "y")), separated({"x": 1, "label": 0})
    ((('a', 'b'), 'y'), ({'x': 1, 'label': 0}, 0))
    """
    if isinstance(batch, Mapping):
        return dict(batch), next((batch[key] for key in TARGETS if key in batch), None)
    if not isinstance(batch, tuple | list):
        return batch, getattr(batch, "y", None)
    return (batch[0] if len(batch) <= 2 else tuple(batch[:-1])), batch[-1] if len(batch) > 1 else None


def _reshaped(collate: Collate, shape: tuple[int, ...], items: list[Any]) -> Batch:
    inputs, targets = separated(collate(items))
    return inputs, targets.reshape(-1, *shape)


def spread(size: int, count: int) -> Tensor:
    """At most `count` sample numbers, evenly spread over so many samples."""
    count = min(size, count)
    return torch.arange(count) * size // count
