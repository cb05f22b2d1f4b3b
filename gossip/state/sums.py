"""Computes several weighted sums of rows. For float32 on a CPU, `sums.cpp` does so in one pass, and rounds exactly like torch."""

import ctypes
from ctypes import POINTER, c_float, c_int, c_int64
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor
from torch.autograd.graph import increment_version

from gossip.utils.native import OptionalLibrary, Rows, is_addressable

SMALLEST = 1 << 15  # for fewer elements, calling the kernel costs as much as it saves


class Sum(NamedTuple):
    """The operation out ← α a + β b on rows (m, d). Any two tensors in one call must be identical or not overlap."""

    out: Tensor
    alpha: float
    a: Tensor
    beta: float
    b: Tensor


class _CompiledSum(ctypes.Structure):
    _fields_ = ("out", Rows), ("a", Rows), ("b", Rows), ("alpha", c_float), ("beta", c_float)


LIBRARY = OptionalLibrary(
    Path(__file__).with_suffix(".cpp"), compute_sums=(c_int64, c_int64, POINTER(_CompiledSum), c_int, c_int)
)


def add_in_turn(*terms: tuple[Tensor, float, Tensor]) -> None:
    """Compute x ← x + β y in place for each (x, β, y), one after the other.

    >>> x, v = torch.zeros(1, 2), torch.ones(1, 2)
    >>> add_in_turn((v, 2.0, torch.ones(1, 2)), (x, -0.5, v))
    >>> x
    tensor([[-1.5000, -1.5000]])
    """
    if not try_sums(*(Sum(x, 1.0, x, beta, y) for x, beta, y in terms)):
        for x, beta, y in terms:
            x.add_(y, alpha=beta)


def try_sums(*sums: Sum) -> bool:
    """Compute the sums in order with the C++ kernel, each as `torch.add(α * a, b, alpha=β)` does.

    Returns False, and computes nothing, if the kernel is not available or cannot take these tensors.
    """
    shape = sums[0].out.shape
    if shape.numel() < SMALLEST or not all(isinstance(f, int | float) for s in sums for f in (s.alpha, s.beta)):
        return False
    distinct = {id(rows): rows for s in sums for rows in (s.out, s.a, s.b)}
    if not all(is_addressable(rows) and rows.shape == shape for rows in distinct.values()):
        return False
    library = LIBRARY.load()
    if library is None:
        return False
    places = {key: Rows.of(rows) for key, rows in distinct.items()}
    compiled = [(places[id(s.out)], places[id(s.a)], places[id(s.b)], s.alpha, s.beta) for s in sums]
    library.compute_sums(*shape, (_CompiledSum * len(sums))(*compiled), len(sums), torch.get_num_threads())
    increment_version([s.out for s in sums])
    return True
