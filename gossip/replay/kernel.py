"""The C++ function of one operator: its arguments, and expressions for the elements of tensors.

Only integers and this package's own text enter the source. Addresses and floats are arguments, so a sweep compiles once.
"""

import math
from collections.abc import Collection, Sequence
from typing import Any

import torch
from torch import Tensor

from gossip.replay.limits import Declined
from gossip.replay.tape import Memory, Ref

_TYPES = {
    torch.float32: "float",
    torch.float64: "double",
    torch.int64: "long",
    torch.int32: "int",
    torch.int16: "short",
    torch.int8: "signed char",
    torch.uint8: "unsigned char",
    torch.bool: "bool",
}
_ON_STACK = 1024  # the longest array that a kernel keeps on the stack


class Kernel:
    """Collects the `memories` and `numbers` that a function's body uses. The body returns false to give up the round.

    Args:
        varying: the memories that are no constants.
    """

    def __init__(self, varying: Collection[Memory]) -> None:
        self.memories: list[Memory] = []
        self.numbers: list[float] = []
        self._varying = varying

    def define(self, body: str) -> str:
        """Return the function's parameter list and body."""
        parameters = [f"char* m{i}" for i in range(len(self.memories))]
        parameters += [f"double c{i}" for i in range(len(self.numbers))]
        return f"({', '.join(parameters)}) {{ {body} return true; }}"

    def is_constant(self, x: Ref) -> bool:
        return x.memory not in self._varying

    def at(self, x: Any, index: Sequence[str] = ()) -> str:
        """Return the expression of a number, or of a tensor's element at an index within its shape, with broadcasting."""
        if isinstance(x, float):
            self.numbers.append(x)
            return f"c{len(self.numbers) - 1}"
        if isinstance(x, int) and 2**53 < abs(x) < 2**63:  # a hashed seed, which would give each seed its own library
            x = store(torch.tensor(x, device="cpu"))
        if isinstance(x, int):
            return f"(long){int(x) % 2**64}UL"
        if not isinstance(x, Ref):
            raise Declined(f"an operand is of the type {type(x).__name__}")
        if math.prod(x.shape) and _find_end(x) * x.dtype.itemsize > len(x.memory.bytes):
            raise Declined("tensors of different sizes share their memory through NumPy")
        if x.memory not in self.memories:
            self.memories.append(x.memory)
        axes = zip(reversed(index), reversed(x.shape), reversed(x.strides))
        position = " + ".join([str(x.offset), *(f"{i} * {stride}" for i, size, stride in axes if size > 1)])
        return f"(({type_name(x.dtype)}*)m{self.memories.index(x.memory)})[{position}]"

    def declare_array(self, name: str, element: str, size: int) -> str:
        """Return the declaration of an uninitialized array, whose elements have at most 16 bytes."""
        if size <= _ON_STACK:
            return f"{element} {name}[{size}];"
        return f"auto* {name} = ({element}*)&{self.at(store(torch.zeros(2 * size, dtype=torch.int64)), ['0'])};"


def store(x: Tensor) -> Ref:
    """Return a copy of x in a memory of the program's own."""
    x = x.detach().clone(memory_format=torch.contiguous_format)
    data = torch.empty(0, dtype=torch.uint8).set_(x.untyped_storage())
    return Ref(Memory(data, is_new=True), 0, tuple(x.shape), x.stride(), x.dtype)


def type_name(dtype: torch.dtype) -> str:
    if dtype not in _TYPES:
        raise Declined(f"a round computes in {dtype}")
    return _TYPES[dtype]


def name_axes(x: Ref) -> list[str]:
    """Return a loop variable for each axis."""
    return [f"i{axis}" for axis in range(len(x.shape))]


def loops(index: Sequence[str], shape: Sequence[int], body: str, pragma: str = "") -> str:
    """Return nested loops around a body. The innermost one gets the pragma.

    >>> loops(["i"], [3], "a += i;")
    'for (long i = 0; i < 3; i++) { a += i; }'
    """
    heads = [f"for (long {i} = 0; {i} < {int(size)}; {i}++) " for i, size in zip(index, shape)]
    if heads and pragma:
        heads[-1] = f'_Pragma("{pragma}") {heads[-1]}'
    return f"{''.join(heads)}{{ {body} }}"


def is_contiguous(x: Ref) -> bool:
    axes = enumerate(zip(x.shape, x.strides))
    return all(size == 1 or stride == math.prod(x.shape[axis + 1 :]) for axis, (size, stride) in axes)


def flatten(x: Ref) -> Ref:
    """Return a contiguous tensor with one axis, since one loop is faster than a nest."""
    return x._replace(shape=(math.prod(x.shape),), strides=(1,))


def overlaps(out: Ref, x: Ref) -> bool:
    """Return whether an elementwise operator reads an element of x that it writes at another index of `out`."""
    if x.memory is not out.memory or (x == out and is_contiguous(x)):
        return False
    if x.dtype != out.dtype:
        return True
    positions = torch.arange(max(_find_end(out), _find_end(x)))
    written, read = (positions.as_strided(ref.shape, ref.strides, ref.offset) for ref in (out, x))
    is_written_twice = len(written.unique()) < written.numel()  # as in the windows of `unfold`
    return is_written_twice or bool((torch.isin(read, written) & (read != written)).any())


def _find_end(x: Ref) -> int:
    """Return the position after the last element."""
    return x.offset + 1 + sum((size - 1) * stride for size, stride in zip(x.shape, x.strides))
