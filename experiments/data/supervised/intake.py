"""Turns what a user gives as `train` or `test` into a `Source`, and finds what a task needs to know of all its samples."""

import hashlib
import itertools
import operator
import warnings
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

from experiments.data.models import seeded
from experiments.data.supervised.sources import (
    BLOCK,
    Collate,
    Loaded,
    Source,
    Stream,
    Tensors,
    collated,
    separated,
    spread,
)
from gossip.oracle.calls import Batch, mapped, tensors
from gossip.rng import host_generators
from graphs.numbers import whole

SMALL = 1 << 24  # bytes up to which a Dataset without random transforms is stacked, for speed
MANY = 1 << 16  # samples above which it is not


def source(data: Any, name: str, collate_fn: Collate | None = None, num_workers: int = 0) -> Source:
    """The source of a pair (inputs, targets), a dict of arrays, a Dataset, a list of samples, or a stream.

    >>> [type(source(data, "train")).__name__ for data in ((np.ones((3, 2)), [0, 1, 0]), [{"x": 1.0}] * 3)]
    ['Tensors', 'Loaded']
    """
    if isinstance(data, Source):
        return data
    data = unpacked(data)
    if isinstance(data, DataLoader):
        raise ValueError(
            f"{name} is a DataLoader. Each worker draws batches of its own samples. Give its dataset, with batch=… and its "
            "collate_fn."
        )
    if type(data) is TensorDataset and collate_fn is None:
        return _checked(name, *separated(data.tensors))
    if isinstance(data, Mapping) or _is_pair(data, collate_fn):
        if collate_fn is not None:
            raise ValueError(
                f"{name} holds arrays, and there is a collate_fn. It takes samples. Give a list or a Dataset."
            )
        if isinstance(data, Mapping):
            return _checked(name, *separated(_numbers(data, f"inputs of {name}")))
        return _checked(name, _numbers(data[0], f"inputs of {name}"), _numbers(data[1], f"targets of {name}"))
    indexed = hasattr(data, "__len__") and hasattr(data, "__getitem__") and not isinstance(data, IterableDataset)
    if (
        hasattr(data, "__array__")
        or isinstance(data, str)
        or not (indexed or isinstance(data, Iterable) or callable(data))
    ):
        raise ValueError(
            f"{name} is {type(data).__name__}. It is a pair (inputs, targets) of arrays, a Dataset, a list of samples or a "
            "stream. Give one."
        )
    if isinstance(data, Iterator) and not isinstance(data, IterableDataset):
        raise ValueError(
            f"{name} is a {type(data).__name__}, which can be read only once. A run reads its samples again. Give the function "
            "that makes it, or an IterableDataset."
        )
    found = Loaded(data, collate_fn, whole("num_workers", num_workers, 0)) if indexed else Stream(data, collate_fn)
    if (first := next(found.blocks(8), None)) is None:
        raise ValueError(f"{name} has no samples. A task needs at least one. Give some.")
    if name == "test" and isinstance(found, Stream):
        found.measure()
    if _hash(first) != _hash(next(found.blocks(8), None)):
        warnings.warn(
            f"{name} gives other samples when it is read again with the same seed, so this run cannot be repeated or resumed "
            "exactly. Let it draw from the global generator of torch, NumPy or Python.",
            stacklevel=2,
        )
        return found
    stackable = indexed and collate_fn is None and all(isinstance(part, Tensor) for part in first)
    if stackable and len(data) <= MANY and len(data) * sum(part[0].nbytes for part in first) <= SMALL:
        return seeded(0, _stacked_unless_random, data) or found
    return found


def unpacked(data: Any) -> Any:
    """An iterator of two items, such as `map(torch.tensor, (x, y))`, as a pair; anything else as it is."""
    if not isinstance(data, Iterator) or isinstance(data, IterableDataset):
        return data
    items = tuple(itertools.islice(data, 3))
    return items if len(items) == 2 else data


def _is_pair(data: Any, collate_fn: Collate | None) -> bool:
    if not isinstance(data, tuple | list) or len(data) != 2:
        return False
    samples = all(isinstance(item, Mapping) or (isinstance(item, tuple) and len(item) <= 3) for item in data)
    return isinstance(data, tuple) or not (collate_fn or samples)


def _stacked_unless_random(data: Any) -> Tensors | None:
    state, others, items = torch.get_rng_state(), host_generators(), []
    for begin in range(0, len(data), BLOCK):
        items += [data[i] for i in range(begin, min(len(data), begin + BLOCK))]
        if not torch.equal(state, torch.get_rng_state()) or others != host_generators():
            return None
    return Tensors(*mapped(Tensor.detach, Loaded(items).first(len(items))))


def _numbers(part: Any, role: str) -> Any:
    """An array as a tensor, or a dict or tuple of arrays as one of tensors."""
    if isinstance(part, Mapping):
        return {key: _numbers(value, role) for key, value in part.items()}
    if isinstance(part, tuple) and part and all(getattr(value, "ndim", 0) for value in part):
        return tuple(_numbers(value, role) for value in part)
    if part is None or isinstance(part, Tensor):
        return mapped(Tensor.detach, part)
    array = np.asarray(part)
    if array.dtype == object:  # a table with numbers and booleans
        with suppress(ValueError):
            array = np.array(array.tolist())
    if array.dtype.kind not in "biuf":
        raise ValueError(
            f"the {role} are {array.dtype}. Models take numbers. Of text: np.unique(y, return_inverse=True)[1]."
        )
    # torch needs it writable, which pandas' may not be, in the order of its axes and in this machine's bytes
    return torch.as_tensor(np.require(array, array.dtype.newbyteorder("="), ["C", "W"]))


def _checked(name: str, inputs: Any, targets: Any) -> Tensors:
    if isinstance(inputs, tuple) and targets is not None and len(inputs) == len(targets) != len(inputs[0]):
        inputs, targets = (torch.stack(p) if isinstance(p, tuple) else p for p in (inputs, targets))  # zip(*samples)
    lengths = [[len(t) for t in tensors(part)] for part in (inputs, targets)]
    if len({*lengths[0], *lengths[1]}) != 1 or not lengths[0][0]:
        of_inputs, of_targets = (" or ".join(map(str, dict.fromkeys(part))) or "no" for part in lengths)
        raise ValueError(
            f"{name} has {of_inputs} inputs and {of_targets} targets. A task needs at least one sample, and one target for "
            "each. Give equally many."
        )
    return Tensors(*mapped(Tensor.detach, (inputs, targets)))


def refuse_not_finite(name: str, samples: Tensors, dtype: torch.dtype) -> None:
    """Refuse numbers that are not finite in the dtype of the run. Inputs beside others may be masks with infinities."""
    for part in (samples.inputs, samples.targets):
        if isinstance(part, Tensor) and part.is_floating_point():
            blocks = part.split(max(1, 2**22 // max(1, part[0].numel())))
            finite = torch.cat([block.to(dtype).reshape(len(block), -1).isfinite().all(1) for block in blocks])
            if not finite.all():
                raise ValueError(
                    f"sample {int(finite.long().argmin())} of {name} holds NaN or an infinity, as {dtype}. No model learns from "
                    "that. Leave such samples out, or fill in a number."
                )


def is_cheap(samples: Source) -> bool:
    """Whether all targets are known without reading many samples."""
    if isinstance(samples, Loaded):
        return len(samples.dataset) <= 16 * BLOCK or samples.listed_targets is not None
    return isinstance(samples, Tensors)


def labels_of(samples: Source) -> Tensor | None:
    """The default labels for a partition: the class of each sample, or the decile of its value. None without a target each.

    If a collate function mixes or encodes the classes, as MixUp does, the labels are those of the Dataset itself.
    """
    if isinstance(samples, Loaded) and _hides_classes(samples):
        with suppress(TypeError, ValueError, RuntimeError):  # its samples have no class
            return torch.cat(list(Loaded(samples.dataset, _collate_classes).all_targets()))
    blocks = []
    for targets in samples.all_targets():
        if not isinstance(targets, Tensor):
            return None
        blocks.append(targets.reshape(len(targets), -1)[:, 0].to("cpu", copy=True))
    first = torch.cat(blocks)
    if len(first) != samples.size:
        return None
    if not first.is_floating_point():
        return first.long()
    return torch.bucketize(first.double(), first.double().quantile(torch.arange(0.1, 0.95, 0.1).double()))


def _hides_classes(samples: Loaded) -> bool:
    """Whether a collate function returns random targets, or others than a class or a value for each sample."""
    if samples.collate_fn is None:
        return False
    targets = samples.first()[1]
    if not isinstance(targets, Tensor) or (targets.is_floating_point() and targets.shape[1:].numel() > 1):
        return True
    return len({_hash(batch[1]) for batch in _collate_repeatedly(samples)}) > 1


def _collate_classes(items: list[Any]) -> tuple[None, Tensor]:
    return None, torch.tensor([operator.index(separated(item)[1]) for item in items])


def _collate_repeatedly(samples: Loaded | Stream) -> list[Batch]:
    """Collate the same few samples under several seeds. They are read anew, as a collate function may change them in place."""
    seeded_collates = [partial(seeded, seed, samples.collate_fn or collated) for seed in range(6)]
    if isinstance(samples, Stream):
        return [Stream(samples.stream, collate).first() for collate in seeded_collates]
    size = len(samples.dataset)
    some = torch.from_numpy(np.random.default_rng(0).choice(size, min(size, 8), replace=False))
    return [Loaded(samples.dataset, collate).subset(some).first() for collate in seeded_collates]


def has_random_collate(samples: Source) -> bool:
    """Whether the collate function gives different batches of the same samples."""
    if not isinstance(samples, Loaded | Stream) or samples.collate_fn is None:
        return False
    return len(set(map(_hash, _collate_repeatedly(samples)))) > 1


def classes_of(samples: Source, thorough: bool = True) -> set[int]:
    """The class numbers that occur: in all samples if that is cheap or asked for, else in the first ones."""
    blocks = samples.all_targets() if thorough or is_cheap(samples) else [samples.first(BLOCK)[1]]
    return {int(c) for targets in blocks for c in targets.unique().tolist()}


def variance_of(samples: Source) -> float | None:
    """The mean over outputs of the variance of their targets; None if the targets differ in shape."""
    count, shift, sums = 0, None, torch.zeros(())
    for targets in samples.all_targets():
        values = targets.cpu().double()
        shift = values.mean(0) if shift is None else shift
        if shift.shape != values.shape[1:]:
            return None
        count, sums = count + len(values), sums + torch.stack([(values - shift).pow(p).sum(0) for p in (1, 2)])
    return float((sums[1] / count - (sums[0] / count).square()).mean())


def fingerprint(samples: Source) -> str:
    """A hash of the number of samples and of some of them."""
    some = samples if isinstance(samples, Stream) else samples.subset(spread(samples.size or 0, 16))
    return _hash((torch.tensor(samples.size or 0), some.first(16)))


def _hash(batch: Any) -> str:
    parts = (t.detach().to_dense().cpu().double().numpy().tobytes() for t in tensors(batch))
    return hashlib.blake2b(b"".join(parts), digest_size=8).hexdigest()
