"""Finds the output layer of a classifier, and reorders its classes."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
from torch import nn


def find_output_layers(model: nn.Module, outputs: int | None) -> list[str]:
    """Return the names of a classifier's output layers, given its number of outputs. Return [] for a language model."""
    modules = {name: module for name, module in model.named_modules() if name}
    if outputs is None or any(getattr(module, "num_embeddings", None) == outputs for module in modules.values()):
        return []  # the output layer of a language model is as large as its embedding
    unwrapped: Any = getattr(model, "timm_model", model)  # transformers wraps the models of timm
    if hasattr(unwrapped, "get_classifier"):
        classifier = unwrapped.get_classifier()
        layers = classifier if isinstance(classifier, tuple) else (classifier,)  # a distilled model has two heads
        return [name for name, module in modules.items() if module in layers]
    candidates = [
        name
        for name, module in modules.items()
        if outputs in (getattr(module, "out_features", None), getattr(module, "out_channels", None))
    ]
    return candidates[-1:]


def find_order(names: Sequence[str], wanted: Sequence[str]) -> list[int] | None:
    """Return the index in `names` of each wanted class, ignoring case, or None if the two lists have different classes.

    >>> find_order(["NEGATIVE", "POSITIVE"], ["positive", "negative"]), find_order(["a", "b"], ["a", "c"])
    ([1, 0], None)
    """
    positions = {name.casefold(): k for k, name in enumerate(names)}
    if len(positions) != len(names) or sorted(positions) != sorted(name.casefold() for name in wanted):
        return None
    return [positions[name.casefold()] for name in wanted]


def list_classes(config: Any) -> list[str]:
    """Return the class names in a transformers config, in the order of the outputs."""
    return [str(name) for _, name in sorted(config.id2label.items())]


@torch.no_grad()
def reorder_outputs(model: nn.Module, order: Sequence[int]) -> bool:
    """Permute a classifier's outputs in place, so that output k is the previous output `order[k]`.

    Returns:
        Whether they were permuted. This needs a trainable linear output layer, as no adapter or checkpoint stores a frozen one.
    """
    layers = [layer for layer in model.modules() if type(layer) is nn.Linear and layer.weight.requires_grad]
    if not layers or layers[-1].out_features != len(order):
        return False
    names = {module: name for name, module in model.named_modules()}
    if ".lora_" in names[layers[-1]]:
        return False
    for parameter in layers[-1].parameters():
        parameter.copy_(parameter[list(order)])
    return True


def with_class_order(
    model: nn.Module | Callable[[], nn.Module], class_names: Sequence[str]
) -> nn.Module | Callable[[], nn.Module]:
    """Wrap a model factory so that a pretrained head with the same classes outputs them in the order of `class_names`.

    A module is returned unchanged.
    """
    if isinstance(model, nn.Module) or not class_names:
        return model
    return partial(_make_in_order, model, [str(name) for name in class_names])


def _make_in_order(make: Callable[..., nn.Module], class_names: Sequence[str], **options: Any) -> nn.Module:
    model: Any = make(**options)
    order = find_order(getattr(model, "pretrained_classes", ()), class_names)  # see `libraries.transformers`
    if order is not None:
        reorder_outputs(model, order)
    return model
