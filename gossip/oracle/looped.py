"""Gradients of one worker after another by plain autograd. On a CPU with several threads, each thread takes whole workers."""

import contextlib
import logging
import os
import threading
from collections.abc import Callable, Generator, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from functools import cache, cached_property, partial
from typing import Any, NamedTuple, TypeVar

import torch
from torch import Tensor, nn

from gossip import rng
from gossip.devices import copy_all
from gossip.oracle.calls import Batch, arguments, mapped, widened
from gossip.oracle.objective import Objective, Traced
from gossip.oracle.replica import Buffers, Replica, stamp
from gossip.state.layout import Layout

log = logging.getLogger(__name__)
T = TypeVar("T")

THREADED = 1 << 14  # mean bytes of an activation from which threads gain more than they lose to the interpreter lock
STREAMED = 1 << 18  # numbers of a parameter from which its gradient moves to the row as soon as it is known


class Profile(NamedTuple):
    """What a trial pass shows of a model."""

    nbytes: int  # kept for the backward pass
    tensors: int  # in which they are kept
    draws: bool  # the forward pass uses torch's random numbers
    serial: bool  # other random numbers are used, so that threads would change their order
    buffers: Buffers  # after the pass
    writes_parameters: bool


class Job(NamedTuple):
    """The work of one worker: the gradient at x (d,) goes to g (d,)."""

    x: Tensor
    g: Tensor
    batch: Batch
    key: int | None
    buffers: Buffers


class Looped:
    """Runs any model, as an ordinary training loop would.

    Attributes:
        autocast: the dtype of mixed precision, or None.
    """

    def __init__(self, model: nn.Module, layout: Layout) -> None:
        self.model, self.layout = model, layout
        self.autocast: torch.dtype | None = None
        convolves = any(isinstance(module, nn.Conv2d) for module in model.modules())
        self._channels_last = convolves and layout.device.type == "cpu"  # saves a CPU 10 to 50 % of the time
        self._replicas: dict[tuple[int, bool], Replica] = {}
        self._threaded = layout.device.type == "cpu"

    @cached_property
    def _large(self) -> list[int]:
        """The indices of the parameters whose gradients are streamed."""
        return [i for i, size in enumerate(self.layout.sizes) if size >= STREAMED]

    def profile(self, loss: Objective, x: Tensor, batch: Batch, buffers: Buffers) -> Profile:
        """Try a step at the row x (d,). It changes neither the row, nor buffers, nor torch's random numbers."""
        return self._in_any_format(partial(self._profile, loss, x, batch, buffers))

    def _profile(self, loss: Objective, x: Tensor, batch: Batch, buffers: Buffers) -> Profile:
        kept: dict[int, int] = {}

        def note(t: Tensor) -> Tensor:
            if t.layout == torch.strided:
                kept[t.data_ptr()] = t.nbytes
            return t.detach()

        replica, others = self._replica(0), rng.host_generators()
        inputs, targets = mapped(torch.clone, batch)
        named = {name: p for name, p in replica.module.named_parameters() if p.layout == torch.strided}
        with (
            self._forked(),
            torch.enable_grad(),
            replica.holding(buffers, thorough=True) as written,
            replica.at(self.layout.pieces(x.detach().clone())),
        ):
            before = {name: p.data for name, p in named.items()}
            stamps = {name: stamp(p) for name, p in named.items()}
            start = rng.get_torch_state(x.device)
            with torch.autograd.graph.saved_tensors_hooks(note, lambda t: t):
                value = loss(partial(self._forward, replica), inputs, targets).sum()
            middle = rng.get_torch_state(x.device)
            with contextlib.ExitStack() as hooks:
                for i in self._large:
                    hooks.enter_context(replica.parameters[i].register_post_accumulate_grad_hook(_drop_gradient))
                _backward(value, replica.parameters)
            serial = not torch.equal(middle[0], torch.get_rng_state()) or others != rng.host_generators()
            changed = [name for name, p in named.items() if stamp(p) != stamps[name]]
        for name in changed:
            owner = replica.module.get_submodule(name.rpartition(".")[0])
            p, old = named[name], before[name]
            only_moved = p.data_ptr() != old.data_ptr() and torch.equal(p, old)  # as by an RNN's flatten_parameters
            if not (p.requires_grad or only_moved) and getattr(owner, "max_norm", None) is None:
                raise ValueError(
                    f"The forward pass writes the frozen parameter {name!r}. All simulated workers share frozen parameters. "
                    "Make it a buffer with register_buffer, so that each worker has its own."
                )
        draws = not all(map(torch.equal, start, middle))
        return Profile(sum(kept.values()), len(kept), draws, serial, written, bool(changed))

    def gradients(self, loss: Objective, jobs: Sequence[Job], profile: Profile) -> list[tuple[Tensor, Buffers]]:
        """Do the jobs; returns the loss and the new buffers of each."""
        # Forward passes that draw take turns, which keeps two threads busy.
        lanes = min(len(jobs), torch.get_num_threads(), 2 if profile.draws else len(jobs))
        pays = lanes > 1 and profile.nbytes > THREADED * profile.tensors
        with self._forked(jobs[0].key is not None):
            refusal = None
            if pays and self._threaded and not profile.serial and not torch.is_autocast_enabled("cpu"):
                start = torch.get_rng_state()
                try:
                    return self._in_threads(loss, jobs, lanes, profile.draws)
                except RuntimeError as error:  # a mistake of the user's is raised again below
                    refusal = str(error)
                    torch.set_rng_state(start)
            results = [self._in_any_format(partial(self._alone, loss, job)) for job in jobs]
        if refusal is not None:
            log.info("This model's workers cannot run in threads, so they run one after another: %s", refusal)
            self._threaded = False
        return results

    def outputs(self, x: Tensor, inputs: Any, buffers: Buffers, training: bool = False) -> Any:
        """What the model returns at the row x (d,). Nothing that the pass writes is kept."""

        def forward() -> Any:
            replica = self._replica(0, training)
            with torch.no_grad(), replica.holding(buffers), self._at_copy(replica, x):
                return self._forward(replica, mapped(torch.clone, inputs))

        with self._forked(training):
            return self._in_any_format(forward)

    def outputs_of_job(self, job: Job) -> tuple[Any, Buffers]:
        """What the model returns in the forward pass of a job, with the same random numbers, and the buffers after it."""

        def forward() -> tuple[Any, Buffers]:
            replica = self._replica(0)
            if job.key is not None:
                rng.seed_torch(job.key, job.x.device)
            with torch.no_grad(), replica.holding(job.buffers) as written, replica.at(self.layout.pieces(job.x)):
                outputs = self._forward(replica, mapped(torch.clone, job.batch[0]))
            return outputs, written

        with self._forked():
            return self._in_any_format(forward)

    def trace(self, loss: Objective, x: Tensor, batch: Batch, buffers: Buffers, seed: int = 0) -> tuple[Traced, Tensor]:
        """The loss and its gradient (d,) at the row x (d,), in evaluation mode and without autocast. Nothing is changed."""

        def differentiate() -> tuple[Traced, Tensor]:
            replica = self._replica(0, training=False)
            rng.seed_torch(seed, x.device)
            with torch.enable_grad(), replica.holding(buffers), self._at_copy(replica, x):
                traced = loss.trace(partial(_call, replica.module), *mapped(torch.clone, batch))
                pairs = zip(_backward(traced.value, replica.parameters), replica.parameters)
                grads = [(torch.zeros_like(p) if g is None else g.to_dense()).flatten() for g, p in pairs]
            return traced._replace(value=traced.value.detach()), torch.cat(grads).detach()

        with self._forked(), _without_cudnn():  # whose RNNs have no backward pass in this mode
            return self._in_any_format(differentiate)

    def statistics(self, x: Tensor, batches: Sequence[Any], buffers: Buffers) -> Buffers:
        """New buffers, whose BatchNorm statistics are those of the row x (d,) on these inputs."""

        def estimate() -> Buffers:
            replica = self._replica(0)
            pieces = self.layout.pieces(x.detach().clone())
            with replica.restoring():
                return replica.statistics(
                    pieces, buffers, batches, lambda inputs: self._forward(replica, mapped(torch.clone, inputs))
                )

        return self._in_any_format(estimate)

    @contextlib.contextmanager
    def _at_copy(self, replica: Replica, x: Tensor) -> Generator[None]:
        """Inside, the replica's parameters are a copy of the row x (d,), which is freed afterwards."""
        with replica.restoring(), replica.at(self.layout.pieces(x.detach().clone())):
            yield

    def _alone(self, loss: Objective, job: Job) -> tuple[Tensor, Buffers]:
        return self._step(self._replica(0), loss, job, _backward)

    def _step(
        self, replica: Replica, loss: Objective, job: Job, backward: Callable[..., Sequence[Tensor | None]]
    ) -> tuple[Tensor, Buffers]:
        if job.key is not None:
            rng.seed_torch(job.key, job.x.device)
        with torch.enable_grad(), replica.holding(job.buffers) as written, replica.at(self.layout.pieces(job.x)):
            value = loss(partial(self._forward, replica), *job.batch)
            pieces = self.layout.pieces(job.g)
            with _streaming([(replica.parameters[i], pieces[i]) for i in self._large]):
                grads = backward(value.sum() if loss.weighed else value, replica.parameters)
            grads = self.layout.filled(grads, replica.parameters)
        with torch.no_grad():  # in older versions of torch, the zeros of unused parameters require gradients
            copy_all(pieces, [g.to_dense() if g.is_sparse else g for g in grads])
        return value.detach(), written

    def _in_threads(
        self, loss: Objective, jobs: Sequence[Job], lanes: int, draws: bool
    ) -> list[tuple[Tensor, Buffers]]:
        """Thread k does the jobs k, k + lanes, …

        torch has one generator for all threads. So forward passes that draw run in the order of the jobs, beside the backward
        passes of others, and get the random numbers of a plain loop.
        """
        threads, start = torch.get_num_threads(), torch.get_rng_state()
        drawn, stopped = [threading.Event() for _ in jobs], threading.Event()
        results: list[Any] = [None] * len(jobs)

        def stop() -> None:
            for event in (stopped, *drawn):
                event.set()

        def backward(i: int, value: Tensor, parameters: list[Tensor]) -> Sequence[Tensor | None]:
            drawn[i].set()
            return torch.autograd.grad(value, parameters, allow_unused=True)

        def work(lane: int, replica: Replica) -> bool:
            if resized := torch.get_num_threads() != threads // lanes:
                torch.set_num_threads(threads // lanes)
            try:
                with torch.autograd.graph.disable_saved_tensors_hooks("activation checkpointing resets the generator"):
                    for i in range(lane, len(jobs), lanes):
                        if draws and i:
                            drawn[i - 1].wait()
                        if not stopped.is_set():
                            job = jobs[i] if draws else jobs[i]._replace(key=None)
                            results[i] = self._step(replica, loss, job, partial(backward, i))
            except BaseException:
                stop()
                raise
            return resized

        replicas = [self._replica(lane) for lane in range(lanes)]
        with _SUBMITTING:
            futures = [_thread(os.getpid(), lane).submit(work, lane, replica) for lane, replica in enumerate(replicas)]
        try:
            wait(futures)
        finally:  # after Ctrl-C, too
            stop()
            wait(futures)
            if any(future.exception() or future.result() for future in futures):
                torch.set_num_threads(threads)  # the last call of any thread sets the default of new ones
        for future in futures:
            future.result()
        if not draws and not torch.equal(start, torch.get_rng_state()):
            raise RuntimeError("only some forward passes draw random numbers")
        return results

    def _forward(self, replica: Replica, inputs: Any) -> Any:
        if self.autocast is None:
            return _call(replica.module, inputs)
        with torch.autocast(self.layout.device.type, self.autocast):
            return widened(_call(replica.module, inputs))

    def _forked(self, enabled: bool = True) -> contextlib.AbstractContextManager[Any]:
        device = self.layout.device
        if device.type in ("cpu", "meta"):
            return torch.random.fork_rng([], enabled)
        return torch.random.fork_rng([device], enabled, device_type=device.type)

    def _replica(self, lane: int, training: bool = True) -> Replica:
        if (lane, training) not in self._replicas:
            replica = self._replicas[lane, training] = Replica(self.model, training)
            for module in replica.module.modules():
                if self._channels_last and isinstance(module, nn.Conv2d):
                    module.register_forward_pre_hook(_channels_last)
        return self._replicas[lane, training]

    def _in_any_format(self, run: Callable[[], T]) -> T:
        """`run()`, without channels last from now on if only they make it fail, as they do for `view`."""
        if not self._channels_last:
            return run()
        with contextlib.suppress(RuntimeError):
            return run()
        before, self._replicas, self._channels_last = self._replicas, {}, False
        try:
            return run()
        except Exception:
            self._replicas, self._channels_last = before, True
            raise


def _call(module: nn.Module, inputs: Any) -> Any:
    args, kwargs = arguments(inputs)
    return module(*args, **kwargs)


def _backward(loss: Tensor, parameters: Sequence[Tensor]) -> list[Tensor | None]:
    """The gradients by `backward`, which reentrant checkpointing needs; None for unused parameters."""
    loss.backward()
    grads = [p.grad for p in parameters]
    for p in parameters:
        p.grad = None
    return grads


@contextlib.contextmanager
def _without_cudnn() -> Generator[None]:
    """Disable cuDNN inside. `cudnn.flags` would reset the other settings too, and raises after `fp32_precision` was set."""
    was_enabled = torch.backends.cudnn.enabled
    torch.backends.cudnn.enabled = False
    try:
        yield
    finally:
        torch.backends.cudnn.enabled = was_enabled


def _drop_gradient(parameter: Tensor) -> None:
    """A trial pass needs no result, and so never holds all gradients at once."""
    parameter.grad = None


@contextlib.contextmanager
def _streaming(targets: Sequence[tuple[Tensor, Tensor]]) -> Generator[None]:
    """Inside, a backward pass puts the gradient of each parameter into the memory of its target, and frees its own.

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


def _channels_last(_: nn.Module, args: tuple[Any, ...]) -> tuple[Any, ...]:
    if args and isinstance(args[0], Tensor) and args[0].ndim == 4:
        return args[0].to(memory_format=torch.channels_last), *args[1:]
    return args


_SUBMITTING = threading.Lock()  # all threads take the work of several callers in the same order, so none waits for ever


@cache
def _thread(process: int, lane: int) -> ThreadPoolExecutor:
    """A thread that lasts, with torch's caches in it. A forked process needs its own."""
    return ThreadPoolExecutor(1, f"gossip-gradients-{lane}")
