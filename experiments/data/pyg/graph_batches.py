"""Reads the sizes that a model needs from a batch of small graphs."""

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

from gossip.oracle.calls import arguments, mapped
from gossip.state.mode import set_mode


def count_node_features(inputs: Any) -> int | None:
    """Return the features per node if the inputs are a PyG batch or (x, edge_index, …), and otherwise None."""
    if isinstance(getattr(inputs, "num_node_features", None), int):
        return inputs.num_node_features
    match inputs:
        case (Tensor(shape=(_, features)), Tensor(shape=(2, _), dtype=torch.int64), *_):
            return features
    return None


def build_with_shapes(make: Callable[..., nn.Module], inputs: Any, **options: Any) -> nn.Module:
    """Build a model, and call it on a copy of `inputs` if it has lazy layers, which then get their shapes."""
    model = make(**options)
    lazy = next(filter(nn.parameter.is_lazy, model.parameters()), None)
    if lazy is None:
        return model

    def convert(values: Tensor) -> Tensor:
        return values.to(lazy.device, lazy.dtype if values.is_floating_point() else None, copy=True)

    args, kwargs = arguments(mapped(convert, inputs, objects=True))
    with torch.no_grad():
        model.eval()(*args, **kwargs)
    set_mode(model, True)
    return model
