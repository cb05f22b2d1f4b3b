"""Models, as functions that return an `nn.Module`; `seeded` gives them the same initial parameters in every process."""

import random
from collections.abc import Callable, Sequence
from functools import partial
from threading import RLock

import numpy as np
import torch
from torch import nn

from experiments.data.models.evonorm import EvoNorm
from experiments.data.start_method import forking_by_default
from gossip.devices import device_in_use, fork_rng
from gossip.rng import seed_torch
from graphs.pyg import explain_failed_import


def seeded[Made](seed: int, make: Callable[..., Made], *args, **kwargs) -> Made:
    """Call `make(*args, **kwargs)` with the generators of torch, NumPy and Python seeded, and then restore their states.

    These include the generator of the current GPU, if the process uses one. The default dtype is float32 during the call,
    because another dtype would draw different random numbers.

    >>> a, b = seeded(3, mlp, 64, 10), seeded(3, mlp, 64, 10)
    >>> all(torch.equal(p, q) for p, q in zip(a.parameters(), b.parameters()))
    True
    """
    device = device_in_use()
    with _LOCK, fork_rng(device), forking_by_default():
        numpy_state = np.random.get_state()  # noqa: NPY002
        python_state = random.getstate()
        dtype = torch.get_default_dtype()
        torch.set_default_dtype(torch.float32)
        seed_torch(seed, device)
        np.random.seed(seed % 2**32)  # noqa: NPY002
        random.seed(seed)
        try:
            return make(*args, **kwargs)
        except (AttributeError, TypeError) as error:  # a user's file and its factories all run in this function
            if explanation := explain_failed_import(error):
                raise ValueError(explanation) from None
            raise
        finally:
            np.random.set_state(numpy_state)  # noqa: NPY002
            random.setstate(python_state)
            torch.set_default_dtype(dtype)


_LOCK = RLock()  # all threads draw from the same generators


def logreg(inputs: int, classes: int) -> nn.Module:
    """Build a multinomial logistic regression model with (inputs + 1) · classes parameters.

    >>> sum(p.numel() for p in logreg(64, 10).parameters())
    650
    """
    return nn.Sequential(nn.Flatten(), nn.Linear(inputs, classes))


def mlp(inputs: int, classes: int, hidden: Sequence[int] = (128,)) -> nn.Module:
    """Build a multilayer perceptron with ReLU activations.

    >>> sum(p.numel() for p in mlp(64, 10).parameters())
    9610
    """
    widths = [inputs, *hidden]
    layers = [layer for a, b in zip(widths, widths[1:]) for layer in (nn.Linear(a, b), nn.ReLU())]
    return nn.Sequential(nn.Flatten(), *layers, nn.Linear(widths[-1], classes))


def cnn(inputs: int, classes: int, channels: Sequence[int] = (16, 32), groups: int = 4, kernel: int = 3) -> nn.Module:
    """Build a small CNN for square images. `inputs` is side² for grey images, or 3 · side² for colour images.

    For each number in `channels` it has a 3×3 convolution, GroupNorm, ReLU and 2×2 max-pooling, then one linear layer. That makes
    20,586 parameters for 28×28 and 10 classes. It uses GroupNorm because BatchNorm loses accuracy if the workers' data
    differ (Hsieh et al. 2020, arXiv 1910.00189). An odd `kernel` replaces the 3.

    Raises:
        ValueError: if `inputs` is not the size of a square image, or `groups` does not divide the channels.

    >>> sum(p.numel() for p in cnn(784, 10).parameters())
    20586
    """
    colours, side, _ = image_shape(inputs)
    if kernel < 1 or kernel % 2 == 0:
        raise ValueError(f"kernel must be a positive odd number, got {kernel}.")
    indivisible = [c for c in channels if groups < 1 or c % groups]
    if indivisible:
        raise ValueError(
            f"groups must be a positive divisor of the {indivisible[0]} channels of GroupNorm, got {groups}."
        )
    layers: list[nn.Module] = [nn.Flatten(), nn.Unflatten(-1, (colours, side, side))]
    for a, b in zip([colours, *channels], channels):
        layers += [nn.Conv2d(a, b, kernel, padding=kernel // 2), nn.GroupNorm(groups, b), nn.ReLU(), nn.MaxPool2d(2)]
        side //= 2
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(channels[-1] * side * side, classes))


def image_shape(inputs: int) -> tuple[int, int, int]:
    """Return the shape (channels, side, side) of a square grey or colour image with `inputs` elements."""
    colours = 1 if round(inputs**0.5) ** 2 == inputs else 3
    side = round((inputs / colours) ** 0.5)
    if colours * side * side != inputs:
        raise ValueError(
            f"This model needs square images with 1 or 3 channels, got samples with {inputs} elements. Use the model mlp or "
            "logreg."
        )
    return colours, side, side


def lenet(inputs: int, classes: int) -> nn.Module:
    """Build LeNet-5 (LeCun et al. 1998) with ReLU and max-pooling.

    It has 5×5 convolutions with 6 and 16 channels, then layers of 120 and 84 units. Smaller images are padded to 32×32 pixels.

    >>> [sum(p.numel() for p in lenet(inputs, 10).parameters()) for inputs in (28 * 28, 3 * 32 * 32)]
    [61706, 62006]
    """
    colours, side, _ = image_shape(inputs)
    padding = max(0, 33 - side) // 2
    last = ((side + 2 * padding - 4) // 2 - 4) // 2
    layers: list[nn.Module] = [nn.Flatten(), nn.Unflatten(-1, (colours, side, side))]
    layers += [nn.Conv2d(colours, 6, 5, padding=padding), nn.ReLU(), nn.MaxPool2d(2)]
    layers += [nn.Conv2d(6, 16, 5), nn.ReLU(), nn.MaxPool2d(2)]
    return nn.Sequential(*layers, *mlp(16 * last * last, classes, (120, 84)).children())


def resnet(
    inputs: int,
    classes: int,
    depth: int = 20,
    width: int = 16,
    groups: int = 4,
    norm: str | None = "group",
    stride: int = 1,
) -> nn.Module:
    """Build the residual network for small images (He et al. 2016, arXiv 1512.03385, section 4.2).

    It has 3 stages of (depth − 2) / 6 blocks with `width`, 2 `width` and 4 `width` channels, shortcuts without parameters,
    global average pooling, and one linear layer.

    Args:
        groups: the number of groups of GroupNorm or EvoNorm. 0 replaces GroupNorm by BatchNorm without running statistics.
        norm: "group"; "batch" for BatchNorm with running statistics, as in the paper; or "evo" for `EvoNorm` in the place of
            every norm, and no ReLU. None leaves out the norms.
        stride: the stride of the first convolution. A stride of 2 needs a quarter of the computation.

    >>> sum(p.numel() for p in resnet(3 * 32 * 32, 10).parameters())
    269722
    """
    if depth < 8 or (depth - 2) % 6:
        raise ValueError(f"depth must be 6k + 2 for an integer k >= 1, such as 20, 32 or 44, got {depth}.")
    return _resnet(inputs, classes, [(depth - 2) // 6] * 3, width, groups, norm, stride, projection=False)


def resnet20(inputs: int, classes: int, norm: str | None = "batch", groups: int = 2) -> nn.Module:
    """Build ResNet-20 as in the experiments of CHOCO-SGD: `resnet` with 1×1 convolutions as shortcuts and He initialisation.

    >>> sum(p.numel() for p in resnet20(3 * 32 * 32, 10).parameters())
    272474
    """
    return _resnet(inputs, classes, [3] * 3, 16, groups, norm).apply(_he_initialise)


def resnet18(inputs: int, classes: int, norm: str | None = "batch", groups: int = 2, stride: int = 1) -> nn.Module:
    """Build ResNet-18 in its usual form for CIFAR: a 3×3 convolution without max-pooling, then 4 stages of 2 blocks.

    >>> sum(p.numel() for p in resnet18(3 * 32 * 32, 10).parameters())
    11173962
    """
    return _resnet(inputs, classes, [2] * 4, 64, groups, norm, stride).apply(_he_initialise)


def _resnet(
    inputs: int,
    outputs: int,
    stages: Sequence[int],
    width: int,
    groups: int,
    norm: str | None,
    stride: int = 1,
    projection: bool = True,
) -> nn.Module:
    """Build a ResNet with `stages[i]` blocks in stage i. The channels double from stage to stage."""
    colours, side, _ = image_shape(inputs)
    if min(width, stride) < 1:
        raise ValueError(f"width and stride must be >= 1, got width = {width}, stride = {stride}.")
    blocks: list[nn.Module] = [nn.Flatten(), nn.Unflatten(-1, (colours, side, side))]
    blocks += [nn.Conv2d(colours, width, 3, stride, padding=1, bias=False), *_norm_and_activation(width, groups, norm)]
    in_channels = width
    for stage, count in enumerate(stages):
        for _ in range(count):
            blocks.append(Residual(in_channels, width << stage, groups, norm, projection))
            in_channels = width << stage
    return nn.Sequential(*blocks, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(in_channels, outputs))


def wrn(
    inputs: int, classes: int, depth: int = 16, widen: int = 8, norm: str | None = "batch", groups: int = 2
) -> nn.Module:
    """Build the wide ResNet WRN-`depth`-`widen` without dropout (Zagoruyko and Komodakis 2016, arXiv 1605.07146).

    It has 3 stages of (depth − 4) / 6 blocks with 16, 32 and 64 times `widen` channels. `norm` and `groups` are as for `resnet`.

    >>> sum(p.numel() for p in wrn(3 * 32 * 32, 10).parameters())
    10961370
    """
    if depth < 10 or (depth - 4) % 6 or widen < 1:
        raise ValueError(
            f"depth must be 6k + 4 for an integer k >= 1, and widen must be >= 1, got depth = {depth}, widen = {widen}."
        )
    colours, side, _ = image_shape(inputs)
    layers: list[nn.Module] = [nn.Flatten(), nn.Unflatten(-1, (colours, side, side))]
    in_channels = 16
    layers.append(nn.Conv2d(colours, in_channels, 3, padding=1, bias=False))
    for stage in range(3):
        for block in range((depth - 4) // 6):
            out_channels = 16 * widen << stage
            stride = 2 if stage > 0 and block == 0 else 1
            layers.append(PreActivated(in_channels, out_channels, stride, groups, norm))
            in_channels = out_channels
    head = nn.Linear(in_channels, classes)
    nn.init.zeros_(head.bias)
    layers += [*_norm_and_activation(in_channels, groups, norm), nn.AdaptiveAvgPool2d(1), nn.Flatten(), head]
    return nn.Sequential(*layers).apply(_he_initialise)


def vgg11(
    inputs: int, classes: int, width: int = 64, norm: str | None = "batch", groups: int = 2, hidden: Sequence[int] = ()
) -> nn.Module:
    """Build VGG-11 (Simonyan and Zisserman 2015, arXiv 1409.1556) in its usual form for CIFAR.

    It has eight 3×3 convolutions of `width` to 8 `width` channels, each with a norm, five max-poolings, and one linear layer.
    `hidden` adds layers of these widths before it. `norm` and `groups` are as for `resnet`.

    >>> sum(p.numel() for p in vgg11(3 * 32 * 32, 10).parameters())
    9231114
    """
    if width < 1:
        raise ValueError(f"width (the channels of the first layer) must be >= 1, got {width}.")
    in_channels, side, _ = image_shape(inputs)
    layers: list[nn.Module] = [nn.Flatten(), nn.Unflatten(-1, (in_channels, side, side))]
    for stage in ((1,), (2,), (4, 4), (8, 8), (8, 8)):
        for out_channels in (factor * width for factor in stage):
            layers += [
                nn.Conv2d(in_channels, out_channels, 3, padding=1),
                *_norm_and_activation(out_channels, groups, norm),
            ]
            in_channels = out_channels
        layers.append(nn.MaxPool2d(2, ceil_mode=True))  # so that images below 32×32 keep at least one pixel
    layers += [nn.AdaptiveAvgPool2d(1), *mlp(in_channels, classes, hidden).children()]
    return nn.Sequential(*layers).apply(_he_initialise)


def _norm_and_activation(channels: int, groups: int, norm: str | None) -> list[nn.Module]:
    """Return a normalisation layer and its activation. EvoNorm includes an activation, so the identity follows it."""
    return [norm_layer(channels, groups, norm), nn.Identity() if norm == "evo" else nn.ReLU()]


def _he_initialise(module: nn.Module) -> None:
    if isinstance(module, nn.Conv2d):
        nn.init.kaiming_normal_(module.weight, mode="fan_out", nonlinearity="relu")


def norm_layer(channels: int, groups: int, norm: str | None) -> nn.Module:
    """Build a normalisation layer for images with `channels` channels. `groups` and `norm` are as for `resnet`."""
    if norm is None:
        return nn.Identity()
    if norm == "batch":
        return nn.BatchNorm2d(channels)
    if norm == "evo":
        return EvoNorm(groups, channels)
    if norm != "group":
        raise ValueError(f"task.model.norm must be batch, group, evo or null, got {norm!r}.")
    if groups < 0 or (groups and channels % groups):
        raise ValueError(f"groups = {groups} does not divide {channels} channels. Use groups=1, or norm=batch.")
    return nn.GroupNorm(groups, channels) if groups else nn.BatchNorm2d(channels, track_running_stats=False)


class Residual(nn.Module):
    """A residual block that computes relu(x + f(x)), where f is two 3×3 convolutions with norms.

    If the block adds channels, it halves the height and width. The shortcut is then zero-padded, or with `projection` passes
    through a 1×1 convolution and a norm.
    """

    activates = True  # the default for blocks that were pickled without this attribute

    def __init__(
        self, before: int, after: int, groups: int, norm: str | None = "group", projection: bool = False
    ) -> None:
        super().__init__()
        self.stride = 2 if after > before else 1
        self.more = after - before  # the number of added channels
        normalise = partial(norm_layer, after, groups, norm)
        self.f = nn.Sequential(
            nn.Conv2d(before, after, 3, self.stride, padding=1, bias=False),
            *_norm_and_activation(after, groups, norm),
            nn.Conv2d(after, after, 3, padding=1, bias=False),
            normalise(),
        )
        projects = projection and self.more
        self.projection = nn.Sequential(nn.Conv2d(before, after, 1, bias=False), normalise()) if projects else None
        self.activates = norm != "evo"

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        shortcut = x[..., :: self.stride, :: self.stride]
        if self.projection is not None:
            shortcut = self.projection(shortcut)
        elif self.more:
            shortcut = nn.functional.pad(shortcut, (0, 0, 0, 0, 0, self.more))
        y = shortcut + self.f(x)
        return torch.relu(y) if self.activates else y


class PreActivated(nn.Module):
    """A pre-activation residual block that computes x + f(a), where a = relu(norm(x)).

    f is two 3×3 convolutions with a norm and ReLU between them. Where the shape changes, a 1×1 convolution of a replaces x.
    """

    def __init__(self, before: int, after: int, stride: int, groups: int, norm: str | None) -> None:
        super().__init__()
        self.activate = nn.Sequential(*_norm_and_activation(before, groups, norm))
        self.f = nn.Sequential(
            nn.Conv2d(before, after, 3, stride, padding=1, bias=False),
            *_norm_and_activation(after, groups, norm),
            nn.Conv2d(after, after, 3, padding=1, bias=False),
        )
        self.projection = nn.Conv2d(before, after, 1, stride, bias=False) if before != after else None

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        a = self.activate(x)
        return self.f(a) + (x if self.projection is None else self.projection(a))


def lstm(classes: int, width: int = 200, layers: int = 2, dropout: float = 0.2, tied: bool = True) -> nn.Module:
    """Build an LSTM language model (Zaremba et al. 2014, arXiv 1409.2329) that maps (b, t) tokens to (b, t, classes) logits.

    The hidden state starts at zero in every sample. With `tied`, the output layer shares its weights with the embedding.

    >>> lstm(50, width=8)(torch.zeros(2, 7, dtype=int)).shape
    torch.Size([2, 7, 50])
    """
    return _LanguageModel(classes, width, layers, dropout, tied)


class _LanguageModel(nn.Module):
    def __init__(self, vocabulary: int, width: int, layers: int, dropout: float, tied: bool) -> None:
        super().__init__()
        self.embedding = nn.Embedding(vocabulary, width)
        self.dropout = nn.Dropout(dropout)
        self.lstm = nn.LSTM(width, width, layers, batch_first=True, dropout=dropout if layers > 1 else 0.0)
        self.head = nn.Linear(width, vocabulary)
        nn.init.uniform_(self.embedding.weight, -0.1, 0.1)
        nn.init.zeros_(self.head.bias)
        if tied:
            self.head.weight = self.embedding.weight

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        hidden, _ = self.lstm(self.dropout(self.embedding(tokens)))
        return self.head(self.dropout(hidden))
