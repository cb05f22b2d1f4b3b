"""The batched pass and the loop, each wrapped by `torch.compile`."""

import contextlib
import logging
from collections.abc import Callable, Hashable
from types import FunctionType
from typing import Any

import torch
from torch import Tensor
from torch.func import grad_and_value, vmap

from gossip.devices import copy_all
from gossip.oracle.calls import call_module, cloned, signature, tensors
from gossip.oracle.objective import Objective
from gossip.oracle.paths.attention import restrict_attention
from gossip.oracle.paths.batched import Batched
from gossip.oracle.paths.loop import Loop
from gossip.oracle.paths.protocol import GradientPath, Step, Unsupported
from gossip.oracle.replica import Buffers, Replica
from gossip.oracle.runner import Job, Runner

log = logging.getLogger(__name__)

SHAPES = 3  # the most shapes of batches that are compiled, since each takes as long as the first
MANY_SHAPES = f"the batches differ in more than {SHAPES} ways, so pad them to tensors of one shape if you can"


class CompiledBatched:
    """The batched pass, compiled for blocks of `rows` workers and the shapes of `example`. The last block may overlap another."""

    label = GradientPath("compiled", "`compile` is set, and torch.compile accepts the model")

    def __init__(self, batched: Batched, rows: int, example: Step) -> None:
        self.layout = batched.layout
        self.rows = rows
        self._most = len(example.x)
        self._kind = describe_rows(example.x, *example.batch)
        batched.training  # noqa: B018  (the compiler cannot follow its creation)
        loss = batched.loss_of_row

        def gradients(params: Any, inputs: Tensor, targets: Tensor) -> Any:
            return vmap(grad_and_value(loss))(params, inputs, targets)

        self._call = compile_copy(gradients)

    def find_obstacle(self, step: Step) -> str | None:
        fits = step.is_plain and describe_rows(step.x, *step.batch) == self._kind
        return None if fits and self.rows <= len(step.x) <= self._most else "other shapes were compiled"

    @torch.no_grad()
    def __call__(self, step: Step) -> Tensor:
        x, (inputs, targets) = step.x, step.batch
        losses = x.new_empty(len(x))
        for begin in range(0, len(x), self.rows):
            block = slice(min(begin, len(x) - self.rows), min(begin + self.rows, len(x)))
            with contextlib.nullcontext() if x.is_cpu else restrict_attention(x.device):
                grads, losses[block] = self._call(self.layout.views(x[block]), inputs[block], targets[block])
            copy_all(self.layout.pieces(step.g[block]), list(grads.values()))
        return losses


class CompiledLoop(Loop):
    """The loop with one compiled working copy of the model, whose graphs all workers share. The loss stays uncompiled."""

    label = GradientPath("compiled", "`compile` is set, and the workers take turns in one compiled model")

    def __init__(self, runner: Runner, objective: Objective) -> None:
        super().__init__(runner, objective)
        self._threaded = False  # each thread's copy would be compiled anew, so the threads share each kernel instead
        self._shapes: set[Hashable] = set()
        self._call = compile_copy(call_module)

    def __call__(self, step: Step) -> Tensor:
        try:
            return super().__call__(step)
        except Exception as error:  # a new shape or state is compiled anew, which can fail in any way
            log.warning("From now on, gradients are not compiled: %s.", explain_failure(error))
            raise Unsupported(explain_failure(error)) from None

    def refuse_unsuitable(self, job: Job) -> None:
        """Raise `ValueError` if an uncompiled pass shows that the time to compile would be lost."""
        modules = self.runner.replica().module.modules()
        integers = [(m, name, value) for m in modules for name, value in vars(m).items() if type(value) is int]
        outputs, _ = self.runner.outputs_of_job(job)
        _refuse_inner_loss(self.objective, outputs, job.batch[1])
        for module, name, value in integers:
            if getattr(module, name) != value:  # torch would compile anew for each value
                raise ValueError(f"each pass changes {type(module).__name__}.{name}, so make it a buffer")

    def _run_alone(self, job: Job) -> tuple[Tensor, Buffers]:
        # Compiled kernels assume the alignment of their first arguments, which the rows of a matrix do not share.
        job = job._replace(x=job.x.clone(), batch=cloned(job.batch))
        self._shapes.add(signature(tensors(job.batch[0], objects=True)))
        if len(self._shapes) > SHAPES:
            raise ValueError(MANY_SHAPES)
        return self.run_job(self.runner.replica("compiled"), job)

    def _compute_loss(self, replica: Replica, job: Job) -> Tensor:
        """Run the model before the loss begins to intercept torch's functions, which the compiler cannot follow."""
        inputs, targets = job.batch
        outputs = self.runner.forward(replica, inputs, self._call)
        _refuse_inner_loss(self.objective, outputs, targets)
        return self.objective(lambda _: outputs, inputs, targets)


def compile_copy(function: FunctionType) -> Callable[..., Any]:
    """Compile a copy of a function. torch compiles one code object for at most eight shapes, and a sweep may need more."""
    copy = FunctionType(function.__code__.replace(), function.__globals__, closure=function.__closure__)
    return torch.compile(copy, fullgraph=True, dynamic=False)


def explain_failure(error: Exception) -> str:
    """Return the reason why compiling has failed, in one line."""
    reason = " ".join(str(error).strip().splitlines()[:2])  # the first line may only name the backend
    return f"torch.compile failed ({type(error).__name__}: {reason})"


def describe_rows(*stacks: Tensor) -> list[tuple[Any, ...]]:
    """Return the dtype, the device and the shape of one row of each tensor."""
    return [(t.dtype, t.device, t.shape[1:]) for t in stacks]


def _refuse_inner_loss(loss: Objective, outputs: Any, targets: Any) -> None:
    has_loss = targets is None or any(not t.ndim for t in tensors(outputs, objects=True))
    if has_loss and (loss.weighed or loss.smoothing):
        raise ValueError("accumulate and label_smoothing need a loss that is computed outside the model")
