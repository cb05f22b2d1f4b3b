"""Observes which of torch's loss functions a loss calls, and with what.

Their arguments say where the classes are, which targets are ignored, and what a mean divides by. That holds for a loss module, a
function around one, and the loss inside a model alike.
"""

import math
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from gossip.oracle.calls import Loss, scalar_loss, take
from gossip.oracle.dense import BLANK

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
        """Whether the targets are class numbers."""
        return self.function in CATEGORICAL and not self.targets.is_floating_point()

    @property
    def ignored(self) -> int:
        """The class number that does not count."""
        return self.options.get("ignore_index", BLANK)

    @property
    def denominator(self) -> float:
        """What the mean divides by: the number of targets that count, or the sum of their class weights."""
        if not self.of_classes:
            return self.targets.numel()
        counted, weight = self.targets != self.ignored, self.options.get("weight")
        return float(counted.sum() if weight is None else weight[self.targets[counted]].sum())


class Observer(TorchFunctionMode):
    """Inside, `calls` collects the calls of torch's loss functions in this thread.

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
        """The call whose mean over samples this very value is, if there is one."""
        unchanged = (call for call in self.calls if call.value is value and not value._version)
        return next((call for call in unchanged if call.options.get("reduction", "mean") == "mean"), None)


def refuse_unless_mean(loss: Loss, forward: Callable[[], Any], targets: Any) -> None:
    """Refuse a loss that would change its meaning if each example of a batch were taken alone.

    `forward` returns the outputs of the batch. A mean over tokens passes: it becomes the mean over sequences, as usual in DP-SGD.
    """
    with Observer() as seen:
        outputs = forward()
        value = scalar_loss(loss, outputs, targets)
    means = [call for call in seen.calls if call.of_classes and call.options["reduction"] == "mean"]
    differs = any(len(weight.unique()) > 1 for call in means if (weight := call.options["weight"]) is not None)
    if not differs and not means and isinstance(outputs, Tensor) and outputs.ndim and value.isfinite():
        alone = torch.stack([loss(*take((outputs, targets), slice(i, i + 1))) for i in range(len(outputs))])
        differs = not math.isclose(alone.nanmean(), value, rel_tol=1e-3, abs_tol=1e-6)
    if differs:
        raise ValueError(
            "The loss of a batch is not the mean of the losses of its examples. Clipping takes each example alone, which would "
            "change it. For class weights use cross_entropy(outputs, targets, weight, reduction='none').mean()."
        )
