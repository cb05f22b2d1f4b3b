"""Two workers take two steps and a test, once in the simulator and once as plain copies of the model."""

import copy
import random
from collections import Counter
from collections.abc import Sequence
from functools import cached_property
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from gossip.oracle.audit.evidence import TOLERANCE, Trace, explain, measure_distance, name_layer, read_state
from gossip.oracle.audit.interruptions import time_limit
from gossip.oracle.audit.isolation import clone, list_reachable, restoring_globals
from gossip.oracle.calls import Batch, Loss, arguments, logits, mapped, scalar_loss, take, tensors
from gossip.oracle.gradients import Oracle
from gossip.oracle.halving import is_out_of_memory
from gossip.oracle.replica import copied
from gossip.state.mode import set_mode
from graphs.origin import is_defined_in

WORKERS = STEPS = (0, 1)
_SMALL_SAMPLE = 256  # elements; larger samples go in batches of two, the fewest that BatchNorm accepts


class Differs(Exception):
    """The simulation differs from a plain loop. The message names the cause and a remedy."""


class Comparison:
    """Compares an `Oracle` with plain copies of a model. A task without an oracle overrides the public methods.

    `model` and `loss` are the user's own objects, which are only read.
    """

    _seconds: float

    def __init__(self, model: nn.Module, loss: Loss, batch: Batch, dtype: torch.dtype) -> None:
        self.model = model
        self.loss = loss
        self.batch = batch
        self.dtype = dtype
        self.reachable = list_reachable((model, loss))
        self._trained = {name: p for name, p in model.named_parameters() if p.requires_grad}
        self._parts = [batch] if _may_compare_labels(loss, batch) else _cut(batch)

    def get_batch(self, worker: int, step: int) -> Batch:
        return copy_to_cpu(self._parts[(worker + step) % len(self._parts)])

    def get_key(self, worker: int, step: int) -> int:
        return 2 * step + worker

    def compute_plain_loss(self, model: nn.Module, loss: Loss, worker: int, step: int) -> Tensor:
        inputs, targets = self.get_batch(worker, step)
        args, kwargs = arguments(inputs)
        return scalar_loss(loss, model(*args, **kwargs), targets)

    def test_plainly(self, model: nn.Module, worker: int) -> Any:
        args, kwargs = arguments(self.get_batch(0, 0)[0])
        return logits(model(*args, **kwargs))

    def start_simulation(self, model: nn.Module, loss: Loss, x: Tensor) -> Any:
        oracle = Oracle(model, copy.deepcopy(loss) if isinstance(loss, nn.Module) else loss)
        # Other kernels than those of the plain loop would change a deep network's gradient by more than many faults do.
        oracle.paths.keep_to_loop("the audit compares the loop")
        oracle.paths.runner.channels_last = False
        oracle.paths.ensure_profile(x, self.get_batch(0, 0))
        return oracle

    def simulate_step(self, simulator: Any, x: Tensor, worker: int, step: int) -> Tensor:
        keys = torch.tensor([self.get_key(worker, step)])
        return simulator.each(x[None], [self.get_batch(worker, step)], keys, torch.tensor([worker]))[0][0]

    def simulate_test(self, simulator: Any, x: Tensor, worker: int) -> Any:
        with simulator.predictor.load(x, simulator.buffers[worker], predicts=True) as forward:
            return forward(self.get_batch(0, 0)[0])

    def run(self, seconds: float) -> None:
        """Raise `Differs` if the sides differ, and another error if they cannot be compared. Each plain copy gets `seconds`."""
        self._seconds = seconds
        try:
            expected = self._train_plainly()
        except RuntimeError, ValueError, IndexError, AssertionError:
            if len(self._parts) == 1:
                raise
            self._parts = [self.batch]  # its first axis need not be that of the samples
            expected = self._train_plainly()
        try:
            found = self._simulate()
        except Exception as error:
            if isinstance(error, MemoryError) or (isinstance(error, RuntimeError) and is_out_of_memory(error)):
                raise
            raise Differs(f"Only the simulation raises {type(error).__name__}: {str(error).rstrip('.')}") from error
        for stage, result in found.results.items():
            distance = measure_distance(result, expected.results[stage])
            if distance > TOLERANCE:
                noise = measure_distance(self._train_plainly().results[stage], expected.results[stage])
                if noise > distance / 100:
                    raise RuntimeError("two plain loops with equal seeds differ from each other")
                cause = self._find_cause(stage, result, expected.results[stage])
                raise Differs(f"Its {stage[0]} differ. {cause}")

    @cached_property
    def _start_and_direction(self) -> tuple[Tensor, Tensor]:
        start = torch.cat([p.detach().to("cpu", self.dtype).flatten() for p in self._trained.values()])
        return start, torch.empty_like(start).uniform_(-0.01, 0.01, generator=torch.Generator().manual_seed(0))

    @cached_property
    def _rows(self) -> list[Tensor]:
        return [torch.empty_like(self._start_and_direction[0]) for _ in WORKERS]

    def _make_row(self, worker: int, step: int) -> Tensor:
        """Set and return a worker's row. It moves at random, as a layer that starts at zero would hide the faults of others."""
        start, direction = self._start_and_direction
        return torch.add(start, direction, alpha=(-1) ** worker * (step + 1), out=self._rows[worker])

    def _split(self, row: Tensor) -> Sequence[Tensor]:
        return row.split([p.numel() for p in self._trained.values()])

    def copy_original(self) -> tuple[nn.Module, Loss]:
        model, loss = clone((self.model, self.loss), self.reachable)
        for p in model.parameters():
            if not p.is_leaf:  # TorchScript copies by a differentiable clone
                p.detach_().requires_grad_()
        for part in (model, loss):
            if isinstance(part, nn.Module):
                part.to("cpu", self.dtype)
        return model, loss

    def _train_plainly(self) -> Trace:
        trace = Trace()
        for worker in WORKERS:
            self._train_worker(*self.copy_original(), worker, trace)
        return trace

    def _train_worker(self, model: nn.Module, loss: Loss, worker: int, trace: Trace) -> None:
        parameters = [p for p in model.parameters() if p.requires_grad]
        dense = (item for item in list_reachable(model) if isinstance(item, Tensor) and item.layout == torch.strided)
        users = Counter(tensor.data_ptr() for tensor in dense)
        for p, piece in zip(parameters, self._split(self._make_row(worker, 0))):
            if users[p.data_ptr()] < 2:  # kernels round by alignment, so it gets the place that it has in the simulator
                p.data = piece.view_as(p)
        with restoring_globals(self.reachable), time_limit(self._seconds):
            if not model.training or all(layer.training for layer in model.modules()):
                set_mode(model, True)
            for step in STEPS:
                self._load(parameters, worker, step)
                _seed(self.get_key(worker, step))
                value = self.compute_plain_loss(model, loss, worker, step)
                self._refuse_original(value)
                if not value.isfinite():
                    raise ValueError("the loss is not finite at the audit's weights")
                _backward(model, value)
                gradients = [torch.zeros_like(p) if p.grad is None else p.grad for p in parameters]
                trace.add(("gradients", worker, step), gradients)
                trace.add(("weights", worker, step), parameters)
            self._load(parameters, worker, len(STEPS))
            model.eval()
            _seed(0)
            with torch.no_grad():
                trace.add(("test outputs", worker), self.test_plainly(model, worker))

    @torch.no_grad()
    def _load(self, parameters: Sequence[Tensor], worker: int, step: int) -> None:
        for p, piece in zip(parameters, self._split(self._make_row(worker, step))):
            p.copy_(piece.view(p.shape))
            p.grad = None

    def _refuse_original(self, value: Tensor) -> None:
        """Raise `Differs` if a copy's loss depends on the user's own parameters, a fault that both sides would have."""
        gradients = torch.autograd.grad(value, list(self._trained.values()), retain_graph=True, allow_unused=True)
        for name, gradient in zip(self._trained, gradients):
            if gradient is not None:
                raise Differs(
                    f"{name_layer(self.model, name.rpartition('.')[0])} is used through a global variable or a weak "
                    "reference, which leads to your own model and not to a worker's. Reach it through self in forward"
                )

    def _simulate(self, watches: bool = False) -> Trace:
        trace = Trace()
        model, loss = self.copy_original()
        if watches:
            trace.watch(model)
        with restoring_globals(self.reachable):
            simulator = self.start_simulation(copied(model), loss, self._make_row(0, 0))
            self.simulate_test(simulator, self._make_row(0, 0), 0)  # as a run does; it may leave a cache behind
            trace.pending.clear()
            for step in STEPS:
                for worker in WORKERS:
                    x = self._make_row(worker, step)
                    _seed(self.get_key(worker, step))
                    trace.add(("gradients", worker, step), self._split(self.simulate_step(simulator, x, worker, step)))
                    trace.add(("weights", worker, step), self._split(x))
            for worker in WORKERS:
                x = self._make_row(worker, len(STEPS))
                _seed(0)
                trace.add(("test outputs", worker), self.simulate_test(simulator, x, worker))
        return trace

    def _find_cause(self, stage: Any, found: Tensor, expected: Tensor) -> str:
        """Repeat both sides with hooks on all layers, and explain their difference at this stage."""
        kind, worker, *_ = stage
        parameter = ""
        if kind == "gradients":
            parameter = list(self._trained)[int((found - expected).norm(dim=1).argmax())]
        try:
            model, loss = self.copy_original()
            before = read_state(model)
            plain = Trace()
            plain.watch(model)
            self._train_worker(model, loss, worker, plain)
            return explain(model, before, self._simulate(watches=True).find_layer(plain, stage), parameter)
        except Exception:  # the difference stands, even if the model does not bear inspection
            return f"{name_layer(self.model, parameter.rpartition('.')[0])} is affected. Keep all state in buffers"


def _backward(model: nn.Module, value: Tensor) -> None:
    """Backpropagate. A copy that reaches into its last step has missed a reset, and so will the simulator's copies."""
    try:
        value.backward()
    except RuntimeError as error:
        if "through the graph a second time" not in str(error):
            raise
        keepers = (path for path, layer in model.named_modules() if any(t.grad_fn for t in tensors(vars(layer))))
        raise Differs(
            f"{name_layer(model, next(keepers, ''))} keeps its state from the last step. Reset it in forward through "
            "self, as a reset in your loop or through a list of instances does not reach the workers' copies"
        ) from error


def copy_to_cpu(batch: Any) -> Any:
    return clone(batch, list_reachable(batch))


def _may_compare_labels(loss: Loss, batch: Batch) -> bool:
    """Return whether the user's code gets labels. In a part of the batch, it might search forever for a second class."""
    inputs, targets = batch
    if any(t.ndim and t.numel() == len(t) for t in tensors(inputs)):
        return True
    is_built_in = is_defined_in(loss, "torch", "gossip", "experiments.data")
    return not is_built_in and any(t.shape[1:].numel() < _SMALL_SAMPLE for t in tensors(targets))


def _cut(batch: Batch) -> list[Batch]:
    """Return two small batches, so that the workers see different samples, or else the whole batch."""
    inputs = tensors(batch[0])
    if not inputs or len({t.shape[:1] for t in tensors(batch)}) > 1 or not inputs[0].ndim or len(inputs[0]) < 4:
        return [batch]
    size = min(len(inputs[0]) // 2, 4 if inputs[0][0].numel() < _SMALL_SAMPLE else 2)
    return [mapped(torch.clone, take(batch, part)) for part in (slice(size), slice(-size, None))]


def _seed(key: int) -> None:
    torch.default_generator.manual_seed(key)
    random.seed(key)
    np.random.seed(key % 2**32)  # noqa: NPY002
