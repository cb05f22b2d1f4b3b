"""Captures and restores the user's side of a `WorkerState`: the inner optimizer, and the model's buffers."""

from typing import Any

import torch
from torch import Tensor

from gossip.checkpoint.description import describe
from gossip.checkpoint.state import WorkerState
from gossip.network.transports.transport import Transport
from gossip.state.buffers import dense, written
from gossip.wrapping.model_row import ModelRow


def layout_of(row: ModelRow) -> dict[str, Any]:
    """The description of a row's model, see `gossip.checkpoint.description`."""
    trained = [(name, p) for name, p in zip(row.names, row.every) if row.holds(p)]
    return describe(trained, row.layout.strides, row.model, () if row.model is None else dense(row.model))


def capture(row: ModelRow) -> dict[str, Any]:
    """The fields of a `WorkerState` that are the same under both clocks, as views."""
    optimizer: Any = row.optimizer
    with row.in_place():
        if _is_partitioned(optimizer):
            inner = torch.optim.Optimizer.state_dict(optimizer) | {"partition": optimizer.optim.state_dict()}
        else:
            inner = optimizer.state_dict()
    return {
        "inner": inner,
        "names": list(row.names),
        "shapes": row.shapes,
        "layout": layout_of(row),
        "buffers": row.buffers,
        "frozen": row.frozen,
        "last_step": 0.0 if row.writes is None else float(row.writes.last_step),
    }


def restore(row: ModelRow, state: WorkerState) -> None:
    """Load the user's optimizer and the buffers from a state that `fitted` has returned."""
    optimizer: Any = row.optimizer
    with row.in_place():
        if _is_partitioned(optimizer) and "partition" in state.inner:
            torch.optim.Optimizer.load_state_dict(optimizer, state.inner)
            optimizer.optim.load_state_dict(state.inner["partition"])
        else:
            optimizer.load_state_dict(state.inner)
        for p, moments in optimizer.state.items():
            if isinstance(p, Tensor) and isinstance(moments, dict):
                moments.update({name: _in_format_of(p, value) for name, value in moments.items()})
    if row.writes is not None:
        row.writes.resume(state.last_step if state.steps else 0.0)
    if state.layout is not None:
        load_buffers(row, dict(zip(state.layout["buffers"], state.buffers or ())))


def broadcast_state(optimizer: torch.optim.Optimizer, transport: Transport, device: torch.device) -> dict[str, Any]:
    """The state dict of rank 0's optimizer. Every rank must call it, and then load the result.

    The moments are sent one by one, and into the memory of a rank's own moments where they fit, so no copy of all is needed.
    """
    what = "start all with the optimizer of rank 0"
    saved = optimizer.state_dict() if transport.rank == 0 or len(optimizer.state) else {}
    own = {
        (key, name): value
        for key, entries in saved.get("state", {}).items()
        if isinstance(entries, dict)
        for name, value in entries.items()
        if type(value) is Tensor and value.layout == torch.strided and value.ndim
    }
    outline = None
    if transport.rank == 0:
        rest = dict(saved.get("state", {}))
        for key, name in own:
            rest[key] = rest[key] | {name: None}
        kinds = [[key, name, list(t.shape), t.new_empty(0, device="cpu")] for (key, name), t in own.items()]
        outline = [saved | {"state": rest} if own else saved, kinds]
    state, kinds = transport.deal([outline] * transport.size, what)
    for key, name, shape, like in kinds:
        moment = own.get((key, name))
        if moment is None or (list(moment.shape), moment.dtype) != (list(shape), like.dtype):
            moment = like.new_empty(shape, device=device)
        state["state"][key][name] = transport.broadcast_(moment, what=what)
    return state


def copied_buffers(row: ModelRow) -> dict[str, Tensor]:
    """Copies of the model's buffers by name."""
    return {} if row.model is None else {name: written(buffer).clone() for name, buffer in dense(row.model).items()}


@torch.no_grad()
def load_buffers(row: ModelRow, buffers: dict[str, Tensor]) -> None:
    """Overwrite the model's buffers of these names, whatever size they have now."""
    if row.model is None:
        return
    for name, saved in buffers.items():
        path, _, last = name.rpartition(".")
        module = row.model.get_submodule(path)
        buffer = getattr(module, last)
        if buffer is not None and written(buffer).shape == saved.shape:
            written(buffer).copy_(saved)
        else:  # it gets its size in the forward pass, as in an observer of quantization
            setattr(module, last, saved.to(row.x.device if buffer is None else buffer.device, copy=True))


def _is_partitioned(optimizer: Any) -> bool:
    """ZeroRedundancyOptimizer: its own state dict is that of the last consolidation, and exists at one rank only."""
    return hasattr(optimizer, "consolidate_state_dict") and hasattr(optimizer, "optim")


def _in_format_of(p: Tensor, moment: Any) -> Any:
    """A moment in the memory format of its parameter, which fused optimizers take for granted."""
    if type(moment) is not Tensor or moment.is_sparse or moment.shape != p.shape or moment.stride() == p.stride():
        return moment
    return torch.empty_like(p, dtype=moment.dtype, device=moment.device).copy_(moment)
