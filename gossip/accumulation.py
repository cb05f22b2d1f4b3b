"""Gradient accumulation and label smoothing for any task. The given task is never changed."""

import copy
import dataclasses
from typing import Any

from torch import Tensor

from gossip.algorithm import Algorithm
from gossip.oracle.objective import Smoothing, checked_smoothing
from gossip.privacy import clipped_batch
from graphs.numbers import whole


def with_accumulation(task: Any, accumulate: int) -> Any:
    """Return a task whose step processes K = `accumulate` batches, one after the other.

    If the task has a method `with_accumulation`, that is used, and gives the gradients of K times its batch size. For any other
    task, step t returns the mean of the original gradients at the steps K t, …, K t + K − 1.

    >>> import torch
    >>> task = with_accumulation(lambda x, workers, step: x + step, 4)
    >>> task.gradient(torch.zeros(1, 1), torch.arange(1), 1), batches_per_step(task)
    (tensor([[5.5000]]), 4)
    """
    if whole("accumulate", accumulate, 1) == 1:
        return task
    if hasattr(task, "with_accumulation"):
        return task.with_accumulation(accumulate)
    return Accumulated(task, accumulate)


def batches_per_step(task: Any) -> int:
    """Return the factor by which accumulation multiplies the samples of a step. It is 1 for a full batch, which is only split."""
    return getattr(task, "batches_per_step", 1)


def scale_private_batch[A: Algorithm](algorithm: A, task: Any) -> A:
    """Return a private algorithm with its `batch` scaled to the whole step, if it was given as the size of one micro-batch."""
    batch = clipped_batch(algorithm)
    micro_batches = batches_per_step(task)
    # `Accumulated` is excluded, because only a task that draws the whole batch at once knows that no example is in it twice.
    if batch == 1 or micro_batches == 1 or isinstance(task, Accumulated) or batch * micro_batches != task.batch_size:
        return algorithm
    return dataclasses.replace(algorithm, batch=batch * micro_batches)  # type: ignore[bad-specialization]


def with_label_smoothing(task: Any, smoothing: float) -> Any:
    """Return a task that trains on smoothed labels (see `gossip.oracle.objective.Smoothing`). Its evaluation is unchanged."""
    if not checked_smoothing(smoothing):
        return task
    if hasattr(task, "with_label_smoothing"):
        return task.with_label_smoothing(smoothing)
    if not hasattr(task, "oracle"):
        return Smoothed(task, smoothing)
    task = copy.copy(task)
    task.oracle = task.oracle.with_settings(label_smoothing=smoothing)
    return task


def _with_full_gradients(task: Any) -> Any:
    """Return a stand-in whose `gradient` uses all samples of each worker, or None if the task has none."""
    if isinstance(task, Accumulated):
        return _with_full_gradients(task.task)
    if isinstance(task, Smoothed):
        full = _with_full_gradients(task.task)
        return None if full is None else Smoothed(full, task.smoothing)
    # Look at the class: a wrapper with another gradient may forward the call to its inner task.
    return task._with_full_gradients() if hasattr(type(task), "_with_full_gradients") else None


def _differentiate_samples(full: Any, x: Tensor, workers: Tensor, samples: Tensor, step: int | Tensor) -> Any:
    """Return the mean gradients (m, d), and losses (m,), of a result of `_with_full_gradients` on chosen `samples` (m, b).

    They index each worker's own samples, and the step decides dropout and augmentation.
    """
    if isinstance(full, Smoothed):
        smoothed = Smoothed(lambda *_: _differentiate_samples(full.task, x, workers, samples, step), full.smoothing)
        return smoothed.gradient(x, workers, step)
    return full._differentiate_samples(x, workers, samples, step)


class _Around:
    """The base of task wrappers that compute their own gradients, and forward all other attributes to the wrapped task."""

    def __init__(self, task: Any) -> None:
        self.task = task

    def __getattr__(self, name: str) -> Any:
        if name == "task" or name.startswith("__"):  # `copy` and `pickle` ask for these before `task` is set
            raise AttributeError(name)
        return getattr(self.task, name)

    def _inner(self, x: Tensor, workers: Tensor, step: int | Tensor) -> Any:
        return getattr(self.task, "gradient", self.task)(x, workers, step)


class Accumulated(_Around):
    """A task whose step t returns the mean of the wrapped task's gradients and losses at the steps K t, …, K t + K − 1."""

    def __init__(self, task: Any, accumulate: int) -> None:
        super().__init__(task)
        self.batches_per_step = accumulate
        self.batches = None  # hides the wrapped task's attribute, which uses other step numbers
        if getattr(task, "batch_size", None) is not None:
            self.batch_size = task.batch_size * accumulate
        if hasattr(task, "with_clipped_examples"):
            self.with_clipped_examples = self._with_clipped_examples

    def with_accumulation(self, accumulate: int) -> "Accumulated":
        """Return the wrapped task with another number of accumulated batches."""
        return Accumulated(self.task, accumulate)

    def with_label_smoothing(self, smoothing: float) -> "Accumulated":
        """Return this task with smoothed labels."""
        return Accumulated(with_label_smoothing(self.task, smoothing), self.batches_per_step)

    def _with_clipped_examples(self, clip: float, batch: int) -> "Accumulated":
        return Accumulated(self.task.with_clipped_examples(clip, batch), self.batches_per_step)

    def gradient(self, x: Tensor, workers: Tensor, step: int | Tensor) -> Any:
        """Return the mean gradients (m, d), with the mean losses (m,) if the wrapped task returns losses."""
        count = self.batches_per_step
        means = []
        for k in range(count):
            # Each batch gets a new view, or `backward` would add up their gradients in one `x.grad`.
            result = self._inner(x if x.requires_grad else x.detach(), workers, count * step + k)
            parts = result if isinstance(result, tuple) else (result,)
            # The sums are new tensors, because the wrapped task may reuse the ones that it returns.
            means = [mean + part / count for mean, part in zip(means or (0, 0), parts)]
        if len(means) > 1:
            return tuple(means)
        return means[0]


class Smoothed(_Around):
    """A task wrapper that smooths the labels of every cross-entropy that is computed during `gradient`."""

    def __init__(self, task: Any, smoothing: float) -> None:
        super().__init__(task)
        self.smoothing = smoothing

    def gradient(self, x: Tensor, workers: Tensor, step: int | Tensor) -> Any:
        """Return the wrapped task's gradients for smoothed labels. Raise `ValueError` if it computes no cross-entropy."""
        with Smoothing(self.smoothing) as seen:
            result = self._inner(x, workers, step)
        if len(x):
            seen.refuse_unused()
        return result


def _without_accumulation(task: Any) -> Any:
    """Return the task inside an `Accumulated`, or any other task as it is."""
    return task.task if isinstance(task, Accumulated) else task
