"""Max-pooling for evaluations on a CPU. torch's kernel always finds the indices too, which takes it up to ten times as long."""

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from gossip.oracle.modules import is_square
from gossip.oracle.prediction.interception import is_intercepted

_SHORTEST = 4  # with a shorter axis, the memory format of a batch may be ambiguous


def max_pool(layer: nn.MaxPool2d, input: Any) -> Any:
    """Return `layer.forward(input)`. A maximum does not round, so the values are the same, and so are the strides.

    >>> max_pool(nn.MaxPool2d(2), torch.arange(64.0).view(1, 4, 4, 4))[0, 0].tolist()
    [[5.0, 7.0], [13.0, 15.0]]
    """
    options = layer.kernel_size, layer.stride, layer.padding, layer.dilation, layer.ceil_mode, layer.return_indices
    if is_halving(*options) and _has_whole_squares(input):
        return _halve(input)
    return nn.MaxPool2d.forward(layer, input)


class FastPooling(TorchFunctionMode):
    """A context that does for calls of `max_pool2d` what `max_pool` does for a layer.

    Attributes:
        is_useful: whether it has seen a call that it takes, or may take in another pass.
    """

    is_useful = False

    def __torch_function__(self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        pools = not torch.compiler.is_compiling() and (func is functional.max_pool2d or func is torch.max_pool2d)
        if pools and args and is_halving(*args[1:], **kwargs):
            if is_intercepted() or len(args[0]) < _SHORTEST:  # as in the trial passes before an evaluation
                self.is_useful = True
            elif _has_whole_squares(args[0]):
                self.is_useful = True
                return _halve(args[0])
        return func(*args, **kwargs)


def is_halving(
    kernel_size: Any,
    stride: Any = None,
    padding: Any = 0,
    dilation: Any = 1,
    ceil_mode: bool = False,
    return_indices: bool = False,
) -> bool:
    """Return whether `max_pool2d` with these options returns the maxima of 2×2 squares, if the sides are even."""
    wanted = (kernel_size, 2), (2 if stride is None else stride, 2), (padding, 0), (dilation, 1)
    return not return_indices and all(is_square(size, side) for size, side in wanted)


def _halve(x: Tensor) -> Tensor:
    rows = torch.maximum(x[:, :, ::2], x[:, :, 1::2])
    return torch.maximum(rows[..., ::2], rows[..., 1::2])


def _has_whole_squares(x: Any) -> bool:
    return is_plain_batch(x) and min(x.shape) >= _SHORTEST and x.shape[2] % 2 == x.shape[3] % 2 == 0


def is_plain_batch(x: Any) -> bool:
    """Return whether x is a dense batch of images in float32 on the CPU, without a gradient."""
    if type(x) is not Tensor or x.requires_grad or x.dtype != torch.float32 or x.layout != torch.strided or x.ndim != 4:
        return False
    return x.is_cpu and (x.is_contiguous() or x.is_contiguous(memory_format=torch.channels_last))
