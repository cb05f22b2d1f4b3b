"""The user's side of a `WorkerState`: the inner optimizer, the rest of the model, and the description of its parameters."""

import contextlib
import weakref
from collections.abc import Iterable, Iterator
from typing import Any

import torch
from torch import Tensor, nn

from gossip.checkpoint.description import describe_model, strip_wrappers
from gossip.checkpoint.schema import digest_beginning
from gossip.checkpoint.state import WorkerState
from gossip.state.buffers import get_dense_buffers, get_writable_view
from gossip.wrapping.model.model_row import ModelRow
from gossip.wrapping.model.parameters import local_shard

_RESTORED: "weakref.WeakSet[ModelRow]" = weakref.WeakSet()  # the rows that have loaded a state


def capture_row(row: ModelRow) -> dict[str, Any]:
    """Return the fields of a `WorkerState` that both clocks share. The tensors are views."""
    optimizer: Any = row.optimizer
    with row.in_place():
        if is_partitioned(optimizer):
            inner = torch.optim.Optimizer.state_dict(optimizer) | {"partition": optimizer.optim.state_dict()}
        else:
            inner = optimizer.state_dict()
    watcher = row.weights.watcher
    changed = row.changes.find_changed(skipped=[*row.params, *row.saved_elsewhere])
    layout = describe_layout(row)
    if changed:
        strides = [local_shard(p).stride() for p in changed.values()]
        layout["changed"] = describe_model(changed.items(), strides, row.model, ())["parameters"]
    return {
        "inner": inner,
        "names": list(row.names),
        "shapes": parameter_shapes(row),
        "layout": layout,
        "buffers": row.buffers,
        "changed_parameters": {name: local_shard(p).data for name, p in changed.items()},
        "frozen": frozen_digests(row, saved=[*changed.values(), *row.saved_elsewhere]),
        "last_step": 0.0 if watcher is None else float(watcher.last_step),
    }


def restore_row(row: ModelRow, state: WorkerState) -> None:
    """Load the user's optimizer, the buffers and the changed parameters from a state that `fit_to_row` has returned."""
    optimizer: Any = row.optimizer
    with row.in_place():
        if is_partitioned(optimizer) and "partition" in state.inner:
            torch.optim.Optimizer.load_state_dict(optimizer, state.inner)
            optimizer.optim.load_state_dict(state.inner["partition"])
        else:
            optimizer.load_state_dict(state.inner)
        for p, moments in optimizer.state.items():
            if isinstance(p, Tensor) and isinstance(moments, dict):
                moments.update({name: _match_memory_format(p, value) for name, value in moments.items()})
    if row.weights.watcher is not None:
        row.weights.watcher.load_last_step(state.last_step if state.steps else 0.0)
    if state.layout is not None:
        _load_buffers(row, dict(zip(state.layout["buffers"], state.buffers or ())))
    _load_changed_parameters(row, state.changed_parameters)
    _RESTORED.add(row)


def _load_changed_parameters(row: ModelRow, saved: dict[str, Tensor]) -> None:
    """Overwrite the parameters, except those that another optimizer has loaded from its own, perhaps newer, checkpoint."""
    current = row.changes.list_parameters()
    others = list(_RESTORED)
    for name, values in saved.items():
        if current[name].requires_grad and any(other.shows(current[name]) for other in others):
            continue
        memory = local_shard(current[name]).data
        if 0 in memory.stride() and memory.numel() > 1:  # it is expanded, and cannot be written
            current[name].data = values.to(memory, copy=True)
        else:
            memory.copy_(values)
    row.changes.mark_loaded(saved)


def describe_layout(row: ModelRow, model: nn.Module | None = None) -> dict[str, Any]:
    """Describe the row's model, or a larger `model` that contains it. See `gossip.checkpoint.description`."""
    if model is None:
        model = row.model
    trained = [(name, p) for name, p in zip(row.names, row.all_params) if row.holds(p)]
    buffers = () if model is None else get_dense_buffers(model)
    return describe_model(trained, row.layout.strides, model, buffers)


def parameter_shapes(row: ModelRow) -> list[tuple[int, ...]]:
    """Return the local shapes of all parameters, in the optimizer's order."""
    return [tuple(local_shard(p).shape) for p in row.all_params]


def frozen_digests(row: ModelRow, saved: Iterable[Tensor] = ()) -> dict[str, str]:
    """Return a digest of the first elements of each parameter outside the row, by name. The `saved` ones get an empty digest."""
    named = [(name or f"parameter {i}", p) for i, (name, p) in enumerate(zip(row.names, row.all_params))]
    if row.model is not None:
        tracked = row.changes.list_parameters()  # it has the shards, also while FSDP2 shows whole parameters
        names = [name for name, _ in row.model.named_parameters() if strip_wrappers(name) in tracked]
        named += [(name, tracked[strip_wrappers(name)]) for name in names]
    saved = set(saved)
    return {name: "" if p in saved else digest_beginning(local_shard(p)) for name, p in named if not row.holds(p)}


def untrained_parameters(row: ModelRow) -> list[Tensor]:
    """Return writable views of the parameters that the optimizer does not train."""
    params = list(row.all_params)
    if row.model is not None:
        params += row.model.parameters()
    untrained = dict.fromkeys(p for p in params if not row.holds(p))
    return [get_writable_view(local_shard(p).data) for p in untrained]


def tensors_outside_row(row: ModelRow) -> list[Tensor]:
    """Return the model's tensors that are not in the row: parameters that the optimizer does not train, and buffers."""
    return [*untrained_parameters(row), *row.buffers]


@contextlib.contextmanager
def restoring_buffers(row: ModelRow) -> Iterator[None]:
    """Restore the model's buffers to their current values when the context ends."""
    saved = {}
    if row.model is not None:
        saved = {name: get_writable_view(buffer).clone() for name, buffer in get_dense_buffers(row.model).items()}
    try:
        yield
    finally:
        _load_buffers(row, saved)


@torch.no_grad()
def _load_buffers(row: ModelRow, buffers: dict[str, Tensor]) -> None:
    """Load `buffers` into the model by name, and replace any buffer whose shape differs."""
    if row.model is None:
        return
    for name, saved in buffers.items():
        path, _, last = name.rpartition(".")
        module = row.model.get_submodule(path)
        buffer = getattr(module, last)
        if buffer is not None and get_writable_view(buffer).shape == saved.shape:
            get_writable_view(buffer).copy_(saved)
        else:  # it gets its size in the forward pass, as in an observer of quantization
            device = row.x.device if buffer is None else buffer.device
            setattr(module, last, saved.to(device, copy=True))


def is_partitioned(optimizer: Any) -> bool:
    """Return whether this is a ZeroRedundancyOptimizer.

    Its `state_dict()` cannot be used: it is that of the last consolidation, and exists at one rank only.
    """
    return hasattr(optimizer, "consolidate_state_dict") and hasattr(optimizer, "optim")


def _match_memory_format(p: Tensor, moment: Any) -> Any:
    """Return an optimizer's `moment` in the memory format of its parameter `p`, which fused optimizers assume."""
    if type(moment) is not Tensor or moment.is_sparse or moment.shape != p.shape or moment.stride() == p.stride():
        return moment
    return torch.empty_like(p, dtype=moment.dtype, device=moment.device).copy_(moment)
