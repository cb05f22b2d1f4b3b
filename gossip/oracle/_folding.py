"""Folds BatchNorm into the convolution before it, which saves a CPU a sixth of the time to test a narrow ResNet."""

import contextlib
import itertools
from collections.abc import Callable, Generator
from functools import cache, partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.nn.utils import fuse_conv_bn_weights

from gossip.oracle.dense import _is_modified


@contextlib.contextmanager
def folded(replica: nn.Module, original: nn.Module) -> Generator[None]:
    """Let each `nn.Sequential` of a replica run Conv2d, BatchNorm2d and ReLU as one step.

    The layers themselves stay as they are, for code that calls them one by one. Those with hooks in the original are not folded.
    """
    if any(getattr(nn.modules.module, f"_global_forward{when}_hooks", True) for when in ("", "_pre")):
        yield
        return
    plain_names = {name for name, module in original.named_modules() if not _is_modified(module)}
    kinds: dict[Any, type] = {module: type(module) for name, module in replica.named_modules() if name in plain_names}
    chains = [module for module, kind in kinds.items() if kind is nn.Sequential]

    @cache  # in the first call, so that it sees the weights that the pass has clamped or masked
    def fold(chain: nn.Sequential) -> list[Callable[[Any], Any]]:
        return _fold_chain(list(chain), kinds)

    def run(chain: nn.Sequential, input: Any) -> Any:
        for step in fold(chain):
            input = step(input)
        return input

    for chain in chains:
        chain.forward = partial(run, chain)
    try:
        yield
    finally:
        for chain in chains:
            del chain.forward


def _fold_chain(layers: list[Any], kinds: dict[Any, type]) -> list[Callable[[Any], Any]]:
    steps = dict(enumerate(layers))
    for i, (conv, norm) in enumerate(itertools.pairwise(layers)):
        if kinds.get(conv) is not nn.Conv2d or kinds.get(norm) is not nn.BatchNorm2d:
            continue
        if norm.training or norm.running_mean is None or conv.padding_mode != "zeros":
            continue
        weight, bias = fuse_conv_bn_weights(
            conv.weight, conv.bias, norm.running_mean, norm.running_var, norm.eps, norm.weight, norm.bias
        )
        steps[i] = partial(_convolve, conv, weight.to(memory_format=torch.channels_last), bias)
        del steps[i + 1]
        if kinds.get(steps.get(i + 2)) is nn.ReLU:
            steps[i + 2] = torch.relu_
    return list(steps.values())


def _convolve(conv: nn.Conv2d, weight: Tensor, bias: Tensor, x: Tensor) -> Tensor:
    return functional.conv2d(x, weight, bias, conv.stride, conv.padding, conv.dilation, conv.groups)
