"""Describes images that a run reads in another layout than they have. It changes nothing, so that earlier results stay."""

import math
from collections.abc import Iterator, Sequence
from typing import Any

from torch import nn

from gossip.utils.caveat import Caveat

_MOVE = "Move the channels to the front: x.transpose(0, 3, 1, 2) in NumPy, or x.permute(0, 3, 1, 2) in torch."


def check_image_layout(model: nn.Module, shapes: Sequence[tuple[int, ...]]) -> Iterator[Caveat]:
    """Check the inputs of a model that begins by reshaping them to images, as the built-in convolutional models do."""
    layers: list[Any] = list(model)[:2] if type(model) is nn.Sequential and len(shapes) == 1 else []
    if list(map(type, layers)) != [nn.Flatten, nn.Unflatten] or len(layers[1].unflattened_size) != 3:
        return
    shape, read = shapes[0], tuple(layers[1].unflattened_size)
    axes, expected = ([size for size in each if size != 1] for each in (shape, read))
    if len(axes) > 1 and axes not in (expected, [read[0], read[1] * read[2]]) and math.prod(shape) == math.prod(read):
        cure = _MOVE if shape == (*read[1:], read[0]) else "Use the model mlp, or your own."
        text = (
            f"The model reads samples of the shape {shape} as (channels, height, width) = {read}, which scrambles them."
        )
        yield Caveat(f"{text} {cure}", "the model scrambled the pixels of its images")


def check_channels_first(shape: tuple[int, ...]) -> Iterator[Caveat]:
    """Check the shape (c, h, w) of the images that are standardised or augmented."""
    if shape[2] <= 4 < shape[0] and shape[1] > 4:
        text = (
            f"task.standardise and task.augment read images as (channels, height, width), but the shape {shape} seems to have "
            f"its channels last, so they take rows for channels. {_MOVE}"
        )
        yield Caveat(text, "the preprocessing took the images' rows for channels")
