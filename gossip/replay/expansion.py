"""Rewrites an operator that has no translation in simpler ones, mostly by torch's private table of decompositions."""

import math
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor

from gossip.replay.kernel import overlaps
from gossip.replay.limits import MAX_ELEMENTS
from gossip.replay.tape import Op, Ref, Tape


def expand(op: Op) -> Tape:
    """Return a tape with the effect of an operator, or raise any error. The operands need not hold the round's values."""
    if isinstance(op.out, Ref) and any(isinstance(x, Ref) and overlaps(op.out, x) for x in op.args.values()):
        raise ValueError(f"{op.name} would read what it has written, but its expansion would not")
    func, count, keywords = op.call
    tape = Tape(0)
    tape.memories = {m.bytes.data_ptr(): m for m in op.reads + op.writes}
    largest = max(8 * MAX_ELEMENTS, *(4 * len(m.bytes) for m in tape.memories.values()))
    values = {name: _read(value) for name, value in op.args.items()}
    with tape.recording():
        result = _find_expansion(func)(*list(values.values())[:count], **{name: values[name] for name in keywords})
    pairs = [(op.out, result)] if isinstance(op.out, Ref) else zip(op.out, result, strict=True)
    for out, value in pairs:
        source = tape.refer(value)
        if source.shape != out.shape:
            raise ValueError(f"the expansion of {op.name} has another shape")
        tape.ops.append(Op("copy", {"src": source}, out, [source.memory], [out.memory], is_needed=False))
    if tape.objections or any(len(m.bytes) > largest for m in tape.memories.values()):  # that of cumsum is quadratic
        raise ValueError(f"the expansion of {op.name} cannot be repeated, or would be slow")
    return tape


def _read(x: Any) -> Any:
    if isinstance(x, list):
        return [_read(item) for item in x]
    return x.read() if isinstance(x, Ref) else x


def _find_expansion(func: Any) -> Callable[..., Any]:
    """Return the expansion of the operator's form that changes no argument."""
    from torch._decomp import decomposition_table

    name = func.overloadpacket.__name__.removesuffix("_")
    if func.namespace == "aten" and name in _OWN:
        return _OWN[name]
    packet = getattr(getattr(torch.ops, func.namespace), name)
    return decomposition_table[getattr(packet, func._overloadname)]


# -- operators that torch takes for primitive --------------------------------------------------------------------------


def _find_first(extreme: Callable[..., Tensor], x: Tensor, dim: int | None = None, keepdim: bool = False) -> Tensor:
    """Expand `argmax` and `argmin`. As in torch, the first of equal elements wins, and so does the first NaN."""
    if dim is None:
        return _find_first(extreme, x.flatten(), 0).view([1] * x.ndim * keepdim)
    x = x.double().movedim(dim, -1)
    is_extreme = (x == extreme(x, -1, keepdim=True)) | (x != x)
    first = torch.where(is_extreme, torch.arange(x.shape[-1], dtype=x.dtype), torch.inf).amin(-1).long()
    return first.unsqueeze(dim) if keepdim else first


def _with_index(extreme: Callable[..., Tensor], x: Tensor, dim: int, keepdim: bool = False) -> tuple[Tensor, Tensor]:
    return extreme(x, dim, keepdim), _find_first(extreme, x, dim, keepdim)


def _variance(x: Tensor, dim: Any = None, *, correction: float | None = None, keepdim: bool = False) -> Tensor:
    count = math.prod(x.shape[axis] for axis in dim) if dim else x.numel()
    squares = (x - x.mean(dim, keepdim=True)).square().sum(dim, keepdim)
    return squares / max(0, count - (1 if correction is None else correction))


def _flip(x: Tensor, dims: list[int]) -> Tensor:
    for dim in dims:
        x = x.index_select(dim, torch.arange(x.shape[dim] - 1, -1, -1))
    return x


_OWN: dict[str, Callable[..., Any]] = {
    "argmax": partial(_find_first, torch.amax),
    "argmin": partial(_find_first, torch.amin),
    "max": partial(_with_index, torch.amax),
    "min": partial(_with_index, torch.amin),
    "var": _variance,
    "flip": _flip,
}
