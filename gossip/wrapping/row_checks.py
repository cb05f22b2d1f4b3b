"""Checks that refuse parameters which one row cannot represent."""

import inspect
import itertools
import re
import weakref
from functools import partial
from numbers import Real
from typing import Any

import torch
from torch import Tensor, nn

from gossip.state.by_role import Combined
from gossip.state.optimizer import refuse_unless_row_wise

WRAPPED: "weakref.WeakSet[torch.optim.Optimizer]" = weakref.WeakSet()


def sharded(p: Tensor) -> bool:
    """Whether a parameter is a shard of a larger one (DTensor)."""
    return hasattr(p, "to_local")


def local(p: Any) -> Tensor:
    """A sharded tensor's own shard; any other tensor as it is."""
    return p.to_local() if sharded(p) else p


def is_torch_own(optimizer: torch.optim.Optimizer) -> bool:
    """Whether the optimizer's step is one of `torch.optim`, which treats each parameter of its groups separately."""
    if type(optimizer) is Combined:
        return all(map(is_torch_own, optimizer.optimizers))
    return type(optimizer).step.__module__.startswith("torch.optim.")


def with_own_storage(view: Tensor) -> Tensor:
    """A tensor in the same memory, whose storage is only that part. So `torch.save` of a part of a model saves no more than it.

    >>> row = torch.zeros(10)
    >>> with_own_storage(row[2:4]).add_(1).untyped_storage().nbytes(), row.sum()
    (8, tensor(2.))
    """
    begin = view.storage_offset() * view.element_size()
    return view.new_empty(0).set_(view.untyped_storage()[begin : begin + view.nbytes], 0, view.shape, view.stride())


def shard_of(params: list[Any]) -> list[int] | None:
    """The coordinates of this process in the mesh of a sharded model, else None."""
    return next((list(p.device_mesh.get_coordinate()) for p in params if sharded(p)), None)


def names_of(optimizer: torch.optim.Optimizer, model: nn.Module | None) -> list[str]:
    """The parameters' names, each empty if neither the optimizer nor the model knows it."""
    known = {} if model is None else {p: name for name, p in model.named_parameters()}
    for group in optimizer.param_groups:
        known |= dict(zip(group["params"], group.get("param_names", ())))
    return [known.get(p, "") for group in optimizer.param_groups for p in group["params"]]


def refuse_second_wrap(optimizer: torch.optim.Optimizer) -> None:
    if optimizer in WRAPPED:
        raise ValueError(
            f"This {type(optimizer).__name__} was wrapped before. Its state belongs to that run. Build a new optimizer "
            "over the parameters and wrap that one."
        )


def refuse_what_is_no_row(params: list[Tensor], names: list[str]) -> None:
    """Refuse parameters that are lazy, without numbers, complex, or overlap in memory."""
    for i, (p, name) in enumerate(zip(params, names)):
        label = f"parameter {i}{f', {name},' if name else ''}"
        if nn.parameter.is_lazy(p):
            raise ValueError(
                f"{label} is lazy and has no shape yet. A row needs its size. Run one batch through the model, then wrap."
            )
        if p.is_meta:
            raise ValueError(
                f"{label} is on the meta device and holds no numbers. Initialise or load the model, then wrap."
            )
        if p.is_complex() and p.requires_grad:
            raise ValueError(
                f"{label} of shape {tuple(p.shape)} is {p.dtype}. Rows hold real numbers. Keep its real view, "
                "nn.Parameter(torch.view_as_real(p)), and use torch.view_as_complex of it in forward."
            )
    _refuse_shared_memory(params, names)


def _refuse_shared_memory(params: list[Tensor], names: list[str]) -> None:
    """Each parameter gets its own columns of the row, so no two may overlap in memory."""
    spans = []
    for i, (p, name) in enumerate(zip(params, names)):
        own = local(p)
        last = sum((size - 1) * stride for size, stride in zip(own.shape, own.stride()))
        if p.requires_grad and p.numel():
            label = f"parameter {i}{f', {name},' if name else ''}"
            spans.append((own.data_ptr(), own.data_ptr() + (last + 1) * own.element_size(), label))
    spans.sort()
    for (_, end, one), (start, _, other) in itertools.pairwise(spans):
        if start < end:
            first, second = sorted((one, other), key=lambda label: int(re.findall("[0-9]+", label)[0]), reverse=True)
            raise ValueError(
                f"{first} shares memory with {second}. Each would get its own columns of the row. Tie them by using one "
                "nn.Parameter in both modules."
            )


def options_of(optimizer: torch.optim.Optimizer) -> dict[str, str]:
    """The numerical options of all parameter groups, by name.

    >>> options_of(torch.optim.SGD([torch.zeros(1)], lr=0.5))["lr of parameter group 0"]
    '0.5'
    """
    return {
        f"{name} of parameter group {i}": str(value.item() if isinstance(value, Tensor) else value)
        for i, group in enumerate(optimizer.param_groups)
        for name, value in group.items()
        if isinstance(value, Real | tuple) or (isinstance(value, Tensor) and value.numel() == 1)
    }


def facts(row: Any, algorithm: Any) -> dict[str, Any]:
    """The facts that must be equal at all workers, by name: parameters, buffers, optimizer and algorithm."""
    named = {"model=": "not given" if row.model is None else "given", "optimizer": type(row.optimizer).__name__}
    named |= {
        f"parameter {i}": f"{name} {tuple(local(p).shape)} {p.dtype}".lstrip()
        for i, (name, p) in enumerate(zip(row.names, row.every))
    }
    named |= {f"frozen parameter or buffer {i}": f"{tuple(b.shape)} {b.dtype}" for i, b in enumerate(row.rest)}
    order = iter(row.layout.strides)
    for i, p in enumerate(row.every):
        if not row.holds(p):
            named[f"parameter {i}"] += " frozen"
        elif (stride := next(order)) != torch.empty(local(p).shape, device="meta").stride():
            named[f"parameter {i}"] += f" in memory by strides {stride}"
    if algorithm.averages_all and not algorithm.steps_locally:  # replicas stay equal only by taking equal steps
        named |= options_of(row.optimizer)
    return named | {"algorithm": re.sub(" at 0x[0-9a-f]+", "", repr(algorithm))}


def refuse_unless_element_wise(optimizer: torch.optim.Optimizer, like: Tensor) -> None:
    """Refuse optimizers such as Muon or Adafactor, which would treat each shard as a whole matrix."""
    kind = type(optimizer)
    options = {k: v for k, v in optimizer.defaults.items() if k in inspect.signature(kind).parameters}
    try:
        refuse_unless_row_wise(partial(kind, **options), like)
    except ValueError as error:
        raise ValueError(
            f"{kind.__name__} cannot step sharded parameters. Each process steps its own shard, so the optimizer must be "
            f"element-wise. Use SGD or Adam. {error}"
        ) from error
