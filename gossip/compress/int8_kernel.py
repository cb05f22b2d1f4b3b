"""Bindings for `int8_kernel.cpp`, which does each step of the int8 all-reduce of `gossip.compress.rounding` in one pass."""

import ctypes
from ctypes import POINTER, c_int, c_int64, c_void_p
from pathlib import Path

import torch
from torch import Tensor
from torch.autograd.graph import increment_version

from gossip.utils.native import OptionalLibrary, is_addressable

BLOCK = 256  # at most this many elements share a scale
Message = tuple[Tensor, ...]  # contiguous codes (m, segments, blocks, size), and scales (m, segments, blocks, 1)


class _Segments(ctypes.Structure):
    _fields_ = (
        ("x", c_void_p),
        *((name, c_int64) for name in ("stride", "rows", "d", "n", "blocks", "size")),
        ("workers", c_void_p),
    )


class _Message(ctypes.Structure):
    _fields_ = ("codes", c_void_p), ("scales", c_void_p)


LIBRARY = OptionalLibrary(
    Path(__file__).with_suffix(".cpp"),
    round_segments=(POINTER(_Segments), POINTER(_Message), c_int),
    average_segment=(POINTER(_Segments), POINTER(_Message), POINTER(_Message), c_void_p, c_int),
    join_means=(POINTER(_Segments), POINTER(_Message), POINTER(_Message), c_void_p, c_void_p, c_int64, c_int),
)


def segment_shape(d: int, n: int) -> tuple[int, int]:
    """Return the number of blocks per segment and the block size, for a row of d elements that is cut into n segments.

    >>> segment_shape(1000, 3)
    (2, 167)
    """
    blocks = max(1, -(-d // (n * BLOCK)))
    return blocks, max(1, -(-d // (n * blocks)))


class Int8Segments:
    """The rows x (m, d) of the `workers` (m,), cut into n segments for the int8 kernel. `round` and `join` change x in place."""

    def __init__(self, library: ctypes.CDLL, x: Tensor, workers: Tensor, n: int) -> None:
        self._library = library
        self._x = x
        self._workers = workers.contiguous()
        self._n = n
        self._shape = segment_shape(x.shape[1], n)
        self._segments = _Segments(x.data_ptr(), x.stride(0), *x.shape, n, *self._shape, self._workers.data_ptr())

    @classmethod
    def of(cls, x: Tensor, workers: Tensor, n: int) -> "Int8Segments | None":
        """Wrap the rows for the kernel, or return None if the kernel does not support them or is not compiled."""
        if not (is_addressable(x) and len(x) == len(workers) and n > 1):
            return None
        library = LIBRARY.load()
        if not library:
            return None
        return cls(library, x, workers, n)

    def round(self) -> Message:
        """Return the int8 message of the segments that other workers average, and replace those in x by their rounded values."""
        message = self._allocate(self._n - 1)
        self._library.round_segments(self._segments, self._pointers_to(message, self._n - 1), torch.get_num_threads())
        increment_version(self._x)
        return message

    def average(self, received: Message) -> tuple[Message, Tensor]:
        """Average each worker's own segment with the received ones.

        Returns:
            The int8 message of the mean, and the worker's own contribution (m, blocks, size) to that rounded mean.
        """
        message = self._allocate(1)
        shares = self._x.new_empty(len(self._x), *self._shape)
        pointers = self._pointers_to(received, self._n - 1), self._pointers_to(message, 1)
        self._library.average_segment(self._segments, *pointers, shares.data_ptr(), torch.get_num_threads())
        return message, shares

    def join(self, own: Message, received: Message, shares: Tensor, unsent: Tensor | None) -> None:
        """Subtract each worker's contribution from `unsent` (m, d), then overwrite x with the negated means of all segments.

        The contribution is the worker's row of x, with its own segment replaced by `shares`.
        """
        if unsent is not None and not (is_addressable(unsent) and unsent.shape == self._x.shape):
            addressable = self._x.new_empty(self._x.shape).copy_(unsent)
            self.join(own, received, shares, addressable)
            unsent.copy_(addressable)
            return
        unsent_arguments = (None, 0) if unsent is None else (unsent.data_ptr(), unsent.stride(0))
        pointers = self._pointers_to(own, 1), self._pointers_to(received, self._n - 1)
        self._library.join_means(
            self._segments, *pointers, shares.data_ptr(), *unsent_arguments, torch.get_num_threads()
        )
        increment_version([self._x] if unsent is None else [self._x, unsent])

    def _allocate(self, segments: int) -> Message:
        shape = len(self._x), segments, *self._shape
        return self._x.new_empty(shape, dtype=torch.int8), self._x.new_empty(*shape[:-1], 1)

    def _pointers_to(self, message: Message, segments: int) -> _Message:
        """Check the dtypes and shapes of a message, and return its pointers for the kernel."""
        shape = len(self._x), segments, *self._shape
        found = [(part.dtype, part.shape) for part in message if part.is_cpu and part.is_contiguous()]
        expected = [(torch.int8, shape), (torch.float32, (*shape[:-1], 1))]
        if found != expected:
            raise RuntimeError(f"A message of an int8 average must have the parts {expected}, got {found}")
        return _Message(*(part.data_ptr() for part in message))
