"""The training loss of one forward pass, with label smoothing and with the loss's weight for gradient accumulation.

Both features intercept calls of torch's functions, so they work for a loss module, a loss function and a loss inside a model.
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

from gossip.oracle.calls import Loss, count_samples, scalar_loss, tensors
from gossip.oracle.criteria import CATEGORICAL, OBSERVED, THRESHOLDS
from gossip.oracle.losses import BLANK
from graphs.numbers import NUMBER

MEANS = torch.mean, Tensor.mean
DIVISIONS = torch.div, torch.true_divide, Tensor.div, Tensor.div_, Tensor.__truediv__, Tensor.__itruediv__
CLAMPS = torch.clamp, torch.clamp_min, Tensor.clamp, Tensor.clamp_min, Tensor.clip
NAN_MEANS = torch.nanmean, Tensor.nanmean
RECIPROCALS = torch.reciprocal, Tensor.reciprocal, Tensor.__rdiv__, Tensor.__rtruediv__
# These operations keep a denominator even if their result is not a scalar, as in (losses * (mask / count)).sum().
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
    """A loss together with the denominator that was observed while computing it.

    Attributes:
        denominator: what the loss divides by, up to a constant factor; None if the loss is not known to be a mean.
        is_plain: whether the loss is the unchanged result of one of torch's loss functions with reduction="mean".
    """

    value: Tensor
    denominator: Tensor | float | None
    is_plain: bool

    def weight(self, samples: int) -> Tensor:
        """Return the denominator, or `samples` if there is none, as a tensor with the dtype and device of the loss."""
        count = samples if self.denominator is None else self.denominator
        return count.detach().to(self.value) if isinstance(count, Tensor) else self.value.new_tensor(count)


@dataclass(frozen=True)
class Objective:
    """A loss function with its training options. Calling it runs a forward pass and returns the loss.

    Args:
        smoothing: the label smoothing ε, see `Smoothing`.
        weighed: return the pair (loss, denominator) instead of only the loss, see `Denominators`.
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
        """Run a forward pass, and return the loss with its denominator."""
        with Smoothing(self.smoothing) if self.smoothing else nullcontext(), Denominators() as seen:
            value = scalar_loss(self.loss, forward(inputs), targets)
        return Traced(value, seen.of(value), seen.is_plain(value))


def checked_smoothing(smoothing: float) -> float:
    """Return `smoothing`, and raise `ValueError` unless it is a number between 0 and 1."""
    if not isinstance(smoothing, NUMBER) or not 0 <= smoothing <= 1:
        raise ValueError(f"label_smoothing must be a number between 0 and 1, got {smoothing!r}")
    return smoothing


class Smoothing(TorchFunctionMode):
    """A context that applies label smoothing to every cross-entropy (Szegedy et al. 2016, arXiv 1512.00567).

    With C classes, the targets y become (1 − ε) y + ε / C.

    Attributes:
        used: whether a cross-entropy was computed inside the context.

    >>> with Smoothing(0.2):
    ...     functional.cross_entropy(torch.tensor([[0.0, -100.0]]), torch.tensor([0]))
    tensor(10.)
    """

    def __init__(self, smoothing: float) -> None:
        super().__init__()
        self.smoothing = smoothing
        self.used = False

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
                f"label_smoothing={self.smoothing:g} has no effect, because the loss calls none of torch's cross-entropies. "
                "Only classes can be smoothed, so remove the option."
            )


class _Denominator(NamedTuple):
    rank: int  # in a sum of means, the highest rank wins: 2 for a loss function, 1 for a quotient, 0 for any other mean
    count: Tensor | float


class Denominators(TorchFunctionMode):
    """A context that tracks the denominator of each mean, such as the number of targets, their class weights or a mask's sum.

    A scalar that is computed from a mean, such as its sum with a penalty, inherits the denominator.

    >>> losses, mask = torch.ones(4), torch.tensor([1.0, 1.0, 1.0, 0.0])
    >>> with Denominators() as seen:
    ...     loss = 0.5 * ((losses * mask).sum() / mask.sum()) + 1
    >>> seen.of(loss), seen.of(losses.sum())
    (tensor(3.), None)
    """

    def __init__(self) -> None:
        super().__init__()
        # The keys are weak references, so that the tracking keeps no activation alive.
        self._noted = WeakIdKeyDictionary()
        self._unclamped = WeakIdKeyDictionary()
        self._plain = WeakIdKeyDictionary()

    def of(self, value: Tensor) -> Tensor | float | None:
        """Return the denominator of `value` up to a constant factor, or None if `value` is not known to be a mean."""
        found = self._noted.get(value)
        return None if found is None else found.count

    def is_plain(self, value: Tensor) -> bool:
        """Return whether `value` is the unchanged result of one of torch's loss functions with reduction="mean"."""
        return self._plain.get(value, False)

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        options = kwargs or {}
        value = func(*args, **options)
        if not isinstance(value, Tensor) or not args:
            return value
        found = None
        if not value.ndim or func is torch.stack:
            # Identity alone is not enough, because `loss += …` also returns the same tensor.
            is_noop_cast = value is args[0] and func in (Tensor.to, Tensor.float)
            if not is_noop_cast:
                self._plain[value] = func in OBSERVED and options.get("reduction") == "mean"
            if func in CLAMPS:  # mask.sum().clamp(min=1) must not give weight to a micro-batch without targets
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
            return (
                _Denominator(2, _mean_denominator(func, args[1], options))
                if options.get("reduction") == "mean"
                else None
            )
        if func in DIVISIONS and len(args) > 1:
            mean = self._inherit(args[0])
            divisor = self._unclamp(args[1])
            return _Denominator(1, divisor) if mean is None else mean._replace(count=mean.count * divisor)
        known = self._inherit(args)
        if func in MEANS:
            if known is None:
                return _Denominator(0, args[0].numel())
            return known._replace(count=known.count * args[0].numel())
        if func in NAN_MEANS:
            return _Denominator(0, (~args[0].isnan()).sum())
        if func in RECIPROCALS and known is None:
            return _Denominator(1, self._unclamp(args[0]))
        return known

    def _inherit(self, args: Any) -> _Denominator | None:
        """Return the highest-ranking denominator among the tensors in `args`, or None if none has one."""
        known = [self._noted[t] for t in tensors(args) if t in self._noted]
        return max(known, key=lambda found: found.rank) if known else None

    def _unclamp(self, divisor: Any) -> Any:
        return abs(self._unclamped.get(divisor, divisor) if isinstance(divisor, Tensor) else divisor)


def _mean_denominator(function: Callable[..., Tensor], targets: Tensor, options: dict[str, Any]) -> Tensor | int:
    """Return the denominator of a torch loss function's mean, using only operations that vmap supports."""
    weight = options.get("weight")
    if function not in CATEGORICAL or targets.is_floating_point():
        is_weighted = weight is not None and function in (functional.mse_loss, functional.l1_loss)
        return weight.sum() if is_weighted else targets.numel()
    counted = targets != options.get("ignore_index", BLANK)
    return counted.sum() if weight is None else (weight[targets * counted] * counted).sum()
