"""Computes gradients one worker at a time with plain autograd. On a CPU, the workers may be spread over threads."""

import contextlib
import logging
import os
import threading
from collections.abc import Callable, Generator, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from functools import cache, partial
from typing import Any

import torch
from torch import Tensor

from gossip import rng
from gossip.devices import copy_all, fork_rng
from gossip.oracle.calls import mapped
from gossip.oracle.objective import Objective
from gossip.oracle.paths.profile import Profile, list_large
from gossip.oracle.paths.protocol import GradientPath, Step
from gossip.oracle.replica import Buffers, Replica
from gossip.oracle.runner import Job, Runner, backward

log = logging.getLogger(__name__)

THREADED = 1 << 14  # above this mean activation size in bytes, threads gain more than they lose to the interpreter lock


class Loop:
    """The path that takes every model and batch. The others must give its results, up to rounding."""

    label = GradientPath("loop", "the model has no faster path")

    def __init__(self, runner: Runner, objective: Objective) -> None:
        self.runner = runner
        self.objective = objective
        self._large = list_large(runner.layout)
        self._threaded = runner.layout.device.type == "cpu"

    def find_obstacle(self, step: Step) -> str | None:
        return None

    def __call__(self, step: Step) -> Tensor:
        rows = range(len(step.x))
        seeds = [None for _ in rows] if step.keys is None else step.keys.tolist()
        # `.data` gives each batch its own version counter, so that an in-place operation does not disturb another thread's pass.
        batches = [mapped(lambda t: t.data, step.batch_of(i)) for i in rows]
        jobs = list(map(Job, step.x.detach(), step.g, batches, seeds, map(step.buffers.view, rows)))
        losses, buffers = zip(*self.run_jobs(jobs, step.profile))
        for i, written in enumerate(buffers):
            step.buffers.set(i, written)
        return torch.stack(losses).to(step.x.dtype)

    def run_jobs(self, jobs: Sequence[Job], profile: Profile) -> list[tuple[Tensor, Buffers]]:
        """Run the jobs, and return the loss and the updated buffers of each."""
        # Forward passes that draw random numbers must take turns, so they can keep only two threads busy.
        lanes = min(len(jobs), torch.get_num_threads(), 2 if profile.draws else len(jobs))
        threads_help = lanes > 1 and profile.nbytes > THREADED * profile.tensors
        with fork_rng(jobs[0].x.device, jobs[0].key is not None):
            thread_error = None
            if threads_help and self._threaded and not profile.serial and not torch.is_autocast_enabled("cpu"):
                start = torch.get_rng_state()
                try:
                    return self._in_threads(jobs, lanes, profile.draws)
                except RuntimeError as error:  # if the user's code is at fault, the serial loop below raises it again
                    thread_error = str(error)
                    torch.set_rng_state(start)
            results = [self._run_alone(job) for job in jobs]
        if thread_error is not None:
            log.info("This model's workers cannot run in threads, so they run one after another: %s", thread_error)
            self._threaded = False
        return results

    def _run_alone(self, job: Job) -> tuple[Tensor, Buffers]:
        return self.runner.with_format_fallback(lambda: self.run_job(self.runner.replica(), job))

    def run_job(
        self, replica: Replica, job: Job, differentiate: Callable[..., Sequence[Tensor | None]] = backward
    ) -> tuple[Tensor, Buffers]:
        """Run a job in this replica, and return the loss and the updated buffers."""
        layout = self.runner.layout
        if job.key is not None:
            rng.seed_torch(job.key, job.x.device)
        with torch.enable_grad(), replica.holding(job.buffers) as written, replica.at(layout.pieces(job.x)):
            value = self._compute_loss(replica, job)
            pieces = layout.pieces(job.g)
            with _streaming([(replica.parameters[i], pieces[i]) for i in self._large]):
                grads = differentiate(value.sum() if self.objective.weighed else value, replica.parameters)
            grads = layout.filled(grads, replica.parameters)
        copy_all(pieces, [g.to_dense() if g.is_sparse else g for g in grads])
        return value.detach(), written

    def _compute_loss(self, replica: Replica, job: Job) -> Tensor:
        return self.objective(partial(self.runner.forward, replica), *job.batch)

    def _in_threads(self, jobs: Sequence[Job], lanes: int, draws: bool) -> list[tuple[Tensor, Buffers]]:
        """Run the jobs on `lanes` threads. Thread k runs the jobs k, k + lanes, …

        torch has one generator for all threads. So forward passes that draw random numbers run in the order of the jobs, and
        get the numbers of a plain loop. They overlap only with the backward passes of other jobs.
        """
        threads = torch.get_num_threads()
        start = torch.get_rng_state()
        drawn = [threading.Event() for _ in jobs]
        stopped = threading.Event()
        results: list[Any] = [None] * len(jobs)

        def stop() -> None:
            for event in (stopped, *drawn):
                event.set()

        def differentiate(i: int, value: Tensor, parameters: list[Tensor]) -> Sequence[Tensor | None]:
            drawn[i].set()
            return torch.autograd.grad(value, parameters, allow_unused=True)

        def work(lane: int, replica: Replica) -> bool:
            resized = torch.get_num_threads() != threads // lanes
            if resized:
                torch.set_num_threads(threads // lanes)
            try:
                with torch.autograd.graph.disable_saved_tensors_hooks("activation checkpointing resets the generator"):
                    for i in range(lane, len(jobs), lanes):
                        if draws and i:
                            drawn[i - 1].wait()
                        if not stopped.is_set():
                            job = jobs[i] if draws else jobs[i]._replace(key=None)
                            results[i] = self.run_job(replica, job, partial(differentiate, i))
            except BaseException:
                stop()
                raise
            return resized

        replicas = [self.runner.replica(lane) for lane in range(lanes)]
        with _SUBMITTING:
            futures = [_thread(os.getpid(), lane).submit(work, lane, replica) for lane, replica in enumerate(replicas)]
        try:
            wait(futures)
        finally:  # also after Ctrl-C
            stop()
            wait(futures)
            if any(future.exception() or future.result() for future in futures):
                torch.set_num_threads(threads)  # the latest call from any thread sets the default for new threads
        for future in futures:
            future.result()
        if not draws and not torch.equal(start, torch.get_rng_state()):
            raise RuntimeError("only some forward passes draw random numbers")
        return results


@contextlib.contextmanager
def _streaming(targets: Sequence[tuple[Tensor, Tensor]]) -> Generator[None]:
    """Make backward passes in this context write each parameter's gradient into its target tensor, and free the original.

    Otherwise a second copy of the whole gradient would exist at the end of the pass.
    """
    moved: set[int] = set()

    def move(target: Tensor, grad: Tensor | None) -> Tensor | None:
        # Under reentrant checkpointing a parameter can get several gradients, and autograd adds the later ones.
        is_first = id(target) not in moved
        moved.add(id(target))
        if is_first and grad is not None and grad.layout == torch.strided:
            return target.copy_(grad).detach()
        return None

    with contextlib.ExitStack() as hooks:
        for parameter, target in targets:
            hooks.enter_context(parameter.register_hook(partial(move, target)))
        yield


# Under this lock, all threads receive the work of concurrent callers in the same order, which prevents deadlocks.
_SUBMITTING = threading.Lock()


@cache
def _thread(process: int, lane: int) -> ThreadPoolExecutor:
    """Return the persistent thread of a lane, which keeps torch's caches. A forked process needs its own, hence `process`."""
    return ThreadPoolExecutor(1, f"gossip-gradients-{lane}")
