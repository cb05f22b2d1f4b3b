"""What a `Method` reads of its task besides the gradient of a batch: the batch itself, the model, and a worker's whole data."""

from collections.abc import Callable
from functools import cached_property
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.func import functional_call

from gossip.accumulation import _differentiate_samples, _with_full_gradients, _without_accumulation, batches_per_step
from gossip.devices import CPU
from gossip.oracle.buffers import buffers_of
from gossip.oracle.calls import Batch, arguments, cloned, logits, mapped, signature, tensors
from gossip.oracle.modes import has_custom_switch
from gossip.oracle.paths.attention import restrict_attention
from gossip.oracle.paths.batched import explain_attention_mask
from gossip.oracle.replica import Buffers, Replica
from gossip.run._gradient_count import GradientCount
from gossip.step_samples import count_own_samples
from graphs import Incompatible


class WorkerData:
    """A run's task, as the method `name` sees it. Nothing is built until the method asks for it.

    Args:
        count: the run's, or None in a trial.

    Attributes:
        is_dry: whether the run has replaced the task's gradients by zeros.
    """

    is_dry = False

    def __init__(self, name: str, task: Any, count: GradientCount | None = None) -> None:
        self.name = name
        self.task = task
        self.count = count

    @cached_property
    def sampled_problem(self) -> Any:
        """The task if it is a `Problem` with `samples`, or else None."""
        task = _without_accumulation(self.task)
        return task if hasattr(type(task), "_select_samples") and task._sample_counts is not None else None

    @cached_property
    def draws_samples(self) -> bool:
        """Whether the task is a `Problem` with `draw`."""
        task = _without_accumulation(self.task)
        return hasattr(type(task), "_select_samples") and task._draw is not None

    @cached_property
    def counts(self) -> Tensor | None:
        """The number (n,) of each worker's samples, if the task has split a data set."""
        return count_own_samples(self.task)

    @cached_property
    def is_cyclic(self) -> bool:
        """Whether the batches take turns in a fixed order, so that a worker must leave out none."""
        task = _without_accumulation(self.task)
        if getattr(task, "sampling", None) != "cyclic":
            return False
        return self.counts is None or bool((self.counts > self.task.batch_size).any())

    @cached_property
    def full(self) -> Any:
        """A task whose gradients are those on all data."""
        if self.draws_samples:
            raise Incompatible(
                f"{self.name} uses full=True, but a Problem with draw= has no fixed samples to pass over. Give it samples=."
            )
        if (full := _with_full_gradients(self.task)) is None:
            raise Incompatible(
                f"{self.name} uses full=True or samples=, which needs a gossip.Problem or a data set that the run has split. "
                "It works neither with a stream or token files nor with a task that makes its own gradients or batches."
            )
        return full

    def check_samples(self) -> None:
        """Raise `Incompatible` unless the task can differentiate chosen samples."""
        if self.counts is None:
            raise Incompatible(
                f"{self.name} chooses samples, which needs a Problem with samples= or a data set that the run has split. It "
                "works neither with a stream or token files nor with a task that makes its own gradients or batches."
            )
        _ = self.full

    def count_batches(self, ids: Tensor) -> Tensor:
        """Return the time (m,) of a pass over all data of these workers, in batches."""
        if self.counts is None or getattr(_without_accumulation(self.task), "_batch", None) is None:
            return torch.ones(len(ids), dtype=torch.float64, device=CPU) / batches_per_step(self.task)
        return self.counts[ids] / self.task.batch_size

    @cached_property
    def oracle(self) -> Any:
        if not (hasattr(self.task, "oracle") and hasattr(self.task, "each_batch")):
            raise Incompatible(
                f"{self.name} uses run.batch or run.outputs, but the task has no torch model with batches of samples, as digits "
                "or a model and data in experiments.run have. A Problem has run.batch if it is given samples= or draw=."
            )
        return self.task.oracle

    @cached_property
    def evaluating(self) -> nn.Module:
        if has_custom_switch(self.oracle.model):
            raise Incompatible(f"{self.name} calls run.outputs, which cannot run a model that overrides train or eval.")
        replica = Replica(self.oracle.model, training=False)
        for p in replica.parameters:  # a model that reads one through a closure or a list must fail, and not use these
            p.data = p.new_empty(0)
        return replica.module

    def call(self, x: Tensor, buffers: Buffers, inputs: Any) -> Any:
        """Run one model x (d,). `Layout.views` reads the offset of x in memory, which a transform hides."""
        layout = self.oracle.layout
        state = dict(buffers)
        pieces = x.to(layout.device, layout.dtype).split(layout.sizes)
        for name, piece, shape, strides in zip(layout.names, pieces, layout.shapes, layout.strides):
            axes = sorted(range(len(shape)), key=lambda axis: -strides[axis])  # as in the channels-last format
            state[name] = piece.reshape([shape[axis] for axis in axes]).movedim(list(range(len(axes))), axes)
        try:
            with restrict_attention(x.device):
                return logits(functional_call(self.evaluating, state, *arguments(cloned(inputs))))
        except RuntimeError as error:
            if reason := explain_attention_mask(error, inputs):
                raise Incompatible(
                    f"{self.name} calls run.outputs, which runs under torch.vmap, but {reason}, as in mask[:, None, None] > 0."
                ) from error
            raise Incompatible(
                f"{self.name} calls run.outputs, and the model fails. It needs inputs like those of run.batch, and must run "
                f"under torch.vmap and read its parameters as attributes of its layers. The error was: {error}"
            ) from error

    def make_placeholder(self, ids: Tensor) -> "StepData":
        """Return the first batches of these workers, for a trial, which may have more workers than the task."""
        return StepData(self, ids % getattr(self.task, "n", 1), 0)


class StepData:
    """The data of the workers `ids` (m,) in one local step, which the run's count has just begun.

    Args:
        on_full: is told of each pass over all samples in place of that count, with its `is_gradient`.
        decline: is told why the step cannot be compiled.
    """

    def __init__(
        self,
        data: WorkerData,
        ids: Tensor,
        step: int | Tensor,
        on_full: Callable[[bool], None] | None = None,
        decline: Callable[[str], None] = lambda reason: None,
    ) -> None:
        self.decline = decline
        self.is_dry = data.is_dry
        self._on_full = on_full
        self._data = data
        self._ids = ids
        self._step = step
        self._counted = None if data.count is None else data.count.latest

    def stack_batches(self) -> Batch | Tensor:
        """Return copies of the inputs (m, b, …) and targets, or the indices (m, b) or drawn samples of a `Problem`."""
        problem = _without_accumulation(self._data.task)
        if self._data.sampled_problem is not None or self._data.draws_samples:
            count = batches_per_step(self._data.task)
            parts = [problem._select_samples(self._ids, count * self._step + k) for k in range(count)]
            if isinstance(parts[0], list):
                if len({signature(each) for part in parts for each in part}) > 1:
                    remedy = "Draw equal shapes" if self._data.draws_samples else "Give the Problem a batch"
                    raise Incompatible(f"{self._data.name} reads run.batch, which needs equal sizes. {remedy}.")
                parts = list(map(_stack, parts))
            return mapped(lambda *each: torch.cat(each, 1), *parts)
        _ = self._data.oracle  # it refuses other tasks
        batches = self._data.task.each_batch(self._ids, self._step)
        if len(set(map(signature, batches))) > 1:
            raise Incompatible(
                f"{self._data.name} reads run.batch, which needs tensors of equal shapes at all workers, so set a batch size, "
                "and pad sequences to one length."
            )
        return _stack(batches)

    def stack_buffers(self) -> Buffers:
        """Return copies (m, …) of the workers' buffers. Call it outside of transforms, as it also builds the model."""
        _ = self._data.evaluating
        each = self._data.oracle.buffers.of(self._ids)
        return _stack([{name: b for name, b in own.items() if isinstance(b, Tensor)} for own in each])

    def outputs(self, x: Tensor, buffers: Buffers, inputs: Any, differentiated: int) -> Any:
        """Return one worker's outputs under `torch.vmap`. Its inputs count as gradients this many times."""
        data = self._data
        if data.count is None:  # a trial has no gradients, and may use a shorter model
            x = (0 * x.sum()).expand(data.oracle.layout.d)
        outputs = data.call(x, buffers, inputs)
        if data.count is not None:
            data.count.add_outputs(self._ids, differentiated * len(tensors(inputs)[0]) / data.task.batch_size)
        return outputs

    def evaluate(self, x: Tensor, rows: list[int], samples: Tensor | None, is_gradient: bool) -> Tensor:
        """Return the gradients (k, d) or losses (k,) of these rows at x (k, d), on their `samples` (k, b) or on all data."""
        data = self._data
        ids = self._select_ids(rows)
        if samples is not None:
            self._check_indices(ids, samples)
        with buffers_of(data.full).by_row(buffers_of(data.task).of(range(data.task.n))):
            if samples is None:
                result = data.full.gradient(x.clone(), ids, 0)
            elif data.sampled_problem is not None:
                result = data.full._differentiate_samples(x.clone(), ids, samples)
            else:
                step = self._step[rows] if isinstance(self._step, Tensor) else self._step
                result = _differentiate_samples(data.full, x.clone(), ids, samples, step)
        g, losses = (result, None) if isinstance(result, Tensor) else result
        if is_gradient:
            return g
        if losses is None:
            raise Incompatible(f"{data.name} calls run.loss, but the Problem has no loss.")
        return losses.to(x, copy=True)

    def check_left_out(self) -> None:
        """Raise `Incompatible` if a worker may not leave out this step's batch."""
        if self._data.is_cyclic:
            raise Incompatible(
                f"{self._data.name} leaves out a worker's batch by where=, but sampling=cyclic moves on in every step, so that "
                "worker may never see some of its samples. Use sampling=reshuffle, or keep each worker's position in s, and "
                "pass it as samples=."
            )

    def count_batches(self, rows: list[int], samples: Tensor | None) -> Tensor:
        """Return what `evaluate` costs each of these rows (k,), in batches."""
        if samples is None:
            return self._data.count_batches(self._select_ids(rows))
        return torch.full((len(rows),), samples.shape[1] / self._data.task.batch_size, dtype=torch.float64, device=CPU)

    def count(self, rows: list[int], batches: Tensor, is_gradient: bool, are_chosen: bool = False) -> None:
        """Count a call that costs these rows so many batches (k,), of samples that `are_chosen` or not."""
        if self._on_full is not None:
            self._on_full(is_gradient)
        elif self._data.count is not None and self._counted is not None:
            self._data.count.add_work(self._counted, self._select_ids(rows), batches, is_gradient, are_chosen)

    def _select_ids(self, rows: list[int]) -> Tensor:
        return self._ids if len(rows) == len(self._ids) else self._ids[rows]

    def _check_indices(self, ids: Tensor, samples: Tensor) -> None:
        counts = cast("Tensor", self._data.counts)[ids]
        for row, column in ((samples < 0) | (samples >= counts[:, None])).nonzero()[:1].tolist():
            raise IndexError(
                f"{self._data.name} chooses the sample {int(samples[row, column])} at worker {int(ids[row])}, which has "
                f"{int(counts[row])} samples, numbered from 0. Keep the indices below run.samples, or leave out the worker with "
                "where=."
            )


def _stack(each: list[Any]) -> Any:
    return mapped(lambda *parts: torch.stack(parts), *each)
