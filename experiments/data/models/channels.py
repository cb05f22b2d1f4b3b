"""Fits the built-in convolutional models to images whose channels come last."""

from typing import Any

from torch import Tensor, nn


class FlattenChannelsLast(nn.Module):
    """Flattens images (b, h, w, c) as `nn.Flatten` does those of the shape (b, c, h, w)."""

    def forward(self, images: Tensor) -> Tensor:
        return images.movedim(-1, 1).flatten(1)


def find_image_shape(model: nn.Module) -> tuple[int, ...] | None:
    """Return the (channels, height, width) to which a model reshapes its samples first, or None if it does not."""
    layers: list[Any] = list(model)[:2] if type(model) is nn.Sequential else []
    if list(map(type, layers)) != [nn.Flatten, nn.Unflatten] or len(layers[1].unflattened_size) != 3:
        return None
    return tuple(layers[1].unflattened_size)


def move_channels(model: Any, shape: tuple[int, ...]) -> None:
    """Make a model that reshapes its samples read those of this shape rightly, if their channels come last."""
    read = find_image_shape(model)
    if read is not None and read[0] > 1 and read != shape == (*read[1:], read[0]):
        model[0] = FlattenChannelsLast()
