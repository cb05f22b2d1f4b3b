"""Narrow convolutions for evaluations on a CPU. The results have torch's strides, and its values up to rounding.

The strides matter beyond the evaluation: if a `view` fails there, the training leaves the channels-last format too.
"""

import math
from ctypes import Structure, c_bool, c_int, c_void_p
from pathlib import Path
from typing import Any, TypeGuard

import torch
from torch import Tensor, nn

from gossip.oracle._interception import is_intercepted
from gossip.oracle._pooling import FastPooling, is_halving, is_plain_batch, is_square
from gossip.utils.native import OptionalLibrary
from graphs.origin import is_defined_in

INPUTS = 12  # with more channels, torch is as fast
OUTPUTS = 31  # likewise, unless the kernel also pools
PAIRS = 200  # likewise, for the product of the two; half of it if the outputs fill torch's vectors
WEIGHTS = 1 << 16  # a far larger layer would not get its input in the channels-last format
IMAGES = 64  # with fewer, too many lanes may idle
SIZES = range(16, 1 << 13)  # the numbers in an image: enough for a vector, and few enough for the cache
_OPTIONS = {"AVX2": (), "AVX512": ("-mavx512f",)}
_PROCESSOR = torch.backends.cpu.get_cpu_capability()


class _Images(Structure):
    _fields_ = ("data", c_void_p), ("shape_and_strides", c_int * 8)

    @classmethod
    def of(cls, t: Tensor) -> "_Images":
        return cls(t.data_ptr(), (*t.shape, *t.stride()))


LIBRARY = OptionalLibrary(
    Path(__file__).with_suffix(".cpp"),
    _OPTIONS.get(_PROCESSOR, ()),
    quiet=True,
    convolve=(_Images, _Images, c_void_p, _Images, c_int, c_int, c_bool, c_int),
)


def is_narrow(layer: Any) -> TypeGuard[nn.Conv2d]:
    """Return whether a layer is a plain convolution with few input channels."""
    if type(layer) is not nn.Conv2d or layer.in_channels > INPUTS:
        return False
    is_basic = layer.groups == 1 and is_square(layer.stride, 1) and is_square(layer.dilation, 1)
    return is_basic and layer.padding_mode == "zeros" and type(layer.padding) is tuple


def convolve(conv: nn.Conv2d, input: Any) -> Any:
    """Return `conv.forward(input)`."""
    y = _run_kernel(conv, input, pools=False)
    return nn.Conv2d.forward(conv, input) if y is None else y


def convolve_and_pool(conv: nn.Conv2d, pool: nn.MaxPool2d, input: Any) -> Any:
    """Return `pool(conv(input))` for a replica that uses the channels-last format."""
    halves = is_halving(pool.kernel_size, pool.stride, pool.padding, pool.dilation, return_indices=pool.return_indices)
    y = _run_kernel(conv, input, pools=True) if halves and not pool.ceil_mode else None
    return pool(conv(input)) if y is None else y


def _run_kernel(conv: Any, x: Any, pools: bool) -> Tensor | None:
    """Return the kernel's result, or None if torch must run, or is faster."""
    if _PROCESSOR not in _OPTIONS or is_intercepted(FastPooling):
        return None
    shape = _find_output_shape(conv, x, pools)
    if shape is None or not _may_replace(conv) or (library := LIBRARY.load()) is None:
        return None
    is_channels_last = pools or x.stride(1) == 1
    memory_format = torch.channels_last if is_channels_last else torch.contiguous_format
    y = torch.empty(shape, dtype=x.dtype, device=x.device, memory_format=memory_format)
    bias = x.new_zeros(shape[1]) if conv.bias is None else conv.bias
    operands = _Images.of(x), _Images.of(conv.weight), bias.data_ptr(), _Images.of(y)
    library.convolve(*operands, int(conv.padding[0]), int(conv.padding[-1]), pools, torch.get_num_threads())
    return y


def _find_output_shape(conv: Any, x: Any, pools: bool) -> tuple[int, ...] | None:
    """Return the shape of the kernel's result, or None if it does not cover these tensors. The usual reasons come first."""
    weight, bias = conv.weight, conv.bias
    if type(x) is not Tensor or x.is_nested or x.ndim != 4 or weight.ndim != 4 or type(conv.padding) is not tuple:
        return None
    images, channels, *sides = x.shape
    outputs, inputs, rows, columns = weight.shape
    above, beside = conv.padding[0], conv.padding[-1]
    height = sides[0] + 2 * above - rows + 1
    width = sides[1] + 2 * beside - columns + 1
    if (
        min(height, width, *sides) < 4 or min(rows, columns) < 3
    ):  # with a short axis, the memory format may be ambiguous
        return None
    if pools:
        height, width = height // 2, width // 2
    elif outputs > OUTPUTS or inputs * outputs > (PAIRS if outputs % 8 else PAIRS // 2):
        return None
    if images < IMAGES or channels * math.prod(sides) not in SIZES or int(outputs * height * width) not in SIZES:
        return None
    if not (is_narrow(conv) and is_plain_batch(x) and channels == inputs and min(above, beside) >= 0):
        return None
    if bias is not None and not (_is_plain_parameter(bias) and bias.shape == (outputs,)):
        return None
    # Weights in the channels-last format would impose it. torch skips the padding, where 0 · ∞ is NaN.
    is_plain = _is_plain_parameter(weight) and weight.stride(1) != 1 and weight.numel() <= WEIGHTS
    return (images, outputs, height, width) if is_plain and math.isfinite(weight.sum()) else None


def _is_plain_parameter(p: Any) -> bool:
    if type(p) not in (Tensor, nn.Parameter) or not p.is_cpu or p.dtype != torch.float32 or p.layout != torch.strided:
        return False
    return p.is_contiguous()


def _may_replace(conv: nn.Conv2d) -> bool:
    """Return whether torch would run its plain convolution in float32, without autograd."""
    if torch.is_grad_enabled() or torch.is_autocast_enabled("cpu"):
        return False
    mkldnn = torch.backends.mkldnn
    if not (mkldnn.is_available() and mkldnn.enabled):  # other backends give other strides
        return False
    methods = nn.Conv2d.forward, conv._conv_forward
    return nn.functional.conv2d is torch.conv2d and all(is_defined_in(method, "torch.nn") for method in methods)
