"""The training loss of one forward pass: with smoothed labels, and with the weight that it has as a part of a larger batch.

Both watch the calls of torch's functions, so they hold for a loss module, a function and the loss inside a model alike.
"""

from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn import functional
from torch.overrides import TorchFunctionMode
from torch.utils.weak import WeakIdKeyDictionary

from gossip.oracle.calls import Loss, scalar_loss, tensors
from gossip.oracle.criteria import CATEGORICAL, OBSERVED, THRESHOLDS
from gossip.oracle.dense import BLANK
from gossip.oracle.parts import count_samples
from graphs.numbers import NUMBER

MEANS = torch.mean, Tensor.mean
DIVISIONS = torch.div, torch.true_divide, Tensor.div, Tensor.div_, Tensor.__truediv__, Tensor.__itruediv__
CLAMPS = torch.clamp, torch.clamp_min, Tensor.clamp, Tensor.clamp_min, Tensor.clip
NAN_MEANS = torch.nanmean, Tensor.nanmean
RECIPROCALS = torch.reciprocal, Tensor.reciprocal, Tensor.__rdiv__, Tensor.__rtruediv__
# They pass a denominator on also between tensors that are no single number, as in (losses * (mask / count)).sum().
LINEAR = {
    "mul",
    "neg",
    "float",
    "double",
    "to",
    "type_as",
    "view",
    "view_as",
    "reshape",
    "flatten",
    "unsqueeze",
    "detach",
}


class Traced(NamedTuple):
    """A loss, and what it was seen to divide by.

    Attributes:
        denominator: up to a constant factor; None if the loss is not known to be a mean.
        is_plain: the loss is the unchanged result of one of torch's loss functions, with reduction="mean".
    """

    value: Tensor
    denominator: Tensor | float | None
    is_plain: bool

    def weight(self, samples: int) -> Tensor:
        """The denominator in the dtype of the loss; without one, the number of samples."""
        count = samples if self.denominator is None else self.denominator
        return count.detach().to(self.value) if isinstance(count, Tensor) else self.value.new_tensor(count)


@dataclass(frozen=True)
class Objective:
    """A loss as it is used in training.

    Args:
        smoothing: ε of `Smoothing`.
        weighed: the result is (loss, its denominator) instead of the loss, see `Denominators`.
    """

    loss: Loss
    smoothing: float = 0.0
    weighed: bool = False

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of the result."""
        return (2,) if self.weighed else ()

    def __call__(self, forward: Callable[[Any], Any], inputs: Any, targets: Any) -> Tensor:
        if not (self.smoothing or self.weighed):
            return scalar_loss(self.loss, forward(inputs), targets)
        if not self.weighed:
            with Smoothing(self.smoothing):
                return scalar_loss(self.loss, forward(inputs), targets)
        traced = self.trace(forward, inputs, targets)
        return torch.stack((traced.value, traced.weight(count_samples(inputs, targets))))

    def trace(self, forward: Callable[[Any], Any], inputs: Any, targets: Any) -> Traced:
        """The loss with its denominator."""
        with Smoothing(self.smoothing) if self.smoothing else nullcontext(), Denominators() as seen:
            value = scalar_loss(self.loss, forward(inputs), targets)
        return Traced(value, seen.of(value), seen.is_plain(value))


def checked_smoothing(smoothing: float) -> float:
    """The number itself; ValueError unless it is a share."""
    if not isinstance(smoothing, NUMBER) or not 0 <= smoothing <= 1:
        raise ValueError(
            f"label_smoothing={smoothing!r} is not between 0 and 1. It is the share of a target that goes evenly to all classes. "
            "Give 0.1, say."
        )
    return smoothing


class Smoothing(TorchFunctionMode):
    """Inside, every cross-entropy over C classes has the targets (1 − ε) y + ε / C (Szegedy et al. 2016, arXiv 1512.00567).

    Attributes:
        used: whether there was one.

    >>> with Smoothing(0.2):
    ...     functional.cross_entropy(torch.tensor([[0.0, -100.0]]), torch.tensor([0]))
    tensor(10.)
    """

    def __init__(self, smoothing: float) -> None:
        super().__init__()
        self.smoothing, self.used = smoothing, False

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if func in CATEGORICAL:  # log_softmax leaves the log-probabilities of nll_loss as they are
            self.used = True
            return functional.cross_entropy(*args, **kwargs | {"label_smoothing": self.smoothing})
        if func in THRESHOLDS:
            self.used = True
            args = args[0], args[1] * (1 - self.smoothing) + self.smoothing / 2, *args[2:]
        return func(*args, **kwargs)

    def refuse_unused(self) -> None:
        """Raise `ValueError` if no cross-entropy was computed inside."""
        if not self.used:
            raise ValueError(
                f"label_smoothing={self.smoothing:g}, and the loss calls none of torch's cross-entropies. Only classes can be "
                "smoothed. Leave it out."
            )


class _Denominator(NamedTuple):
    rank: int  # in a sum of several means, that of the highest rank counts: a loss function's, a quotient's, any mean's
    count: Tensor | float


class Denominators(TorchFunctionMode):
    """Inside, notes what each mean divides by: the targets that are not ignored, their class weights, or the sum of a mask.

    A number that is computed from a mean, such as its sum with a penalty, has the same denominator.

    >>> losses, mask = torch.ones(4), torch.tensor([1.0, 1.0, 1.0, 0.0])
    >>> with Denominators() as seen:
    ...     loss = 0.5 * ((losses * mask).sum() / mask.sum()) + 1
    >>> seen.of(loss), seen.of(losses.sum())
    (tensor(3.), None)
    """

    def __init__(self) -> None:
        super().__init__()
        # Tensors are weak keys, so that no activation lives longer than it would.
        self._noted, self._unclamped, self._plain = WeakIdKeyDictionary(), WeakIdKeyDictionary(), WeakIdKeyDictionary()

    def of(self, value: Tensor) -> Tensor | float | None:
        """The denominator of a mean, up to a constant factor; None if it is not known to be one."""
        found = self._noted.get(value)
        return None if found is None else found.count

    def is_plain(self, value: Tensor) -> bool:
        """Whether this is the unchanged mean of one of torch's loss functions."""
        return self._plain.get(value, False)

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        options = kwargs or {}
        value = func(*args, **options)
        if not isinstance(value, Tensor) or not args:
            return value
        found = None
        if not value.ndim or func is torch.stack:
            if value is not args[0] or func not in (
                Tensor.to,
                Tensor.float,
            ):  # `loss += …` returns the same tensor, too
                self._plain[value] = func in OBSERVED and options.get("reduction") == "mean"
            if func in CLAMPS:  # mask.sum().clamp(min=1) must not give a part without targets a weight
                self._unclamped[value] = args[0]
            found = self._denominator(func, args, options)
        elif func in DIVISIONS and len(args) > 1 and isinstance(args[1], Tensor) and not args[1].ndim:
            found = _Denominator(1, self._unclamp(args[1]))
        elif self._noted and getattr(func, "__name__", "").strip("_") in LINEAR:
            found = self._inherit(args)
        if found is not None:
            self._noted[value] = found
        return value

    def _denominator(self, func: Any, args: Any, options: dict[str, Any]) -> _Denominator | None:
        if func in OBSERVED:
            return _Denominator(2, _count(func, args[1], options)) if options.get("reduction") == "mean" else None
        if func in DIVISIONS and len(args) > 1:
            mean, divisor = self._inherit(args[0]), self._unclamp(args[1])
            return _Denominator(1, divisor) if mean is None else mean._replace(count=mean.count * divisor)
        known = self._inherit(args)
        if func in MEANS:
            return (
                _Denominator(0, args[0].numel())
                if known is None
                else known._replace(count=known.count * args[0].numel())
            )
        if func in NAN_MEANS:
            return _Denominator(0, (~args[0].isnan()).sum())
        return _Denominator(1, self._unclamp(args[0])) if func in RECIPROCALS and known is None else known

    def _inherit(self, args: Any) -> _Denominator | None:
        """The denominator of the highest rank among the tensors in these arguments."""
        known = [self._noted[t] for t in tensors(args) if t in self._noted]
        return max(known, key=lambda found: found.rank) if known else None

    def _unclamp(self, divisor: Any) -> Any:
        return abs(self._unclamped.get(divisor, divisor) if isinstance(divisor, Tensor) else divisor)


def _count(function: Callable[..., Tensor], targets: Tensor, options: dict[str, Any]) -> Tensor | int:
    """What the mean of a loss function divides by, in operations that vmap can do."""
    weight = options.get("weight")
    if function not in CATEGORICAL or targets.is_floating_point():
        weighs = weight is not None and function in (functional.mse_loss, functional.l1_loss)
        return weight.sum() if weighs else targets.numel()
    counted = targets != options.get("ignore_index", BLANK)
    return counted.sum() if weight is None else (weight[targets * counted] * counted).sum()
