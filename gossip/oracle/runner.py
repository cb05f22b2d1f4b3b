"""Runs a model for one worker at a time, as an ordinary script would."""

import contextlib
import math
from collections.abc import Callable, Generator, Hashable, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from gossip import rng
from gossip.devices import fork_rng
from gossip.oracle.calls import Batch, call_module, cloned, widened
from gossip.oracle.halving import is_out_of_memory
from gossip.oracle.objective import Objective, Traced
from gossip.oracle.replica import Buffers, Replica
from gossip.state.layout import Layout

_WIDE = 1 << 18  # fewer weights than this are transposed within the cache


class Job(NamedTuple):
    """One worker's gradient computation. The gradient at x (d,) is written into g (d,)."""

    x: Tensor
    g: Tensor
    batch: Batch
    key: int | None
    buffers: Buffers


class Runner:
    """Holds the working copies of a model, and runs their forward passes in the right precision and memory format.

    Attributes:
        autocast: the dtype of mixed precision, or None.
        channels_last: whether convolutions get their inputs in that memory format, which saves a CPU 10 to 50 % of the time.
    """

    def __init__(self, model: nn.Module, layout: Layout, autocast: torch.dtype | None = None) -> None:
        self.model = model
        self.layout = layout
        self.autocast = autocast
        convolves = any(isinstance(module, nn.Conv2d) for module in model.modules())
        self.channels_last = convolves and layout.device.type == "cpu"
        self._replicas: dict[tuple[Hashable, bool], Replica] = {}

    def outputs(self, x: Tensor, inputs: Any, buffers: Buffers, training: bool = False) -> Any:
        """Return the model's outputs at the parameters x (d,). Anything that the pass writes is discarded."""

        def forward() -> Any:
            replica = self.replica(0, training)
            with torch.no_grad(), replica.holding(buffers), self.at_copy(replica, x):
                return self.forward(replica, cloned(inputs))

        with fork_rng(x.device, training):
            return self.with_format_fallback(forward)

    def outputs_of_job(self, job: Job) -> tuple[Any, Buffers]:
        """Run only a job's forward pass, with the job's random numbers, and return the outputs and the updated buffers."""

        def forward() -> tuple[Any, Buffers]:
            replica = self.replica()
            if job.key is not None:
                rng.seed_torch(job.key, job.x.device)
            with torch.no_grad(), replica.holding(job.buffers) as written, replica.at(self.layout.pieces(job.x)):
                outputs = self.forward(replica, cloned(job.batch[0]))
            return outputs, written

        with fork_rng(job.x.device):
            return self.with_format_fallback(forward)

    def trace(self, loss: Objective, x: Tensor, batch: Batch, buffers: Buffers, seed: int = 0) -> tuple[Traced, Tensor]:
        """Return the loss and its gradient (d,) at x (d,), in evaluation mode, without autocast and without side effects."""

        def differentiate() -> tuple[Traced, Tensor]:
            replica = self.replica(0, training=False)
            rng.seed_torch(seed, x.device)
            with torch.enable_grad(), replica.holding(buffers), self.at_copy(replica, x):
                traced = loss.trace(partial(call_module, replica.module), *cloned(batch))
                pairs = zip(backward(traced.value, replica.parameters), replica.parameters)
                grads = [(torch.zeros_like(p) if g is None else g.to_dense()).flatten() for g, p in pairs]
            return traced._replace(value=traced.value.detach()), torch.cat(grads).detach()

        with fork_rng(x.device), without_cudnn():  # cuDNN's RNNs have no backward pass in evaluation mode
            return self.with_format_fallback(differentiate)

    def statistics(self, x: Tensor, batches: Sequence[Any], buffers: Buffers) -> Buffers:
        """Return new buffers with the BatchNorm statistics of the model x (d,), estimated on the input `batches`."""

        def estimate() -> Buffers:
            replica = self.replica()
            pieces = self.layout.pieces(x.detach().clone())
            with replica.restoring():
                return replica.statistics(
                    pieces, buffers, batches, lambda inputs: self.forward(replica, cloned(inputs))
                )

        return self.with_format_fallback(estimate)

    @contextlib.contextmanager
    def at_copy(self, replica: Replica, x: Tensor) -> Generator[None]:
        """Temporarily set the replica's parameters to a copy of x (d,), which is freed on exit."""
        with replica.restoring(), replica.at(self.layout.pieces(x.detach().clone())):
            yield

    def forward(self, replica: Replica, inputs: Any, call: Callable[..., Any] = call_module) -> Any:
        """Return the outputs of `call(replica.module, inputs)`."""
        if self.autocast is None:
            return call(replica.module, inputs)
        with torch.autocast(self.layout.device.type, self.autocast):
            return widened(call(replica.module, inputs))

    def replica(self, name: Hashable = 0, training: bool = True) -> Replica:
        """Return the working copy of this name. Passes that overlap need different ones."""
        if (name, training) not in self._replicas:
            replica = self._replicas[name, training] = Replica(self.model, training)
            for module in replica.module.modules():
                if self.channels_last and isinstance(module, nn.Conv2d):
                    module.register_forward_pre_hook(_channels_last)
        return self._replicas[name, training]

    def with_format_fallback[T](self, run: Callable[[], T]) -> T:
        """Call `run()`. If it fails only in the channels-last format, as `view` can, stop using that format from now on."""
        if not self.channels_last:
            return run()
        try:
            return run()
        except RuntimeError as error:
            if is_out_of_memory(error):
                raise
        before = self._replicas
        self._replicas = {}
        self.channels_last = False
        try:
            return run()
        except Exception:
            self._replicas = before
            self.channels_last = True
            raise


def backward(loss: Tensor, parameters: Sequence[Tensor]) -> list[Tensor | None]:
    """Return the gradients of the parameters, None for unused ones. Reentrant checkpointing requires the use of `backward`."""
    loss.backward()
    grads = [p.grad for p in parameters]
    for p in parameters:
        p.grad = None
    return grads


@contextlib.contextmanager
def without_cudnn() -> Generator[None]:
    """Temporarily disable cuDNN. `cudnn.flags` would also reset other settings, and raises once `fp32_precision` is set."""
    was_enabled = torch.backends.cudnn.enabled
    torch.backends.cudnn.enabled = False
    try:
        yield
    finally:
        torch.backends.cudnn.enabled = was_enabled


def _channels_last(conv: Any, args: tuple[Any, ...]) -> tuple[Any, ...]:
    """Give a convolution its input in the channels-last format, unless transposing its weights to match would cost more."""
    if args and isinstance(args[0], Tensor) and args[0].ndim == 4:
        weights = conv.out_channels * conv.in_channels // conv.groups * math.prod(conv.kernel_size)
        if weights > max(_WIDE, args[0].numel()):
            return args[0].contiguous(), *args[1:]
        return args[0].to(memory_format=torch.channels_last), *args[1:]
    return args
