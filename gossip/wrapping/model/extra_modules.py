"""Averages modules that no wrapped optimizer trains, such as a moving average of the weights, for the length of a block."""

import contextlib
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import torch
from torch import Tensor, nn

from gossip.network.transports.transport import Transport
from gossip.state.buffers import _view_buffers, find_mixable, get_writable_view
from gossip.wrapping.model.averaging import average_buffers_
from gossip.wrapping.model.changes import compute_checksum, has_plain_values
from gossip.wrapping.model.parameters import local_shard


def list_modules(also: object) -> list[nn.Module]:
    """Return the `also` argument of `average_model` as a list of modules. Raise `TypeError` for anything else."""
    modules: list[Any] = [also]
    if isinstance(also, Iterable) and not isinstance(also, nn.Module | str):
        modules = list(also)
    for module in modules:
        if not isinstance(module, nn.Module):
            raise TypeError(f"also must hold nn.Module objects, got {type(module).__name__}.")
    return modules


@contextlib.contextmanager
def averaged_modules(
    modules: list[nn.Module], skipped: Iterable[Tensor], transport: Transport, average: Callable[[Tensor], Tensor]
) -> Iterator[None]:
    """Within this context, average the modules' floating-point parameters and buffers over all ranks. Every rank must enter it.

    Parameters that are equal at all workers, such as a frozen base model, are neither sent nor copied.

    Args:
        skipped: tensors that are averaged already.
        average: overwrites a tensor with its mean over the workers, and returns it.
    """
    if not modules:
        yield
        return
    combined = nn.ModuleList(modules)  # It lists shared tensors only once.
    skipped = set(skipped)
    parameters = {
        name: local_shard(p).data
        for name, p in combined.named_parameters()
        if p not in skipped and p.is_floating_point() and has_plain_values(p)
    }
    buffers = _view_buffers(combined)
    checksums = {name: compute_checksum(values) for name, values in parameters.items()}
    first, *others = transport.gather(checksums, "average_model: compare the modules")
    if any(other.keys() != first.keys() for other in others):
        raise ValueError("average_model(also=…) must get the same modules at every rank, but their parameters differ.")
    differing = [name for name in first if any(other[name] != first[name] for other in others)]

    own_parameters = {name: parameters[name].clone() for name in differing}
    own_buffers = {name: buffers[name].clone() for name in find_mixable(combined)}
    try:
        with torch.no_grad():
            for name in differing:
                values = parameters[name]
                values.copy_(average(values.to(torch.promote_types(values.dtype, torch.float32), copy=True)))
        separate = {name: b for name, b in buffers.items() if combined.get_buffer(name) not in skipped}
        average_buffers_(separate, transport, average)
        yield
    finally:
        with torch.no_grad():
            for name, values in own_parameters.items():
                local_shard(combined.get_parameter(name)).data.copy_(values)
            for name, values in own_buffers.items():
                get_writable_view(combined.get_buffer(name)).copy_(values)


def averaged_after_eval(
    models: Iterable[nn.Module | None],
    params: Iterable[Tensor],
    transport: Transport,
    average: Callable[[Tensor], Tensor],
) -> contextlib.AbstractContextManager[None]:
    """Return a context that averages what the models' own `eval()` has loaded, such as each worker's moving average.

    Every rank must call it, after `params` were averaged and the models got their modes back. If these parameters differ
    again, `eval()` has replaced them.
    """
    averaged = set(params)
    modules = [module for model in models if model is not None for module in model.modules()]
    modules = [m for m in modules if type(m).train is not nn.Module.train and not averaged.isdisjoint(m.parameters())]
    if not modules:
        return contextlib.nullcontext()
    modes = [module.training for module in modules]
    held = list(nn.ModuleList(module for module in modules if not module.training).parameters())
    checksums = [compute_checksum(local_shard(p).data) for p in held if p in averaged and has_plain_values(p)]
    all_modes, all_checksums = zip(*transport.gather((modes, checksums), "average_model: compare after eval()"))
    if any(other != modes for other in all_modes) or all(other == checksums for other in all_checksums):
        return contextlib.nullcontext()
    skipped = [p for module in modules for p in module.parameters() if p not in averaged]
    return averaged_modules(modules, skipped, transport, average)
