"""Converts plain Python values and tensors to bytes and back, without pickle: reading them executes and imports nothing."""

import json
import math
import struct
from collections import Counter, OrderedDict
from typing import Any

import numpy as np
import torch
from torch import Tensor

_SIZE = struct.Struct("=q")  # the length of the JSON head; then follow the head and the tensors
_DICTS = {"Counter": Counter, "OrderedDict": OrderedDict, "dict": dict}  # subclasses first
_KINDS = {"list": list, "tuple": tuple, "set": set} | _DICTS
_DTYPES = {str(kind).removeprefix("torch."): kind for kind in vars(torch).values() if isinstance(kind, torch.dtype)}


def encode(value: Any) -> bytearray:
    """The bytes of a value for `decode`, whose tensors are in main memory.

    Args:
        value: None, bool, int, float, str, bytes, dtypes, strided tensors, and lists, tuples, sets and dicts of such. Numbers
            of NumPy become Python's.

    Raises:
        TypeError: it contains another type.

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
    """The value of `encode`. Later bytes are ignored.

    Raises:
        ValueError: the bytes are not from `encode`, or incomplete.
    """
    try:
        (size,) = _SIZE.unpack_from(data)
        start = _SIZE.size + size
        if not 0 < size <= len(data) - _SIZE.size:
            raise ValueError(f"a head of {size} bytes")
        value, stop = _from_json(json.loads(bytes(data[_SIZE.size : start])), memoryview(data), start)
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
            f"{len(data):,} bytes from another process cannot be read ({type(e).__name__}: {e}). They must be tensors and plain "
            "Python types of this library. Run the same version of it at every rank, and let nobody else reach its ports."
        ) from e
    return value


def _to_json(value: Any, tensors: list[Tensor]) -> Any:
    """The value as JSON. Types that JSON lacks become lists [kind, …], and the tensors are added to `tensors`."""
    if isinstance(value, np.generic):
        value = value.item()
    if value is None or type(value) in (bool, int, float, str):
        return value
    if isinstance(value, bytes):
        return ["bytes", value.hex()]
    if isinstance(value, torch.dtype):
        return ["dtype", str(value).removeprefix("torch.")]
    if isinstance(value, Tensor) and type(value) in (Tensor, torch.nn.Parameter) and value.layout == torch.strided:
        order = sorted(range(value.dim()), key=value.stride, reverse=True)  # the order of the axes in memory
        own = value.detach().permute(order).cpu().contiguous()
        tensors.append(own.as_strided((own.numel(),), (1,)).view(torch.uint8))  # as a single number may have any stride
        return ["tensor", str(own.dtype).removeprefix("torch."), list(own.shape), order]
    kind = next((name for name, known in _KINDS.items() if isinstance(value, known)), None)
    if kind is None:
        raise TypeError(
            f"A {type(value).__name__} cannot be sent to other processes. Tensors and plain Python types can. Give its "
            "state_dict(), .item() or .tolist()."
        )
    items = value if not isinstance(value, dict) else [each for pair in value.items() for each in pair]
    return [kind, *(_to_json(each, tensors) for each in items)]


def _from_json(description: Any, data: memoryview, offset: int) -> tuple[Any, int]:
    """The value of a description, whose first tensor begins at byte `offset`, and the byte after its last tensor."""
    if not isinstance(description, list):
        return description, offset
    kind, *items = description
    if kind == "bytes":
        return bytes.fromhex(items[0]), offset
    if kind == "dtype":
        return _DTYPES[items[0]], offset
    if kind == "tensor":
        dtype, shape, order = _DTYPES[items[0]], items[1], items[2]
        if not all(type(size) is int and size >= 0 for size in shape):
            raise ValueError(f"a tensor of shape {shape}")
        size = math.prod(shape) * dtype.itemsize
        if size > len(data) - offset:
            raise ValueError(f"a tensor of {size} bytes")
        raw = torch.empty(size, dtype=torch.uint8)
        if size:
            raw.copy_(torch.frombuffer(data[offset : offset + size], dtype=torch.uint8))
        back = [order.index(axis) for axis in range(len(shape))]
        return raw.view(dtype).view(shape).permute(back), offset + size
    values = []
    for item in items:
        value, offset = _from_json(item, data, offset)
        values.append(value)
    if kind in _DICTS:
        return _DICTS[kind](dict(zip(values[::2], values[1::2], strict=True))), offset
    return _KINDS[kind](values), offset
