"""Tensors that are fetched in chunks when they are needed: from a file, a device or another rank. And tables of them."""

import bisect
import itertools
import math
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy
import torch
from torch import Tensor

CHUNK = 1 << 23  # bytes that are fetched at once
Read = Callable[[int, int], Tensor]  # start and stop → these bytes, in main memory


@dataclass(eq=False)
class LazyTensor:
    """A dense tensor that is not in memory. Indexing the first axis of a contiguous one loads those rows only.

    Attributes:
        read: returns a range of its bytes, in their order in memory.
        digest: the hash of its values, once it is known.

    >>> rows = LazyTensor.cat([LazyTensor.of(torch.zeros(1, 2)), LazyTensor.of(torch.ones(2, 2))])
    >>> rows.shape, rows[[2, 0]].tolist()
    ((3, 2), [[1.0, 1.0], [0.0, 0.0]])
    """

    shape: tuple[int, ...]
    strides: tuple[int, ...]
    dtype: torch.dtype
    read: Read
    digest: str | None = None

    @classmethod
    def of(cls, tensor: "Tensor | LazyTensor") -> "LazyTensor":
        """A view of a tensor on any device; only one with gaps or repeats is copied."""
        if isinstance(tensor, LazyTensor):
            return tensor
        tensor = tensor.detach().resolve_conj().resolve_neg()
        tensor = tensor if is_dense(tensor) else tensor.contiguous()
        data = tensor.as_strided((tensor.numel(),), (1,)).view(torch.uint8)
        strides = compute_contiguous_strides(tensor.shape) if tensor.is_contiguous() else tensor.stride()
        return cls(tuple(tensor.shape), strides, tensor.dtype, lambda start, stop: data[start:stop].cpu())

    @classmethod
    def cat(cls, parts: Sequence["LazyTensor"]) -> "LazyTensor":
        """Contiguous tensors, joined along their first axis."""
        if len(kinds := {(part.shape[1:], part.dtype) for part in parts}) > 1:
            raise ValueError(f"The workers have rows of several kinds: {kinds}. All must run one model and algorithm.")
        shape = (sum(map(len, parts)), *parts[0].shape[1:])
        return cls(shape, compute_contiguous_strides(shape), parts[0].dtype, chain_reads(parts))

    @classmethod
    def at(cls, read: Read, offset: int, shape: Sequence[int], strides: Sequence[int], dtype: Any) -> "LazyTensor":
        """The tensor that begins `offset` bytes into a source."""
        return cls(tuple(shape), tuple(strides), dtype, lambda start, stop: read(offset + start, offset + stop))

    @property
    def ndim(self) -> int:
        return len(self.shape)

    @property
    def nbytes(self) -> int:
        return math.prod(self.shape) * self.dtype.itemsize

    def is_contiguous(self) -> bool:
        return self.strides == compute_contiguous_strides(self.shape)

    def chunks(self) -> Iterator[Tensor]:
        """All bytes, in their order in memory."""
        for start in range(0, self.nbytes, CHUNK):
            yield self.read(start, min(start + CHUNK, self.nbytes))

    def load(self) -> Tensor:
        """A new tensor in main memory."""
        flat = torch.empty(math.prod(self.shape), dtype=self.dtype)
        for target, chunk in zip(flat.view(torch.uint8).split(CHUNK), self.chunks()):
            target.copy_(chunk)
        return flat.as_strided(self.shape, self.strides)

    def row(self, i: int) -> "LazyTensor":
        """Row i, of shape (1, …)."""
        return self.at(self.read, i * self.nbytes // len(self), (1, *self.shape[1:]), self.strides, self.dtype)

    def __len__(self) -> int:
        return self.shape[0]

    def __iter__(self) -> Iterator[Tensor]:
        return (self.row(i).load()[0] for i in range(len(self)))

    def __getitem__(self, rows: Tensor | list[int] | slice) -> Tensor:
        return self.cat([self.row(i) for i in torch.arange(len(self))[rows].tolist()]).load()


def chain_reads(tensors: Sequence[LazyTensor]) -> Read:
    """Reads the bytes of several tensors as if they followed each other in memory."""
    offsets = [0, *itertools.accumulate(tensor.nbytes for tensor in tensors)]

    def read(start: int, stop: int) -> Tensor:
        pieces = []
        while start < stop:
            i = bisect.bisect_right(offsets, start) - 1
            end = min(stop, offsets[i + 1])
            pieces.append(tensors[i].read(start - offsets[i], end - offsets[i]))
            start = end
        return join_chunks(pieces)

    return read


def allocate_chunk(size: int) -> Tensor:
    """A buffer of so many bytes. It comes from NumPy, as glibc does not reuse torch's aligned blocks well."""
    return torch.from_numpy(numpy.empty(size, numpy.uint8))


def join_chunks(pieces: list[Tensor]) -> Tensor:
    """Ranges of bytes as one."""
    return pieces[0] if len(pieces) == 1 else torch.cat(pieces, out=allocate_chunk(sum(map(len, pieces))))


def compute_contiguous_strides(shape: Sequence[int]) -> tuple[int, ...]:
    """The strides of a contiguous tensor."""
    return tuple(math.prod(max(1, size) for size in shape[axis + 1 :]) for axis in range(len(shape)))


def is_dense(tensor: Tensor) -> bool:
    """Whether a tensor fills its memory without gaps or repeats, with its axes in any order."""
    return tensor.permute(sorted(range(tensor.ndim), key=tensor.stride, reverse=True)).is_contiguous()


def is_tensor(value: Any) -> bool:
    """Whether a value is a lazy tensor, or an ordinary one that can become lazy."""
    if type(value) in (Tensor, torch.nn.Parameter):
        return value.layout == torch.strided and not value.is_quantized
    return isinstance(value, LazyTensor)


def map_tensors(change: Callable[[Any], Any], value: Any, where: Callable[[Any], bool] = is_tensor) -> Any:
    """Nested dicts, lists and tuples, with `change` applied to each tensor in them.

    >>> map_tensors(torch.neg, {"a": [torch.ones(1), "text"]})
    {'a': [tensor([-1.]), 'text']}
    """
    if where(value):
        return change(value)
    if isinstance(value, dict):
        items = {key: map_tensors(change, item, where) for key, item in value.items()}
        return type(value)(items) if type(value) in (Counter, OrderedDict) else items
    if type(value) in (list, tuple):
        return type(value)(map_tensors(change, item, where) for item in value)
    return value


def load_tensors(value: Any) -> Any:
    """A nested value with all its lazy tensors loaded."""
    return map_tensors(LazyTensor.load, value, lambda item: isinstance(item, LazyTensor))


def merge_parts(parts: list[dict[str, Any]]) -> dict[str, Any]:
    """The table of all workers, with lazy rows. Fields that all workers share are taken from the first part.

    A part is the table of the workers of one process, with their places in the whole under "rows".
    """
    first = parts[0]
    places = sorted((row, p, i) for p, part in enumerate(parts) for i, row in enumerate(part["rows"]))
    in_order = [row for part in parts for row in part["rows"]] == list(range(len(places)))

    def join_leaf(name: str) -> Any:
        blocks = [LazyTensor.of(part["leaves"][name]) for part in parts]
        if not blocks[0].ndim:
            return blocks[0].load()
        return LazyTensor.cat(blocks if in_order else [blocks[p].row(i) for _, p, i in places])

    table = {key: value for key, value in first.items() if key != "rows"}
    table["leaves"] = {name: join_leaf(name) for name in first["leaves"]}
    meters = load_tensors([part["meter"] for part in parts])
    table["meter"] = {
        "codes": torch.cat([meter["codes"] for meter in meters]),
        "counts": torch.cat([meter["counts"] for meter in meters], 1),
        "wire_bytes": sum(meter["wire_bytes"] for meter in meters),
    }
    for name, plain in first.get("plain", {}).items():
        if "rows" in plain:  # each worker has an optimizer of its own
            rows = [parts[p]["plain"][name]["rows"][i] for _, p, i in places]
            table["plain"] = table["plain"] | {name: plain | {"rows": rows}}
    if "workers" in first:
        table["workers"] = [parts[p]["workers"][i] for _, p, i in places]
    return table
