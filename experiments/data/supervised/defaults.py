"""Infers a task's loss and metrics from a trial forward pass, and checks that model, loss and data fit together."""

import math
import warnings
from collections.abc import Mapping
from contextlib import nullcontext
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from experiments.data.supervised import losses
from experiments.data.supervised.intake import variance_of
from experiments.data.supervised.sources import Source
from gossip.oracle._modes import CopyOnUse
from gossip.oracle.calls import (
    Batch,
    applied,
    arguments,
    class_axes,
    cloned,
    default_loss,
    field,
    logits,
    mapped,
    sequence_cross_entropy,
)
from gossip.oracle.criteria import DISTANCES, Observer
from gossip.oracle.dense import squared_error
from gossip.oracle.replica import copied


class Trial:
    """A trial forward pass on one batch, in evaluation mode. It reports mismatches earlier and more clearly than torch.

    Args:
        kind: a prefix for "sample" and "targets" in errors, "test " for a test batch.
    """

    def __init__(self, model: nn.Module, batch: Batch, kind: str = "") -> None:
        inputs, self.targets = cloned(batch)
        self.model = model
        self.kind = kind
        args, kwargs = arguments(inputs)
        replica = copied(model)
        with CopyOnUse(replica):
            replica.eval()
        try:
            with torch.no_grad(), torch.random.fork_rng([]), Observer() as self._inside:
                self.outputs = replica(*args, **kwargs)
        except (RuntimeError, ValueError, IndexError, TypeError) as error:
            shape = mapped(lambda t: tuple(t.shape[1:]), inputs)
            raise ValueError(
                f"the model cannot take a {kind}sample of the shape {shape} ({_first_line(error)}). "
                "Reshape the samples, or use another model."
            ) from error
        self.scores = logits(self.outputs)

    def loss(self) -> losses.Loss:
        """Choose the default loss: the one the model returns, else squared error for float targets, else cross-entropy."""
        if field(self.outputs, "loss") is not None or not isinstance(self.targets, Tensor):
            return default_loss
        if isinstance(self.scores, Tensor) and not self.scores.ndim:
            return default_loss
        if self.targets.is_floating_point():
            return squared_error
        remedy = "a loss: cross_entropy for axis 1, or gossip.sequence_cross_entropy for the last"
        return sequence_cross_entropy if self._class_axis(remedy) == -1 else functional.cross_entropy

    def _class_axis(self, remedy: str) -> int | None:
        """Infer the class axis of the outputs from their shape and that of the targets. Return None if no axis fits.

        If two axes fit, choose 1 for images and convolutions, and the last axis for an output object with `logits`.
        Otherwise raise a ValueError that suggests `remedy`.
        """
        axes = class_axes(self.scores, self.targets) if isinstance(self.scores, Tensor) else []
        if len(axes) < 2:
            return axes[0] if axes else None
        *_, last = (m for m in self.model.modules() if any(True for _ in m.parameters(recurse=False)))
        if isinstance(last, nn.modules.conv._ConvNd) or (self.scores.ndim > 3 and not isinstance(last, nn.Linear)):
            return 1
        if self.scores is not self.outputs and self.scores.ndim == 3:
            return -1
        raise ValueError(
            f"cannot tell whether the model's outputs {tuple(self.scores.shape)} have their classes on axis 1 or on the last "
            f"one, because both fit the targets {tuple(self.targets.shape)}. Pass {remedy}."
        )

    def metrics(self, loss: losses.Loss, test: Source) -> dict[str, losses.Metric]:
        """Choose the default metrics: `accuracy` for classification, `rmse` and `r2` for regression, otherwise none."""
        observer = self._inside if loss is default_loss else Observer()
        self.refuse_unless_taken("loss", loss, observer)
        functions = {call.function for call in observer.calls}
        accuracy: dict[str, losses.Metric] = {"accuracy": (losses.accuracy, losses.same)}
        classifies = bool(functions.difference(DISTANCES))
        if not (isinstance(self.scores, Tensor) and isinstance(self.targets, Tensor)):
            return accuracy if classifies else {}
        same_size = self.scores.numel() == self.targets.numel()
        if classifies:
            if functions == {functional.binary_cross_entropy} and same_size and self.targets.is_floating_point():
                return accuracy | losses.of_values(variance_of(test))  # outputs and targets are probabilities
            return accuracy
        if same_size and (self.targets.is_floating_point() or functions or self.targets.max() > 1):
            return losses.of_values(variance_of(test))
        if self.targets.is_floating_point():
            return {}
        if same_size or self._class_axis("metrics, or a loss that calls torch's cross_entropy"):
            return accuracy
        return {}

    def refuse_too_few_outputs(self, loss: losses.Loss, classes: int) -> None:
        """Raise ValueError if the loss is the default cross-entropy and the model has fewer outputs than `classes`."""
        if loss is functional.cross_entropy:
            axis = 1
        elif loss is sequence_cross_entropy:
            axis = -1
        else:
            return
        if isinstance(self.scores, Tensor) and self.scores.ndim > 1 and self.scores.shape[axis] < classes:
            raise ValueError(
                f"the model has {self.scores.shape[axis]} outputs, but the targets are classes up to {classes - 1}. "
                f"Cross-entropy needs one output per class. Use a last layer with {classes} outputs, or a custom loss."
            )

    def refuse_unless_taken(self, name: str, mean: losses.Loss, seen: Observer | None = None) -> None:
        """Raise ValueError if the loss or metric `mean` fails on this batch or does not return a scalar."""
        if isinstance(self.targets, Tensor) and not self.targets.is_floating_point():
            self.refuse_too_few_outputs(mean, int(self.targets.max()) + 1)
        try:
            with warnings.catch_warnings(action="ignore"), seen or nullcontext():
                if mean is default_loss:
                    value = mean(self.outputs, self.targets)
                else:
                    value = applied(mean, self.outputs, self.targets)
            if value.ndim:
                raise ValueError(f"it must return a scalar, got the shape {tuple(value.shape)}")
        except Exception as error:
            if isinstance(self.scores, Tensor):
                outputs = f"of the shape {tuple(self.scores.shape)}"
                remedy = f"Convert the targets (class labels must be integers: y.long()), or pass a custom {name}."
                if isinstance(self.targets, Tensor) and self.targets.shape[1:] == (1,):
                    remedy += " Class labels need the shape (b,): y.flatten()."
            else:
                outputs = f"({type(self.outputs).__name__})"
                remedy = "The model must return one tensor, such as its logits."
            targets = mapped(lambda t: f"of the shape {tuple(t.shape)} and type {t.dtype}", self.targets)
            raise ValueError(
                f"the {name} cannot take outputs {outputs} and {self.kind}targets {targets} ({_first_line(error)}). {remedy}"
            ) from error

    def refuse_misfit(self, loss: losses.Loss, metrics: Mapping[str, Any]) -> None:
        """Raise ValueError if the loss or a metric fails on this batch, or broadcasts outputs against targets."""
        is_tensor = isinstance(self.scores, Tensor)
        if not is_tensor and not all(isinstance(metric, tuple) for metric in metrics.values()):
            raise ValueError(
                f"custom metrics need a model that returns one tensor, but the model returns {type(self.outputs).__name__}"
            )
        for name, metric in {"loss": (loss,), **metrics}.items():
            function = metric[0] if isinstance(metric, tuple) else metric
            if isinstance(metric, tuple) and function is not losses.accuracy:
                self.refuse_unless_taken(name, function)
            if is_tensor and self.scores.shape[1:] == (1,) and getattr(self.targets, "ndim", 0) == 1:
                _check_no_broadcasting(name, function, self.targets.dtype)


def _first_line(error: Exception) -> str:
    return str(error).partition("\n")[0]


def _check_no_broadcasting(name: str, function: losses.Loss, dtype: torch.dtype) -> None:
    """Raise ValueError if `function` broadcasts outputs (b, 1) and targets (b,) to the shape (b, b)."""
    outputs = torch.tensor([0.25, 0.5, 0.75])
    targets = torch.tensor([0, 0, 1]).to(dtype)
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            values_match = math.isclose(function(outputs[:, None], targets), function(outputs, targets), rel_tol=1e-5)
    except Exception:  # the function does not accept these probe values
        return
    if not values_match:
        raise ValueError(
            f"{name} compares each output with every target, because outputs of shape (b, 1) broadcast against targets of "
            "shape (b,). Reshape the targets to (N, 1), or use outputs[:, 0] in the function."
        )
