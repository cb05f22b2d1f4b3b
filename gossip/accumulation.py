"""Gradient accumulation and label smoothing for any task. The given task is never changed."""

import copy
import dataclasses
from typing import Any, TypeVar

from torch import Tensor

from gossip.algorithm import Algorithm
from gossip.oracle.objective import Smoothing, checked_smoothing
from gossip.privacy import clipped_batch
from graphs.numbers import whole

A = TypeVar("A", bound=Algorithm)


def with_accumulation(task: Any, accumulate: int) -> Any:
    """The task whose step takes K = `accumulate` batches, one after the other.

    A task with a method of this name does it itself, and then has the gradients of K times its batch size. Of any other, step t
    has the mean of the gradients of the steps K t, …, K t + K − 1.

    >>> import torch
    >>> task = with_accumulation(lambda x, workers, step: x + step, 4)
    >>> task.gradient(torch.zeros(1, 1), torch.arange(1), 1), batches_per_step(task)
    (tensor([[5.5000]]), 4)
    """
    if whole("accumulate", accumulate, 1) == 1:
        return task
    return task.with_accumulation(accumulate) if hasattr(task, "with_accumulation") else Accumulated(task, accumulate)


def batches_per_step(task: Any) -> int:
    """How many times as many samples a step has by accumulation. A full batch is only divided, so for it this is 1."""
    return getattr(task, "batches_per_step", 1)


def scale_private_batch(algorithm: A, task: Any) -> A:
    """The algorithm whose noise is for all clipped examples of a step, if its `batch` counts those of one part."""
    batch, parts = clipped_batch(algorithm), batches_per_step(task)
    # only a task that draws the whole batch itself can see that no example is in it twice
    if batch == 1 or parts == 1 or isinstance(task, Accumulated) or batch * parts != task.batch_size:
        return algorithm
    return dataclasses.replace(algorithm, batch=batch * parts)  # type: ignore[bad-specialization]


def with_label_smoothing(task: Any, smoothing: float) -> Any:
    """The task whose gradients are those of smoothed labels, see `gossip.oracle.objective.Smoothing`. Tests stay as they are."""
    if not checked_smoothing(smoothing):
        return task
    if hasattr(task, "with_label_smoothing"):
        return task.with_label_smoothing(smoothing)
    if not hasattr(task, "oracle"):
        return Smoothed(task, smoothing)
    task = copy.copy(task)
    task.oracle = copy.copy(task.oracle)
    task.oracle.smooth_labels(smoothing)
    return task


class _Around:
    """A task with the members of another, but gradients of its own."""

    def __init__(self, task: Any) -> None:
        self.task = task

    def __getattr__(self, name: str) -> Any:
        if name == "task" or name.startswith("__"):  # as while it is copied
            raise AttributeError(name)
        return getattr(self.task, name)

    def _inner(self, x: Tensor, workers: Tensor, step: int | Tensor) -> Any:
        return getattr(self.task, "gradient", self.task)(x, workers, step)


class Accumulated(_Around):
    """Step t has the mean of another task's gradients and losses at the steps K t, …, K t + K − 1."""

    def __init__(self, task: Any, accumulate: int) -> None:
        super().__init__(task)
        self.batches_per_step = accumulate
        self.batches = None  # the other task's are those of other steps
        if getattr(task, "batch_size", None) is not None:
            self.batch_size = task.batch_size * accumulate
        if hasattr(task, "with_clipped_examples"):
            self.with_clipped_examples = self._with_clipped_examples

    def with_accumulation(self, accumulate: int) -> "Accumulated":
        """The same with another number of batches."""
        return Accumulated(self.task, accumulate)

    def with_label_smoothing(self, smoothing: float) -> "Accumulated":
        """The same with smoothed labels."""
        return Accumulated(with_label_smoothing(self.task, smoothing), self.batches_per_step)

    def _with_clipped_examples(self, clip: float, batch: int) -> "Accumulated":
        return Accumulated(self.task.with_clipped_examples(clip, batch), self.batches_per_step)

    def gradient(self, x: Tensor, workers: Tensor, step: int | Tensor) -> Any:
        """Gradients (m, d), with the losses (m,) if the other task gives them."""
        count, means = self.batches_per_step, []
        for k in range(count):
            result = self._inner(x, workers, count * step + k)
            parts = result if isinstance(result, tuple) else (result,)
            means = [
                mean + part / count for mean, part in zip(means or (0, 0), parts)
            ]  # new tensors, as parts are borrowed
        return tuple(means) if len(means) > 1 else means[0]


class Smoothed(_Around):
    """Another task, whose cross-entropies have smoothed labels while it computes gradients."""

    def __init__(self, task: Any, smoothing: float) -> None:
        super().__init__(task)
        self.smoothing = smoothing

    def gradient(self, x: Tensor, workers: Tensor, step: int | Tensor) -> Any:
        """That of the other task; ValueError if it computes no cross-entropy."""
        with Smoothing(self.smoothing) as seen:
            result = self._inner(x, workers, step)
        if len(x):
            seen.refuse_unused()
        return result
