"""Fits a saved state to the model that is to load it: parameters and buffers are matched by name."""

import logging
import math
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn

from gossip.checkpoint.description import strip_wrappers, view_parameters
from gossip.checkpoint.lazy import map_tensors
from gossip.checkpoint.migrations import assume_layout, lists_frozen, upgrade_leaves
from gossip.checkpoint.schema import CheckpointError
from gossip.checkpoint.state import WorkerState
from gossip.wrapping.model.model_row import ModelRow
from gossip.wrapping.model.parameters import local_shard
from gossip.wrapping.model.row_state import describe_layout, frozen_digests, parameter_shapes

log = logging.getLogger("gossip")
INTEGRATIONS = (
    "A framework gives rank 0's state to all: use gossip.integrations.lightning.GossipStrategy, "
    "gossip.integrations.transformers.GossipTrainer or gossip.integrations.accelerate.prepare"
)
STRICT = "To get a CheckpointError instead, load with strict=True."


class StateMismatch(CheckpointError):
    """Raised if a saved state belongs to another model, optimizer or algorithm. `reason` says how they differ."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason

    def __str__(self) -> str:
        return f"The state dict does not fit: {self.reason}. Load it into the same algorithm and model."


def fit_to_row(
    state: WorkerState, row: ModelRow, leaves: dict[str, Tensor], kinds: dict[str, str], local_steps: int = 1
) -> WorkerState:
    """Return a copy of a saved state, converted to this run's tensors, parameter order and buffer names.

    Args:
        row: the parameters of this run.
        leaves: the tensors of its algorithm.
        kinds: the classes of the algorithm's own optimizers.

    Raises:
        StateMismatch: the state cannot be loaded into this run.
    """
    state = replace(state, leaves=upgrade_leaves(state.leaves, leaves, state.version, state.steps, local_steps))
    here = {name: (tuple(leaf.shape), leaf.dtype) for name, leaf in leaves.items()}
    there = {name: (tuple(leaf.shape), leaf.dtype) for name, leaf in state.leaves.items()}
    advice = ""
    if len(state.inner.get("param_groups", ())) > len(row.optimizer.param_groups):
        advice = (
            ". The saved optimizer has more parameter groups: call add_param_group before you load or enter epochs()"
        )
    for name in here | there:
        if here.get(name) != there.get(name):
            reason = f"{name} is {there.get(name, 'missing')} as saved and {here.get(name, 'missing')} here"
            raise StateMismatch(reason + advice)
    saved_kinds = {name: plain["kind"] for name, (_, plain) in state.optimizers.items()}
    if saved_kinds != kinds:
        raise StateMismatch(
            f"the algorithm's optimizers are {saved_kinds or 'none'} as saved and {kinds or 'none'} here"
        )
    layout = describe_layout(row)
    order = _match_parameters(state.names, row.names)
    if state.shapes:
        for i, shape in enumerate(parameter_shapes(row)):
            saved = tuple(state.shapes[order[i]])
            if saved != shape:
                raise StateMismatch(f"parameter {row.names[i] or i} has shape {saved} as saved and {shape} here")
    inner = _reorder_optimizer(state.inner, row, order)
    positions = [order[i] for i, p in enumerate(row.all_params) if row.holds(p)]
    saved_layout = state.layout or assume_layout(vars(state), layout, positions, row.buffers)
    buffers = _match_buffers(state, row, saved_layout, layout["buffers"])
    state = _reorder_columns(state, row, saved_layout["parameters"], layout["parameters"], positions)
    state = replace(state, changed_parameters=_match_changed(state, row))
    return replace(state, inner=inner, layout=layout | {"buffers": dict.fromkeys(buffers)}, buffers=[*buffers.values()])


def find_saved_row(state: WorkerState, row: ModelRow) -> list[Tensor] | None:
    """Return the parameters that were in the row when `state` was saved, if they are a strict subset or superset of the row.

    Otherwise return None.
    """
    names = [name or f"parameter {i}" for i, name in enumerate(state.names)]
    held = [name not in state.frozen for name in names]
    if not lists_frozen(state.version) or len(held) != len(row.all_params) or sum(held) == len(row.params):
        return None
    order = _match_parameters(state.names, row.names)
    if [tuple(state.shapes[i]) for i in order] != parameter_shapes(row):
        return None
    params = [p for p, i in zip(row.all_params, order) if held[i]]
    if set(params) > set(row.params) or set(params) < set(row.params):
        return params
    return None


def _strip_prefixes(names: list[str]) -> list[str]:
    """Remove what wrappers add to names: the parts from torch.compile, and a prefix that all share, such as DDP's "module."."""
    paths = [strip_wrappers(name).split(".") for name in names]
    columns = list(zip(*(path[:-1] for path in paths)))
    shared = next((k for k, column in enumerate(columns) if len(set(column)) > 1), len(columns))
    return [".".join(path[shared:]) for path in paths]


def _match_parameters(saved: list[str], names: list[str]) -> list[int]:
    """Return, for each of the current parameter `names`, the index of the matching parameter in `saved`."""
    if saved and len(saved) != len(names):
        raise StateMismatch(f"there are {len(saved)} parameters as saved and {len(names)} here")
    there = _strip_prefixes(saved)
    here = _strip_prefixes(names)
    same = list(range(len(names)))
    if not (any(there) and any(here)):
        return same
    if there == here:
        return same
    position = {name: i for i, name in enumerate(there)}
    if len(position) == len(there) and position.keys() == set(here):
        return [position[name] for name in here]
    differing = [i for i in same if there[i] != here[i]]
    for i in differing:
        if here[i] and here[i] in position:
            raise StateMismatch(
                f"names and order both differ: parameter {i} is {saved[i]} as saved and {names[i]} here"
            )
    text = "The parameters have other names than the saved ones, and are matched by position: %s gets the values of %s."
    log.warning(text, names[differing[0]], saved[differing[0]])
    return same


def _reorder_optimizer(inner: dict[str, Any], row: ModelRow, order: list[int]) -> dict[str, Any]:
    """Return the saved state dict of the user's optimizer, with groups and moments in this run's parameter order."""
    moved = order != sorted(order)
    groups = row.optimizer.param_groups
    if not {"state", "param_groups"} <= inner.keys() or "partition" in inner:
        if moved:
            raise StateMismatch(
                f"the parameters are in another order, and {type(row.optimizer).__name__} saves by position"
            )
        return inner
    saved_sizes = [len(group["params"]) for group in inner["param_groups"]]
    sizes = [len(group["params"]) for group in groups]
    if sorted(saved_sizes) != sorted(sizes) or (saved_sizes != sizes and not moved):
        raise StateMismatch(f"parameter groups of {saved_sizes} parameters as saved and {sizes} here")
    saved_params = [(g, key) for g, group in enumerate(inner["param_groups"]) for key in group["params"]]
    ordered = iter(order)
    result = []
    for g, group in enumerate(groups):
        saved = [saved_params[next(ordered)] for _ in group["params"]]
        if len({source for source, _ in saved}) > 1:
            raise StateMismatch(f"the parameters of group {g} were saved in several groups")
        saved_group = inner["param_groups"][saved[0][0] if saved else g]
        options = {name: value for name, value in saved_group.items() if name != "param_names"}
        result.append(options | {"params": [key for _, key in saved]})  # torch pairs these with the parameters in turn
    return inner | {"param_groups": result}


def _reorder_columns(
    state: WorkerState, row: ModelRow, there: list[dict[str, Any]], here: list[dict[str, Any]], positions: list[int]
) -> WorkerState:
    """Return the state with the columns of its rows rearranged to this run's parameter order and memory format.

    `there` and `here` describe the parameters of the saved row and of this one. `positions` has the index of each of the latter
    among the saved optimizer's parameters.
    """
    place = {position: k for k, position in enumerate(sorted(positions))}
    sources = [place[position] for position in positions]
    if state.shapes and [entry["name"] for entry in there] != [state.names[i] for i in sorted(positions)]:
        raise StateMismatch("other parameters were frozen when it was saved")
    if sources == sorted(sources) and all(
        _significant_strides(a) == _significant_strides(b) for a, b in zip(there, here)
    ):
        return state

    def reorder(rows: Tensor) -> Tensor:
        if rows.numel() <= 1:
            return rows
        if rows.shape[-1] != row.layout.d:
            raise StateMismatch(
                "the parameters are in another order or memory format, and a fragment, a compressor's memory or a compressed "
                "message depends on the saved one"
            )
        result = torch.empty_like(rows, memory_format=torch.contiguous_format)
        saved = view_parameters(rows.contiguous(), there)
        for target, source in zip(view_parameters(result, here), sources):
            target.copy_(saved[source])
        return result

    return replace(
        state, **{name: map_tensors(reorder, getattr(state, name)) for name in ("leaves", "optimizers", "in_flight")}
    )


def _significant_strides(entry: dict[str, Any]) -> list[int]:
    """Return the strides that affect a parameter's memory layout: those of dimensions above 1, and none if it is empty."""
    return [stride for size, stride in zip(entry["shape"], entry["strides"]) if size > 1 and math.prod(entry["shape"])]


def _match_buffers(
    state: WorkerState, row: ModelRow, saved_layout: dict[str, Any], current: dict[str, list[str]]
) -> dict[str, Tensor]:
    """Return the saved buffers under their names in this model.

    A buffer of the model may have another size than the saved one, or be None until the first forward pass.
    """
    if state.buffers is None:
        return {}
    if current and not state.buffers and not saved_layout.get("keys"):
        log.warning(
            "The run was saved without model=, so its buffers are lost, and those of this model keep their values."
        )
        return {}
    reason = "the model has other buffers here, or model=… was given to wrap in one of the two"
    if row.model is not None:
        saved = dict(zip(saved_layout["buffers"], state.buffers, strict=True))
        named = _match_buffers_by_name(saved, saved_layout["buffers"], current, row.model)
        if named is not None:
            return named
        there = _strip_prefixes(list(saved))
        here = _strip_prefixes(list(current))
        if any(a != b and b in there for a, b in zip(there, here)):
            raise StateMismatch(f"{reason} ({', '.join(sorted(set(there) ^ set(here))[:4])})")
    if len(state.buffers) != len(current):
        raise StateMismatch(reason)
    if current:
        log.warning("The buffers have other names than the saved ones, and are matched by position.")
    for name, saved_buffer, buffer in zip(current, state.buffers, row.buffers):
        if saved_buffer.shape != buffer.shape and buffer.numel() > 1:  # a smaller one may not have its size yet
            raise StateMismatch(f"{name} has shape {tuple(saved_buffer.shape)} as saved and {tuple(buffer.shape)} here")
    return dict(zip(current, state.buffers))


def _match_buffers_by_name(
    saved: dict[str, Tensor], there: dict[str, list[str]], here: dict[str, list[str]], model: nn.Module
) -> dict[str, Tensor] | None:
    """Return the saved buffers under their names in `model`, or None if a persistent buffer on either side has no match.

    `there` and `here` map the names of the saved and of the current buffers to their state dict keys.
    """
    slots = [f"{path}.{name}".lstrip(".") for path, module in model.named_modules() for name in module._buffers]
    pairs: dict[str, str] = {}
    for names, shorten in (
        (slots, lambda names: map(strip_wrappers, names)),
        (list(here), _strip_prefixes),
        (slots, _strip_prefixes),
    ):
        known = dict(zip(shorten(names), names))
        found = {name: known[short] for name, short in zip(saved, shorten(list(saved))) if short in known}
        if len(found) > len(pairs):
            pairs = found
    if any(there[name] for name in there.keys() - pairs) or any(here[name] for name in here.keys() - pairs.values()):
        return None
    return {name: saved[saved_name] for saved_name, name in pairs.items()}


def _pair_changed(state: WorkerState, row: ModelRow) -> Iterator[tuple[str, str | None, str]]:
    """For each of `changed_parameters`, yield its saved name, its name in this model or None, and any difference in shape."""
    if not state.changed_parameters:
        return
    current = row.changes.list_parameters()
    saved_names = [strip_wrappers(name) for name in (*state.names, *state.frozen) if name]
    saved_names += state.changed_parameters
    stems = dict(zip(saved_names, _strip_prefixes(saved_names)))
    by_stem = dict(zip(_strip_prefixes(list(current)), current))
    for name, values in state.changed_parameters.items():
        here = name if name in current else by_stem.get(stems[name])
        misfit = ""
        if here is not None and values.shape != (shape := local_shard(current[here]).shape):
            misfit = f"parameter {here} has shape {tuple(values.shape)} as saved and {tuple(shape)} here"
        yield name, here, misfit


def check_changed(state: WorkerState, row: ModelRow) -> None:
    """Raise `StateMismatch` if one of the saved `changed_parameters` has another shape in this model."""
    for _, _, misfit in _pair_changed(state, row):
        if misfit:
            raise StateMismatch(misfit)


def _match_changed(state: WorkerState, row: ModelRow) -> dict[str, Tensor]:
    """Return the saved `changed_parameters` under their names in this model. Warn about and skip those that do not fit."""
    matched = {}
    for name, here, misfit in _pair_changed(state, row):
        if here is None:
            log.warning("The checkpoint holds %s, which is not loaded, as wrap got no model with this parameter.", name)
        elif misfit:
            log.warning("The %s. It is not in the optimizer, and keeps its values. %s", misfit, STRICT)
        else:
            matched[here] = state.changed_parameters[name]
    return matched


def check_frozen(state: WorkerState, row: ModelRow) -> None:
    """Raise `StateMismatch` if a frozen parameter, which `state` does not hold, had other values when that was saved."""
    saved, frozen = state.frozen, frozen_digests(row)
    there = dict(zip(_strip_prefixes(list(saved)), saved.values()))
    for stem, (name, digest) in zip(_strip_prefixes(list(frozen)), frozen.items()):
        if saved.get(name, there.get(stem, digest)) not in (digest, ""):
            raise StateMismatch(
                f"the frozen {name} had other values or another dtype when the run was saved. A checkpoint does not hold "
                "parameters that have not changed since wrap, so load them first, or initialise them with the same seed. To "
                "continue with the present ones, load with strict=False, also before epochs()"
            )
