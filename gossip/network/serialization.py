"""Converts plain Python values and tensors to bytes and back, without pickle: reading them executes and imports nothing."""

import json
import math
import struct
from collections import Counter, OrderedDict
from collections.abc import Iterable
from enum import Enum
from typing import Any

import numpy as np
import torch
from torch import Tensor

_SIZE = struct.Struct("=q")  # the length of the JSON head, which is followed by the head and the tensors' bytes
_DICTS = {"Counter": Counter, "OrderedDict": OrderedDict, "dict": dict}  # subclasses first
_KINDS = {"list": list, "tuple": tuple, "set": set} | _DICTS
_DTYPES = {str(kind).removeprefix("torch."): kind for kind in vars(torch).values() if isinstance(kind, torch.dtype)}


def encode(value: Any) -> bytearray:
    """Serialize a value to bytes. `decode` restores it, with all tensors on the CPU.

    Args:
        value: None, bool, int, float, str, bytes, a dtype or a strided tensor, or nested lists, tuples, sets and dicts of these.
            NumPy scalars become Python numbers.

    Raises:
        TypeError: the value contains another type.

    >>> decode(encode({"step": 3, (1, 2): [float("inf"), b"ab", None]}))
    {'step': 3, (1, 2): [inf, b'ab', None]}
    >>> decode(encode(Counter([30, 60])))                                         # a MultiStepLR has such milestones
    Counter({30: 1, 60: 1})
    >>> decode(encode(torch.tensor([[1.5], [2.0]], dtype=torch.bfloat16)))
    tensor([[1.5000],
            [2.0000]], dtype=torch.bfloat16)
    >>> decode(encode(torch.ones(2, 3, 4, 5).to(memory_format=torch.channels_last))).shape
    torch.Size([2, 3, 4, 5])
    >>> encode([print])  # doctest: +ELLIPSIS
    Traceback (most recent call last):
    TypeError: A builtin_function_or_method cannot be sent to other processes. ...
    """
    tensors: list[Tensor] = []
    head = json.dumps(_to_json(value, tensors), separators=(",", ":")).encode()
    return bytearray().join([_SIZE.pack(len(head)), head, *(memoryview(t.numpy()) for t in tensors)])  # type: ignore[arg-type]


def decode(data: bytearray | memoryview) -> Any:
    """Restore a value from the bytes that `encode` returned. Trailing bytes are ignored.

    Raises:
        ValueError: the bytes are not from `encode`, or incomplete.
    """
    try:
        (size,) = _SIZE.unpack_from(data)
        start = _SIZE.size + size
        if not 0 < size <= len(data) - _SIZE.size:
            raise ValueError(f"invalid header size of {size} bytes")
        value, _ = _from_json(json.loads(bytes(data[_SIZE.size : start])), memoryview(data), start)
    except (
        ArithmeticError,
        KeyError,
        LookupError,
        RecursionError,
        RuntimeError,
        TypeError,
        ValueError,
        struct.error,
    ) as e:
        raise ValueError(
            f"{len(data):,} bytes from another process cannot be read ({type(e).__name__}: {e}). Expected tensors and plain "
            "Python types encoded by this library. Run the same version at every rank, and let nobody else reach their ports."
        ) from e
    return value


def holds_only_ints(items: Iterable[Any]) -> bool:
    """Return whether all items are plain integers. Such lists need no recursion, and a random state has over 1,000 integers.

    >>> holds_only_ints((1, 2)), holds_only_ints([1, [2]]), holds_only_ints([np.int64(1)])
    (True, False, False)
    """
    return set(map(type, items)) <= {int}


def _to_json(value: Any, tensors: list[Tensor]) -> Any:
    """Convert a value to JSON data, with lists [kind, …] for types that JSON lacks. Append its tensors' bytes to `tensors`."""
    if isinstance(value, np.generic):
        value = value.item()
    if value is None or type(value) in (bool, int, float, str):
        return value
    if isinstance(value, int) and not isinstance(value, Enum):  # such as an epoch of `epochs`
        return int(value)
    if isinstance(value, bytes):
        return ["bytes", value.hex()]
    if isinstance(value, torch.dtype):
        return ["dtype", str(value).removeprefix("torch.")]
    if isinstance(value, Tensor) and type(value) in (Tensor, torch.nn.Parameter) and value.layout == torch.strided:
        order = sorted(range(value.dim()), key=value.stride, reverse=True)  # the order of the axes in memory
        dense = value.detach().permute(order).cpu().contiguous()
        # A contiguous tensor with one element may have any stride, but viewing it as bytes needs stride 1.
        tensors.append(dense.as_strided((dense.numel(),), (1,)).view(torch.uint8))
        return ["tensor", str(dense.dtype).removeprefix("torch."), list(dense.shape), order]
    kind = next((name for name, known in _KINDS.items() if isinstance(value, known)), None)
    if kind is None:
        raise TypeError(
            f"A {type(value).__name__} cannot be sent to other processes. Only tensors and plain Python types can be sent. "
            "Convert it with state_dict(), .item() or .tolist()."
        )
    items = value
    if isinstance(value, dict):
        items = [each for pair in value.items() for each in pair]
    if holds_only_ints(items):
        return [kind, *items]
    return [kind, *(_to_json(each, tensors) for each in items)]


def _from_json(description: Any, data: memoryview, offset: int) -> tuple[Any, int]:
    """Undo `_to_json`, reading tensors from `data` at `offset`. Return the value and the offset after its last tensor."""
    if not isinstance(description, list):
        return description, offset
    kind, *items = description
    if kind == "bytes":
        return bytes.fromhex(items[0]), offset
    if kind == "dtype":
        return _DTYPES[items[0]], offset
    if kind == "tensor":
        dtype = _DTYPES[items[0]]
        shape = items[1]
        order = items[2]
        if not all(type(size) is int and size >= 0 for size in shape):
            raise ValueError(f"invalid tensor shape {shape}")
        size = math.prod(shape) * dtype.itemsize
        if size > len(data) - offset:
            raise ValueError(f"a tensor of {size} bytes does not fit in the remaining data")
        raw = torch.empty(size, dtype=torch.uint8)
        if size:
            raw.copy_(torch.frombuffer(data[offset : offset + size], dtype=torch.uint8))
        inverse_order = [order.index(axis) for axis in range(len(shape))]
        return raw.view(dtype).view(shape).permute(inverse_order), offset + size
    if kind not in _DICTS and holds_only_ints(items):
        return _KINDS[kind](items), offset
    values = []
    for item in items:
        value, offset = _from_json(item, data, offset)
        values.append(value)
    if kind in _DICTS:
        return _DICTS[kind](dict(zip(values[::2], values[1::2], strict=True))), offset
    return _KINDS[kind](values), offset
