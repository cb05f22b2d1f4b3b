"""The usual preprocessing of images: a random crop and flip (He et al. 2016, arXiv 1512.03385), standardising and resizing."""

import math
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

import gossip
from experiments.data.pixel_statistics import find_pixel_statistics
from gossip.devices import upload

SHIFT = 4  # pixels
MAX_SIZE = 2048  # pixels of a resized image's side


def shifted_and_mirrored(images: Tensor, keys: Tensor, shift: int = SHIFT, mirror: bool = True) -> Tensor:
    """Randomly shift and flip the images (m, b, c, h, w) of m workers. The result has the same shape.

    Each image is shifted by up to `shift` pixels along both axes and padded with zeros. With `mirror`, it is flipped
    horizontally with probability 1/2. The keys (m,) determine the random numbers, see `gossip.rng`.

    >>> images = torch.arange(16.0).view(1, 1, 1, 4, 4) + 1
    >>> one, again = (shifted_and_mirrored(images, gossip.rng.key(0, "doc", torch.arange(1))) for _ in range(2))
    >>> one.shape, torch.equal(one, again)
    (torch.Size([1, 1, 1, 4, 4]), True)
    """
    m, b, channels, height, width = images.shape
    draws = gossip.rng.uniform(keys, 3 * b).view(m * b, 3)
    down, right = upload((draws[:, :2] * (2 * shift + 1)).long(), images.device).T
    rows = down[:, None] + torch.arange(height, device=images.device)
    columns = right[:, None] + torch.arange(width, device=images.device)
    if mirror:
        columns = torch.where(upload(draws[:, 2:] < 0.5, images.device), columns.flip(1), columns)
    padded = functional.pad(images.reshape(m * b, channels, height, width), [shift] * 4)
    image = torch.arange(m * b, device=images.device)[:, None, None, None]
    channel = torch.arange(channels, device=images.device)[:, None, None]
    return padded[image, channel, rows[:, None, :, None], columns[:, None, None, :]].view(images.shape)


@dataclass(frozen=True)
class Standardise:
    """Standardises each channel of a batch of images as (x − mean) / deviation. The batch is (b, c, h, w) or flat.

    >>> images = torch.tensor([[0.0, 10.0], [2.0, 30.0]]).view(2, 2, 1, 1)
    >>> Standardise.of(images)(images).flatten().tolist()
    [-1.0, -1.0, 1.0, 1.0]
    """

    mean: tuple[float, ...]
    deviation: tuple[float, ...]

    @classmethod
    def of(cls, images: Tensor, scale: float = 1.0) -> "Standardise":
        """Fit the transform to (N, c, h, w) images multiplied by `scale`. A constant channel is only centred."""
        sums = _sum_bytes(images) if images.dtype == torch.uint8 else _sum_values(images)
        mean, square = sums / images[:, 0].numel()
        deviation = (square - mean.square()).clamp(min=0).sqrt() * scale
        return cls(tuple((mean * scale).tolist()), tuple(value or 1.0 for value in deviation.tolist()))

    def __call__(self, images: Tensor) -> Tensor:
        channels = images.reshape(len(images), len(self.mean), -1).unbind(1)
        # The statistics are Python floats, because tensors would be copied to the device in each step.
        scaled = [(x - mean).div_(deviation) for x, mean, deviation in zip(channels, self.mean, self.deviation)]
        if len(scaled) == 1:
            return scaled[0].reshape(images.shape)
        return torch.stack(scaled, 1).view(images.shape)


@dataclass(frozen=True)
class StandardiseAsColour(Standardise):
    """Expands grey images to one channel per entry of `mean`, and standardises each channel.

    >>> StandardiseAsColour((0.0, 0.5, 1.0), (1.0, 1.0, 1.0))(torch.ones(1, 1, 1, 1)).flatten().tolist()
    [1.0, 0.5, 0.0]
    """

    def __call__(self, images: Tensor) -> Tensor:
        if images.ndim == 3:
            images = images[:, None]
        return super().__call__(torch.cat([images] * len(self.mean), 1))


def _sum_values(images: Tensor) -> Tensor:
    """Return each channel's sum and sum of squares, with shape (2, c)."""
    sums = torch.zeros(2, images.shape[1], dtype=torch.float64)
    for block in images.split(max(1, 2**18 // images[0].numel())):
        pixels = block.double()
        sums += torch.stack((pixels.sum((0, 2, 3)), pixels.square().sum((0, 2, 3))))
    return sums


def _sum_bytes(images: Tensor) -> Tensor:
    """Compute `_sum_values` four times as fast for uint8 images.

    Sums of up to 256 squared bytes are below 2²⁴, so they are exact in float32.
    """
    sums = torch.zeros(2, *images.shape[1:], dtype=torch.float64)
    for block in images.split(min(256, max(1, 2**22 // images[0].numel()))):
        pixels = block.float()
        sums[0] += pixels.sum(0)
        sums[1] += pixels.mul_(pixels).sum(0)
    return sums.sum((2, 3))


@dataclass(frozen=True)
class Resize:
    """Scales a batch of images to `size` × `size` pixels, bilinearly and with antialiasing, as PIL and torchvision do.

    Args:
        shape: (c, h, w) of an image. A flat batch, (b, c h w), stays flat.
        standardise: a transform to apply first, while the images are small.

    >>> Resize((1, 2, 2), 4)(torch.tensor([[0.0, 4.0, 0.0, 4.0]]))[0, :4].tolist()
    [0.0, 1.0, 3.0, 4.0]
    """

    shape: tuple[int, ...]
    size: int
    standardise: Standardise | None = None

    def __call__(self, images: Tensor) -> Tensor:
        if self.standardise is not None:
            images = self.standardise(images)
        shrinks = self.size < max(self.shape[1:])  # otherwise antialiasing changes nothing, and is slower
        planes = images.reshape(len(images), -1, *self.shape[1:])  # standardising may have added channels
        resized = functional.interpolate(planes, (self.size, self.size), mode="bilinear", antialias=shrinks)
        return resized.flatten(1) if images.ndim == 2 else resized


def resized_shape(shape: tuple[int, ...], size: int | None, flat: bool = False) -> tuple[int, ...]:
    """Return the shape of a (c, h, w) image after resizing it to `task.size` and, with `flat`, flattening it.

    >>> resized_shape((3, 32, 32), 56), resized_shape((1, 28, 28), None, flat=True)
    ((3, 56, 56), (784,))
    """
    if size is not None:
        if isinstance(size, bool) or not isinstance(size, int) or not 1 <= size <= MAX_SIZE:
            raise ValueError(
                f"task.size must be an integer from 1 to {MAX_SIZE} (the side of an image in pixels), got {size!r}."
            )
        shape = (shape[0], size, size)
    return (math.prod(shape),) if flat else shape


def preprocessing(
    images: Tensor,
    standardise: bool | str,
    augment: bool,
    scale: float = 1 / 255,
    mirror: bool = True,
    *,
    size: int | None = None,
    model: Any = None,
) -> dict[str, Any]:
    """Build the `scale`, `normalise` and `augment` arguments of `Supervised` from (N, c, h, w) training images.

    Batches may be flat. Images are shifted by up to an eighth of their side: 4 pixels for CIFAR and MNIST. With a `size`, each
    batch is resized after that, so the data set takes no extra memory. `standardise="pretrained"` uses the pixel statistics of
    `model`, the value of `task.model`, instead of those of the images.
    """
    if standardise == "pretrained":
        mean, deviation = find_pixel_statistics(model, images.shape[1])
        kind = Standardise if len(mean) == images.shape[1] else StandardiseAsColour
        normalise = kind(mean, deviation)
    elif isinstance(standardise, str) and standardise.lower() not in ("true", "yes", "on"):
        raise ValueError(f"task.standardise must be true, false or pretrained, got {standardise!r}.")
    else:
        normalise = Standardise.of(images, scale) if standardise else None
    return {
        "scale": scale,
        "normalise": normalise if size is None else Resize(tuple(images.shape[1:]), size, normalise),
        "augment": partial(_augmented, images.shape[1:], mirror) if augment else None,
    }


def _augmented(shape: torch.Size, mirror: bool, inputs: Tensor, keys: Tensor) -> Tensor:
    images = inputs.view(*inputs.shape[:2], *shape)
    return shifted_and_mirrored(images, keys, (min(shape[1:]) + 4) // 8, mirror).view(inputs.shape)
