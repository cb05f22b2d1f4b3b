"""Helpers that inspect parameters, including sharded ones, and the optimizer that holds them."""

import gc
from collections.abc import Iterable
from numbers import Real
from operator import methodcaller
from typing import Any

import torch
from torch import Tensor, nn

from gossip.state.by_role import Combined


def is_sharded(p: Tensor) -> bool:
    """Return whether a parameter is sharded over several ranks (a DTensor)."""
    return hasattr(p, "to_local")


def local_shard(p: Any) -> Tensor:
    """Return this rank's shard of a sharded tensor, or any other tensor unchanged."""
    return p.to_local() if is_sharded(p) else p


def list_addresses(tensors: Iterable[Tensor]) -> list[int]:
    """Return the address of each tensor. Comparing two such lists takes less time than a loop over the tensors."""
    return list(map(methodcaller("data_ptr"), tensors))


def find_instances[T](*bases: type[T]) -> list[T]:
    """Return all objects of the process that are instances of these classes, which must be written in Python."""
    classes = list(bases)
    for parent in classes:  # the list grows by the subclasses
        classes += parent.__subclasses__()
    return [thing for thing in gc.get_referrers(*classes) if type(thing) in classes]  # an instance refers to its class


def find_immovable(params: Iterable[Tensor]) -> set[Tensor]:
    """Return the parameters on an accelerator that must keep their memory.

    A captured graph reads fixed addresses, and does not tell which. So no parameter moves while the process has a graph.
    Neither does one that is part of a larger buffer, as cuDNN needs all weights of an RNN in one.
    """
    on_device = [p for p in params if not p.is_cpu and not is_sharded(p)]
    if on_device and find_instances(torch.cuda.CUDAGraph, getattr(torch.accelerator, "Graph", torch.cuda.CUDAGraph)):
        return set(on_device)
    return {p for p in on_device if p.untyped_storage().nbytes() > p.nbytes}


def mesh_coordinates(params: list[Any]) -> list[int] | None:
    """Return the coordinates of this process in the device mesh of a sharded model, or None if it is not sharded."""
    for p in params:
        if is_sharded(p):
            return list(p.device_mesh.get_coordinate())
    return None


def with_own_storage(view: Tensor) -> Tensor:
    """Return a tensor that shares the memory of `view`, but whose storage covers only the viewed elements.

    `torch.save` writes whole storages, so without this, saving one layer would save the whole row.

    >>> row = torch.zeros(10)
    >>> with_own_storage(row[2:4]).add_(1).untyped_storage().nbytes(), row.sum()
    (8, tensor(2.))
    """
    begin = view.storage_offset() * view.element_size()
    storage = view.untyped_storage()[begin : begin + view.nbytes]
    return view.new_empty(0).set_(storage, 0, view.shape, view.stride())


def list_parameters(optimizer: torch.optim.Optimizer) -> list[Tensor]:
    """Return the parameters of all groups, in the optimizer's order."""
    return [p for group in optimizer.param_groups for p in group["params"]]


def parameter_names(optimizer: torch.optim.Optimizer, model: nn.Module | None) -> list[str]:
    """Return the names of the optimizer's parameters. A name is empty if neither the optimizer nor the model knows it."""
    known: dict[Tensor, str] = {}
    if model is not None:
        known = {p: name for name, p in model.named_parameters()}
    for group in optimizer.param_groups:
        known |= dict(zip(group["params"], group.get("param_names", ())))
    return [known.get(p, "") for p in list_parameters(optimizer)]


def numeric_options(optimizer: torch.optim.Optimizer) -> dict[str, str]:
    """Return the numerical options of all parameter groups as strings, by name.

    >>> numeric_options(torch.optim.SGD([torch.zeros(1)], lr=0.5))["lr of parameter group 0"]
    '0.5'
    """
    options = {}
    for i, group in enumerate(optimizer.param_groups):
        for name, value in group.items():
            if isinstance(value, Tensor) and value.numel() == 1:
                options[f"{name} of parameter group {i}"] = str(value.item())
            elif isinstance(value, Real | tuple):
                options[f"{name} of parameter group {i}"] = str(value)
    return options


def is_torch_optimizer(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether the optimizer's `step` comes from `torch.optim`, and so treats each parameter separately."""
    if type(optimizer) is Combined:
        return all(map(is_torch_optimizer, optimizer.optimizers))
    return type(optimizer).step.__module__.startswith("torch.optim.")
