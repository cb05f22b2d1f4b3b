"""The usual preprocessing of images: a random crop and flip (He et al. 2016, arXiv 1512.03385), standardising and resizing."""

import logging
import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

import gossip
from experiments.data.transforms.custom_transforms import (
    TRIALS,
    Step,
    Transform,
    TransformTests,
    TransformTraining,
    load_transforms,
)
from experiments.data.transforms.pixel_statistics import find_pixel_statistics
from gossip.devices import upload
from graphs.numbers import WHOLE, whole

log = logging.getLogger(__name__)
_Standardising = bool | str | Sequence[float | Sequence[float]]  # the last is [mean, deviation]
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
        if isinstance(size, bool) or not isinstance(size, WHOLE) or not 1 <= size <= MAX_SIZE:
            raise ValueError(
                f"task.size must be an integer from 1 to {MAX_SIZE} (the side of an image in pixels), got {size!r}."
            )
        shape = (shape[0], int(size), int(size))
    return (math.prod(shape),) if flat else shape


def preprocessing(
    images: Tensor,
    standardise: _Standardising,
    augment: bool,
    scale: float = 1 / 255,
    mirror: bool = True,
    *,
    size: int | None = None,
    model: Any = None,
    shift: int | None = None,
    transform: Transform = None,
    test_transform: Transform = None,
) -> dict[str, Any]:
    """Build the `scale`, `normalise` and `augment` arguments of `Supervised` from (N, c, h, w) training images.

    Batches may be flat. Each is augmented, transformed, standardised and resized, in this order.

    Args:
        standardise: True for the statistics of the images, "pretrained" for those of `model` (the value of `task.model`), or
            [mean, deviation] of the scaled pixels, each a number or one for each channel.
        shift: the largest shift of `augment` in pixels. The default is an eighth of the side: 4 for CIFAR and MNIST.
        transform, test_transform: functions of one training or test image, or their names, as for `task.model`.
    """
    shape = tuple(images.shape[1:])
    if shift is not None and not augment:
        raise ValueError(f"task.shift={shift} needs task.augment=true.")
    if shift is not None and whole("task.shift", shift, 0) >= min(shape[1:]):
        raise ValueError(f"task.shift must be less than the images' side of {min(shape[1:])} pixels, got {shift}.")
    augmenting: Any = partial(_augmented, images.shape[1:], mirror, shift=shift) if augment else None
    testing = None
    if transform is not None or test_transform is not None:
        examples = images[torch.linspace(0, len(images) - 1, TRIALS).long()].float() * scale
        training, testing = load_transforms(transform, test_transform, examples, images.dtype == torch.uint8)
        if training is not None:
            if augment:
                log.warning(
                    "The images are shifted at random before task.transform. task.augment=false turns that off."
                )
            augmenting = TransformTraining(training, augmenting)
        if testing is not None:
            tested = testing(examples)
            # The usual ToTensor and Normalize need no loop over the images in every evaluation.
            testing = _fit_standardise(testing, examples, tolerance=1e-6) or testing
            shape = tuple(tested.shape[1:])
            if standardise is True:  # the statistics are those of what the transform returns
                tested = testing(images[:: max(1, len(images) // 1024)].float() * scale)
            images = tested
    normalise: Any = _choose_standardise(images, standardise, scale if testing is None else 1.0, model)
    if size is not None:
        normalise = Resize(shape, size, normalise)
    if testing is not None:
        normalise = TransformTests(testing, normalise, resized_shape(shape, size))
    return {"scale": scale, "normalise": normalise, "augment": augmenting}


def _choose_standardise(images: Tensor, standardise: Any, scale: float, model: Any) -> Standardise | None:
    channels = images.shape[1]
    if isinstance(standardise, str) and standardise == "pretrained":
        mean, deviation = find_pixel_statistics(model, channels)
        kind = Standardise if len(mean) == channels else StandardiseAsColour
        return kind(mean, deviation)
    if str(standardise).lower() in ("true", "yes", "on", "1", "1.0"):
        return Standardise.of(images, scale)
    if not isinstance(standardise, str) and not standardise:
        return None
    problem = (
        f"task.standardise must be true, false or pretrained, or [mean, deviation], got {standardise!r}. Both are a number, or a "
        f"list with one for each channel ({channels} here), and the deviation is positive."
    )
    try:
        means, deviations = (torch.as_tensor(part, dtype=torch.float64).expand(channels) for part in standardise)
    except TypeError, ValueError, RuntimeError:
        raise ValueError(problem) from None
    if not ((means + deviations).isfinite() & (deviations > 0)).all():
        raise ValueError(problem)
    return Standardise(tuple(means.tolist()), tuple(deviations.tolist()))


def _fit_standardise(step: Step, examples: Tensor, tolerance: float, size: int | None = None) -> Standardise | None:
    """Return the `Standardise` that equals `step` on the examples (b, c, h, w), after resizing them to `size`, if there is one.

    It is read from a black and a white image. `tolerance` is in units of the inputs.
    """
    black, white = step(torch.stack((torch.zeros_like(examples[0]), torch.ones_like(examples[0]))))[:, :, 0, 0].double()
    if len(black) != examples.shape[1] or not (white > black).all():
        return None
    deviation = 1 / (white - black)
    fitted = Standardise(tuple((-black * deviation).tolist()), tuple(deviation.tolist()))
    # Noise of every brightness shows a crop or a threshold that spares the examples.
    noise = torch.randint(256, examples.shape, generator=torch.Generator().manual_seed(0)) / 255
    examples = torch.cat((examples, noise))
    expected = fitted(examples) if size is None else Resize(tuple(examples.shape[1:]), size, fitted)(examples)
    found = step(examples)
    if found.shape == expected.shape and ((found - expected).abs() * deviation[:, None, None]).max() <= tolerance:
        return fitted
    return None


def _find_input_shape(options: dict[str, Any], shape: Sequence[int]) -> Sequence[int]:
    """Return the shape of a model's inputs under the options of `preprocessing`: `shape`, unless a transform changes it."""
    normalise = options.get("normalise")
    if not isinstance(normalise, TransformTests) or normalise.shape == (1, *shape):
        return shape
    return resized_shape(normalise.shape, None, flat=len(shape) == 1)


def _augmented(shape: torch.Size, mirror: bool, inputs: Tensor, keys: Tensor, shift: int | None = None) -> Tensor:
    images = inputs.view(*inputs.shape[:2], *shape)
    if shift is None:
        shift = _choose_shift(shape)
    return shifted_and_mirrored(images, keys, shift, mirror).view(inputs.shape)


def _choose_shift(shape: Sequence[int]) -> int:
    return (min(shape[1:]) + 4) // 8
