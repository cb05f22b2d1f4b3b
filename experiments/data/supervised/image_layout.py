"""Refuses images that a model or the preprocessing would read in another layout than they have."""

import math
from collections.abc import Sequence

from torch import nn

from experiments.data.models.channels import find_image_shape

_MOVE = "Move the channels to the front: x.transpose(0, 3, 1, 2) in NumPy, or x.permute(0, 3, 1, 2) in torch."


def check_image_layout(model: nn.Module, shapes: Sequence[tuple[int, ...]]) -> None:
    """Raise ValueError if a model begins by reshaping its inputs to images, and that scrambles them."""
    if len(shapes) != 1 or (read := find_image_shape(model)) is None or math.prod(shapes[0]) != math.prod(read):
        return
    axes = [size for size in shapes[0] if size != 1]
    side_lengths = [size for size in read[1:] if size != 1]
    if len(axes) > 1 and side_lengths and axes[-len(side_lengths) :] != side_lengths and axes[-1] % math.prod(read[1:]):
        cure = _MOVE if shapes[0] == (*read[1:], read[0]) else "Reshape them yourself, or use the model mlp."
        raise ValueError(
            f"The model would read samples of the shape {shapes[0]} as (channels, height, width) = {read}, which scrambles "
            f"them. {cure}"
        )


def check_channels_first(shape: Sequence[int]) -> None:
    """Raise ValueError if images that are to be standardised or augmented have their channels last."""
    if shape[2] <= 4 < shape[0] and shape[1] > 4:
        raise ValueError(
            f"task.standardise and task.augment read images as (channels, height, width), but the shape {tuple(shape)} has "
            f"its channels last. {_MOVE}"
        )
