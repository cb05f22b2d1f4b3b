"""The loop over workers with a compiled working copy of the model. All workers share its graphs, and keep their own buffers."""

import logging
import time
from collections.abc import Callable, Hashable
from functools import cached_property
from typing import Any

import torch
from torch import Tensor

from gossip.oracle import compiled
from gossip.oracle.calls import call_module, cloned, signature, tensors
from gossip.oracle.looped import Job, Looped, Profile
from gossip.oracle.objective import Objective
from gossip.oracle.replica import Buffers, Replica

log = logging.getLogger(__name__)

SHAPES = 3  # the most shapes of batches that are compiled, since each takes as long as the first
MANY_SHAPES = f"the batches differ in more than {SHAPES} ways, so pad them to tensors of one shape if you can"


def find_obstacle(profile: Profile) -> str | None:
    """Return why a model must not be compiled, or None."""
    if profile.draws or profile.serial:
        return "The model has dropout or other random numbers, which compiling would change"
    if profile.writes_parameters:
        return "The forward pass writes to the model's parameters"
    return None


class CompiledLoop(Looped):
    """Computes the gradients of the loop `eager`, up to rounding. The loss stays uncompiled."""

    def __init__(self, eager: Looped) -> None:
        super().__init__(eager.model, eager.layout)
        self.autocast = eager.autocast
        self._channels_last = eager._channels_last
        self._threaded = False  # each thread's copy would be compiled anew, so the threads share each kernel instead
        self._eager = eager
        self._shapes: set[Hashable] = set()

    def __getstate__(self) -> dict[str, Any]:
        return {name: value for name, value in vars(self).items() if name != "_compiled"}

    @cached_property
    def _compiled(self) -> Callable[..., Any]:
        return compiled.compile_copy(call_module)

    def _call(self, replica: Replica, inputs: Any) -> Any:
        return self._compiled(replica.module, inputs)

    def is_worthwhile(
        self,
        loss: Objective,
        job: Job,
        profile: Profile,
        workers: int,
        uncompiled: float,
        steps: int | None,
        must_win: bool,
    ) -> bool:
        """Compile and time a job. Return whether that beats `steps` steps of `uncompiled` seconds.

        Without `steps`, the time to compile does not count, and a slower loop is accepted too, unless it `must_win`.
        """
        if steps is not None and not compiled.pays(steps, uncompiled, compiled.FIRST):
            return False
        self._refuse_unsuitable(loss, job)
        began = time.perf_counter()
        self._compare(loss, job, profile)
        text = f"compiled in {time.perf_counter() - began:.0f} s for one worker at a time"
        step = workers * compiled.seconds(lambda: self.gradients(loss, [job], profile)[0][0])
        text += f": a step takes {step:.2g} s, and {uncompiled:.2g} s uncompiled"
        log.info("%s", text)
        if must_win or steps is not None:
            return step < uncompiled
        if step > 1.5 * uncompiled:
            log.warning('The gradients were %s. compile="auto" keeps what is faster.', text)
        return True

    def _refuse_unsuitable(self, loss: Objective, job: Job) -> None:
        """Raise `ValueError` if an uncompiled pass shows that the time to compile would be lost."""
        modules = self._eager._replica(0).module.modules()
        integers = [(m, name, value) for m in modules for name, value in vars(m).items() if type(value) is int]
        outputs, _ = self._eager.outputs_of_job(job)
        _refuse_inner_loss(loss, outputs, job.batch[1])
        for module, name, value in integers:
            if getattr(module, name) != value:  # torch would compile anew for each value
                raise ValueError(f"each pass changes {type(module).__name__}.{name}, so make it a buffer")

    def _compare(self, loss: Objective, job: Job, profile: Profile) -> None:
        """Raise `ValueError` if compiling changes a job's loss, gradient or buffers by more than rounding can."""
        results = []
        for loop in (self._eager, self):
            trial = job._replace(g=torch.empty_like(job.g), batch=cloned(job.batch))
            ((value, buffers),) = loop.gradients(loss, [trial], profile)
            state = [t.flatten().float() for t in tensors(dict(sorted(buffers.items())))]
            results.append({"gradient": trial.g, "loss or buffers": torch.cat([value.flatten().float(), *state])})
        # Rounding flips ReLUs, which changes the gradient of ResNet-20 by up to 1 % in float32, and by 16 % in bfloat16.
        tolerance = 0.05 if self.autocast is None and job.g.element_size() > 2 else 0.5
        for name, expected in results[0].items():
            found = results[1][name]
            if found.shape != expected.shape or not (found - expected).norm() <= tolerance * expected.norm():
                raise ValueError(f"compiling changes the {name}")

    def _run_job(self, loss: Objective, job: Job) -> tuple[Tensor, Buffers]:
        # Compiled kernels assume the alignment of their first arguments, which the rows of a matrix do not share.
        job = job._replace(x=job.x.clone(), batch=cloned(job.batch))
        self._shapes.add(signature(tensors(job.batch[0], objects=True)))
        if len(self._shapes) > SHAPES:
            raise ValueError(MANY_SHAPES)
        return super()._run_job(loss, job)

    def _compute_loss(self, replica: Replica, loss: Objective, job: Job) -> Tensor:
        """Run the model before the loss begins to intercept torch's functions, which the compiler cannot follow."""
        inputs, targets = job.batch
        outputs = self._forward(replica, inputs)
        _refuse_inner_loss(loss, outputs, targets)
        return loss(lambda _: outputs, inputs, targets)

    def _with_format_fallback(self, run: Callable[[], Any]) -> Any:
        return run()  # the eager loop has settled the format


def _refuse_inner_loss(loss: Objective, outputs: Any, targets: Any) -> None:
    has_loss = targets is None or any(not t.ndim for t in tensors(outputs, objects=True))
    if has_loss and (loss.weighed or loss.smoothing):
        raise ValueError("accumulate and label_smoothing need a loss that is computed outside the model")
