"""Calls `int8_kernel.cpp`, which does each step of an average of int8 messages in one pass, see `gossip.compress.rounding`."""

import ctypes
from ctypes import POINTER, c_int, c_int64, c_void_p
from pathlib import Path

import torch
from torch import Tensor
from torch.autograd.graph import increment_version

from gossip.native import OptionalLibrary, is_addressable

BLOCK = 256  # the most numbers that share a scale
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
    """The number of blocks in each of n segments of a row of d numbers, and their size.

    >>> segment_shape(1000, 3)
    (2, 167)
    """
    blocks = max(1, -(-d // (n * BLOCK)))
    return blocks, max(1, -(-d // (n * blocks)))


class Int8Segments:
    """The rows x (m, d) of the `workers` (m,) as n segments each, which `round` and `join` change in place."""

    def __init__(self, library: ctypes.CDLL, x: Tensor, workers: Tensor, n: int) -> None:
        self._library, self._x, self._workers, self._n = library, x, workers.contiguous(), n
        self._shape = segment_shape(x.shape[1], n)
        self._segments = _Segments(x.data_ptr(), x.stride(0), *x.shape, n, *self._shape, self._workers.data_ptr())

    @classmethod
    def of(cls, x: Tensor, workers: Tensor, n: int) -> "Int8Segments | None":
        """None if the kernel cannot take the rows, or is not compiled."""
        if not (is_addressable(x) and len(x) == len(workers) and n > 1 and (library := LIBRARY.load())):
            return None
        return cls(library, x, workers, n)

    def round(self) -> Message:
        """The message of the segments that the others average. These become what is sent of them."""
        message = self._allocate(self._n - 1)
        self._library.round_segments(self._segments, self._point(message, self._n - 1), torch.get_num_threads())
        increment_version(self._x)
        return message

    def average(self, received: Message) -> tuple[Message, Tensor]:
        """The message of the mean of the own segment and the received ones, and the own share (m, blocks, size) in it."""
        message, shares = self._allocate(1), self._x.new_empty(len(self._x), *self._shape)
        pointers = self._point(received, self._n - 1), self._point(message, 1)
        self._library.average_segment(self._segments, *pointers, shares.data_ptr(), torch.get_num_threads())
        return message, shares

    def join(self, own: Message, received: Message, shares: Tensor, unsent: Tensor | None) -> None:
        """Subtract the rows from `unsent` (m, d), with the shares as own segments; overwrite them with minus all means."""
        if unsent is not None and not (is_addressable(unsent) and unsent.shape == self._x.shape):
            addressable = self._x.new_empty(self._x.shape).copy_(unsent)
            self.join(own, received, shares, addressable)
            unsent.copy_(addressable)
            return
        rest = (None, 0) if unsent is None else (unsent.data_ptr(), unsent.stride(0))
        pointers = self._point(own, 1), self._point(received, self._n - 1)
        self._library.join_means(self._segments, *pointers, shares.data_ptr(), *rest, torch.get_num_threads())
        increment_version([self._x] if unsent is None else [self._x, unsent])

    def _allocate(self, segments: int) -> Message:
        shape = len(self._x), segments, *self._shape
        return self._x.new_empty(shape, dtype=torch.int8), self._x.new_empty(*shape[:-1], 1)

    def _point(self, message: Message, segments: int) -> _Message:
        shape = len(self._x), segments, *self._shape
        found = [(part.dtype, part.shape) for part in message if part.is_cpu and part.is_contiguous()]
        expected = [(torch.int8, shape), (torch.float32, (*shape[:-1], 1))]
        if found != expected:
            raise RuntimeError(f"A message of an int8 average has the parts {found}. They must be {expected}.")
        return _Message(*(part.data_ptr() for part in message))
