"""Finds out in a trial pass what the choice of a path depends on."""

import contextlib
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from gossip import rng
from gossip.devices import fork_rng
from gossip.oracle.calls import Batch, cloned
from gossip.oracle.objective import Objective
from gossip.oracle.probing import uncompiled
from gossip.oracle.replica import Buffers, stamp
from gossip.oracle.runner import Runner, backward
from gossip.state.layout import Layout

# A parameter with at least this number of elements gives up its gradient as soon as that is computed.
STREAMED = 1 << 18


class Profile(NamedTuple):
    """The properties of a model that a trial forward and backward pass reveals."""

    nbytes: int  # the bytes saved for the backward pass
    tensors: int  # the number of tensors saved for the backward pass
    precision: float  # the largest relative rounding error of their dtypes, which shows the model's own autocast
    draws: bool  # whether the forward pass uses torch's random numbers
    serial: bool  # whether other random numbers are used, whose order threads would change
    buffers: Buffers  # the buffers after the pass
    writes_buffers: bool  # whether there are others among them than those that it was given
    writes_parameters: bool
    reads_autograd: bool  # whether the model or the loss reads `requires_grad`, `grad_fn` or `is_leaf`


def take_profile(runner: Runner, loss: Objective, x: Tensor, batch: Batch, buffers: Buffers) -> Profile:
    """Run a trial pass at x (d,) and return its `Profile`. Parameters, buffers and torch's generators stay unchanged."""
    with torch.inference_mode(False):
        return runner.with_format_fallback(partial(_run_trial, runner, loss, x, batch, buffers))


def _run_trial(runner: Runner, loss: Objective, x: Tensor, batch: Batch, buffers: Buffers) -> Profile:
    saved_bytes: dict[int, int] = {}
    dtypes = {runner.autocast or x.dtype}

    def record_size(t: Tensor) -> Tensor:
        dtypes.add(t.dtype)
        if t.layout == torch.strided:
            saved_bytes[t.data_ptr()] = t.nbytes
        return t.detach()

    replica = runner.replica()
    host_state = rng.host_generators()
    inputs, targets = cloned(batch)
    named = {name: p for name, p in replica.module.named_parameters() if p.layout == torch.strided}
    with (
        fork_rng(x.device),
        uncompiled(),
        torch.enable_grad(),
        replica.holding(buffers, thorough=True) as written,
        replica.at(runner.layout.pieces(x.detach().clone())),
    ):
        before = {name: p.data for name, p in named.items()}
        stamps = {name: stamp(p) for name, p in named.items()}
        rng_before = rng.get_torch_state(x.device)
        with torch.autograd.graph.saved_tensors_hooks(record_size, lambda t: t), _AutogradReads() as reads:
            value = loss(partial(runner.forward, replica), inputs, targets).sum()
        rng_after_forward = rng.get_torch_state(x.device)
        with contextlib.ExitStack() as hooks:
            for i in list_large(runner.layout):
                hooks.enter_context(replica.parameters[i].register_post_accumulate_grad_hook(_drop_gradient))
            backward(value, replica.parameters)
        serial = not torch.equal(rng_after_forward[0], torch.get_rng_state()) or host_state != rng.host_generators()
        changed = [name for name, p in named.items() if stamp(p) != stamps[name]]
    for name in changed:
        owner = replica.module.get_submodule(name.rpartition(".")[0])
        p = named[name]
        old = before[name]
        only_moved = p.data_ptr() != old.data_ptr() and torch.equal(p, old)  # as by an RNN's flatten_parameters
        if not (p.requires_grad or only_moved) and getattr(owner, "max_norm", None) is None:
            raise ValueError(
                f"The forward pass writes the frozen parameter {name!r}. All simulated workers share frozen parameters. "
                "Make it a buffer with register_buffer, so that each worker has its own."
            )
    draws = not all(map(torch.equal, rng_before, rng_after_forward))
    writes_buffers = written.keys() != buffers.keys()
    nbytes = sum(saved_bytes.values())
    precision = max(torch.finfo(dtype).eps for dtype in dtypes if dtype.is_floating_point)
    return Profile(
        nbytes, len(saved_bytes), precision, draws, serial, written, writes_buffers, bool(changed), reads.found
    )


def list_large(layout: Layout) -> list[int]:
    """Return the indices of the parameters that reach `STREAMED`."""
    return [i for i, size in enumerate(layout.sizes) if size >= STREAMED]


def _drop_gradient(parameter: Tensor) -> None:
    """Free a parameter's gradient, so that a trial pass never holds all gradients at once."""
    parameter.grad = None


class _AutogradReads(TorchFunctionMode):
    """Notes whether code asks if autograd tracks a tensor, and gets a yes. Under vmap, the answer is always no."""

    found = False

    def __torch_function__(self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None) -> Any:
        attribute = None if torch.compiler.is_compiling() else getattr(func, "__self__", None)
        if any(attribute is getattr(Tensor, name) for name in ("requires_grad", "grad_fn", "is_leaf")):
            self.found |= args[0].requires_grad
        return func(*args, **(kwargs or {}))
