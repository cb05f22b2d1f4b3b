"""Evaluates the first convolution of several small CNNs in one call, on a CPU.

A convolution with few filters leaves most of a processor's vectors idle. The models see the same images, so their filters can be
stacked. Each output channel still depends on one filter alone. Later layers gain nothing from `groups`, so they take turns.
"""

from collections.abc import Iterator, Sequence
from typing import Any, TypeGuard, cast

import torch
from torch import Tensor, nn

from gossip.oracle.modules import has_global_hooks, is_modified, is_square
from gossip.oracle.prediction.interception import is_intercepted
from gossip.oracle.prediction.loaded import Loader
from gossip.oracle.prediction.pooling import is_plain_batch, max_pool
from gossip.oracle.replica import Buffers
from gossip.oracle.runner import Runner
from gossip.state.layout import Layout
from graphs.origin import is_defined_in

INPUTS = 12  # the most input channels of a narrow convolution
FILTERS = 24  # in one call; more are no faster
IMAGES = 64  # in a block; with fewer, the shared call saves less than it costs
PIXELS = 1 << 11  # in an image; with more, separating the models' channels costs more than the shared call saves
PARAMETERS = 1 << 18  # of a model; with more, so does loading it for each block
OUTPUTS = 1 << 19  # the numbers that a call writes, so that the pooling finds them in the cache


def is_narrow(layer: Any) -> TypeGuard[nn.Conv2d]:
    """Return whether a layer is a plain convolution with few input channels."""
    if type(layer) is not nn.Conv2d or layer.in_channels > INPUTS:
        return False
    is_basic = layer.groups == 1 and is_square(layer.stride, 1) and is_square(layer.dilation, 1)
    return is_basic and layer.padding_mode == "zeros" and type(layer.padding) is tuple


class Stem:
    """The convolution and max-pooling with which an `nn.Sequential` begins, and the rest of that model. Create it with `of`.

    Attributes:
        models: how many models share a call.
    """

    def __init__(self, whole: Loader, layers: nn.Sequential, conv: int, pool: int) -> None:
        self._whole = whole
        self._reshape = layers[:conv]
        self._name = list(layers._modules)[conv]
        self._conv = cast(nn.Conv2d, layers[conv])
        self._pool = cast(nn.MaxPool2d, layers[pool])
        self._rectifies = pool > conv + 1
        rest = layers[pool + 1 :]
        self._rest = Loader(Runner(rest, Layout.of(rest)))
        self.models = FILTERS // self._conv.out_channels

    @classmethod
    def of(cls, whole: Loader) -> "Stem | None":
        """Return the stem of a model, or None if it has none that is worth sharing."""
        model, layout = whole.runner.model, whole.runner.layout
        if type(model) is not nn.Sequential or layout.device.type != "cpu" or layout.dtype != torch.float32:
            return None
        kinds = list(map(type, model))
        conv = next((i for i, kind in enumerate(kinds) if kind not in (nn.Flatten, nn.Unflatten)), 0)
        pool = conv + 1 + (kinds[conv + 1 : conv + 2] == [nn.ReLU])
        if kinds[pool : pool + 1] != [nn.MaxPool2d] or model[pool].return_indices:
            return None
        first = model[conv]
        if not is_narrow(first) or not 2 <= first.out_channels <= FILTERS // 2 or layout.d > PARAMETERS:
            return None
        own, later = list(first.parameters()), list(model[pool + 1 :].parameters())
        if not all(p.requires_grad for p in own) or not any(p.requires_grad for p in later) or {*own} & {*later}:
            return None
        return cls(whole, model, conv, pool)

    def is_shareable(self) -> bool:
        """Return whether the model runs only torch's own code in float32, and no hook or mode would see its layers."""
        if has_global_hooks():
            return False
        if self._whole.runner.autocast or torch.is_autocast_enabled("cpu") or not self._whole.runner.channels_last:
            return False
        if not (torch.backends.mkldnn.is_available() and torch.backends.mkldnn.enabled):
            return False  # other backends round a filter's sums by the number of filters
        modules = list(self._whole.runner.model.modules())
        methods = nn.Conv2d._conv_forward, *{type(module).forward for module in modules}
        is_original = nn.functional.conv2d is torch.conv2d and all(is_defined_in(f, "torch.nn") for f in methods)
        return is_original and not any(map(is_modified, modules)) and not is_intercepted()

    def predict(self, x: Sequence[Tensor], inputs: Any, buffers: Sequence[Buffers]) -> Iterator[Any]:
        """Yield the outputs of each model in x (k, d) on the same inputs, in evaluation mode."""
        images = self._reshape(inputs)
        is_shared = len(x) > 1 and is_plain_batch(images) and len(images) >= IMAGES and images[0, 0].numel() <= PIXELS
        loader = self._rest if is_shared else self._whole
        each_input = self._run_stacked(x, images) if is_shared else [inputs] * len(x)
        for row, row_buffers, row_inputs in zip(x, buffers, each_input):
            with loader.load(row[-loader.runner.layout.d :], row_buffers) as forward:
                outputs = forward(row_inputs)
            yield outputs

    @torch.no_grad()
    def _run_stacked(self, x: Sequence[Tensor], images: Tensor) -> Tensor:
        """Return the stems' outputs (k, b, channels, height, width), each in the channels-last format."""
        views = [self._whole.runner.layout.views(row) for row in x]
        weight = torch.cat([each[f"{self._name}.weight"] for each in views])
        bias = None if self._conv.bias is None else torch.cat([each[f"{self._name}.bias"] for each in views])
        calls = 1 + images[:, 0].numel() * len(weight) // OUTPUTS
        parts = images.to(memory_format=torch.channels_last).tensor_split(calls)
        pooled = [max_pool(self._pool, self._conv._conv_forward(part, weight, bias)) for part in parts]
        by_model = [part.unflatten(1, (len(x), -1)).permute(1, 0, 3, 4, 2) for part in pooled]
        y = torch.cat(by_model, 1).contiguous().permute(0, 1, 4, 2, 3)
        return y.relu_() if self._rectifies else y  # it commutes with the pooling
