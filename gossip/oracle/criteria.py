"""Records which of torch's loss functions a user's loss calls, and with which arguments.

The arguments show the class axis, the ignored targets and the denominator of a mean. This works for a loss module, for a
function that wraps one, and for a loss that is computed inside a model.
"""

import math
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from gossip.oracle.calls import Loss, scalar_loss, take
from gossip.oracle.losses import BLANK

CATEGORICAL = functional.cross_entropy, functional.nll_loss
THRESHOLDS = {functional.binary_cross_entropy_with_logits: 0.0, functional.binary_cross_entropy: 0.5}
DISTANCES = functional.mse_loss, functional.l1_loss, functional.smooth_l1_loss, functional.huber_loss
OBSERVED = {*CATEGORICAL, *THRESHOLDS, *DISTANCES}


class Call(NamedTuple):
    """One call of a loss function of torch."""

    function: Callable[..., Tensor]
    scores: Tensor
    targets: Tensor
    options: dict[str, Any]
    value: Tensor

    @property
    def of_classes(self) -> bool:
        """Whether the targets are class indices."""
        return self.function in CATEGORICAL and not self.targets.is_floating_point()

    @property
    def ignored(self) -> int:
        """The call's `ignore_index`."""
        return self.options.get("ignore_index", BLANK)

    @property
    def denominator(self) -> float:
        """The denominator of the mean: the number of targets that are not ignored, or the sum of their class weights."""
        return float(self._denominator) if self.of_classes else self.targets.numel()

    @property
    def _denominator(self) -> Tensor | int:
        """The denominator, without waiting for the device."""
        if not self.of_classes:
            return self.targets.numel()
        counted = self.targets != self.ignored
        weight = self.options.get("weight")
        return counted.sum() if weight is None else (weight[self.targets.long() * counted] * counted).sum()


class Observer(TorchFunctionMode):
    """A context that records this thread's calls of torch's loss functions in `calls`.

    >>> with Observer() as seen:
    ...     loss = torch.nn.CrossEntropyLoss(torch.tensor([1.0, 9.0]))(torch.zeros(3, 2), torch.tensor([0, 1, -100]))
    >>> seen.mean(loss).denominator, seen.mean(loss.sqrt())
    (10.0, None)
    """

    def __init__(self) -> None:
        super().__init__()
        self.calls: list[Call] = []

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        value = func(*args, **(kwargs or {}))
        if func in OBSERVED:
            self.calls.append(Call(func, args[0], args[1], kwargs or {}, value))
        return value

    def mean(self, value: Any) -> Call | None:
        """Return the recorded call with reduction="mean" whose unmodified result is `value`, or None."""
        unchanged = (call for call in self.calls if call.value is value and not value._version)
        return next((call for call in unchanged if call.options.get("reduction", "mean") == "mean"), None)


def refuse_unless_mean(loss: Loss, forward: Callable[[], Any], targets: Any) -> None:
    """Raise `ValueError` if the loss of a batch differs from the mean of its per-example losses.

    `forward` returns the outputs of the batch. A mean over tokens is accepted: it becomes the mean over sequences, as in DP-SGD.
    """
    with Observer() as seen:
        outputs = forward()
        value = scalar_loss(loss, outputs, targets)
    means = [call for call in seen.calls if call.of_classes and call.options["reduction"] == "mean"]
    differs = any(len(weight.unique()) > 1 for call in means if (weight := call.options["weight"]) is not None)
    if not differs and not means and isinstance(outputs, Tensor) and outputs.ndim and value.isfinite():
        per_example = torch.stack([loss(*take((outputs, targets), slice(i, i + 1))) for i in range(len(outputs))])
        differs = not math.isclose(per_example.nanmean(), value, rel_tol=1e-3, abs_tol=1e-6)
    if differs:
        raise ValueError(
            "The loss of a batch is not the mean of the losses of its examples, so per-example clipping would change the "
            "objective. For class weights, use cross_entropy(outputs, targets, weight, reduction='none').mean()."
        )
