"""Exports the averaged model of a checkpoint as an ordinary state dict."""

import logging
import math
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from gossip.checkpoint import storage
from gossip.checkpoint.average import average_buffers, average_row, drop_attackers
from gossip.checkpoint.description import describe_model, infer_description, strip_wrappers, view_parameters
from gossip.checkpoint.draft import replace_atomically
from gossip.checkpoint.lazy import LazyTensor
from gossip.checkpoint.schema import CheckpointError, explain_load_errors
from gossip.state.layout import Layout

log = logging.getLogger("gossip")


def export(
    path: str | Path | Sequence[str | Path], out: str | Path | None = None, *, model: nn.Module | None = None
) -> dict[str, Tensor]:
    """Return the averaged model of a checkpoint, x̄ = (1/n) Σ_i x_i, as an ordinary `state_dict`.

    It runs in one process, without `connect`, and reads one worker at a time. Buffers are averaged as in `average_model`.
    Parameters have the dtype of the model, tied ones appear under all their names, and the shards of FSDP2 are put together.

    Args:
        path: a checkpoint, single or sharded; the folder of a run; or a list with the file of each group of FSDP2 ranks.
        out: a file to which the state dict is also written, by `torch.save`.
        model: a module like the one that was trained; it is not changed. It supplies what a checkpoint lacks: frozen
            parameters, and names if `wrap` did not know them.

    Raises:
        CheckpointError: the file is damaged, does not fit `model`, or needs one.

    >>> import gossip, graphs, tempfile
    >>> folder, model = tempfile.mkdtemp(), nn.Linear(2, 1)
    >>> transport, sgd = gossip.connect(0, 1, f"file://{folder}/store"), torch.optim.SGD(model.parameters())
    >>> gossip.save(f"{folder}/run.pt", gossip.wrap(sgd, gossip.DPSGD(), graphs.complete(1), model=model, transport=transport))
    >>> gossip.disconnect()
    >>> nn.Linear(2, 1).load_state_dict(gossip.export(f"{folder}/run.pt"))
    <All keys matched successfully>
    """
    tables = [table for each in find_files(path, out) for table in storage.read_shards(each)]
    with explain_load_errors("model"):
        is_live = "round" not in tables[0]
        weights = _build_state_dict([_merge_live_files(tables)] if is_live else tables, model)
    if tables[0].get("personalized"):
        log.warning(
            "The export averages the workers' private parameters, too. Fine-tune them before you use the model."
        )
    if out is not None:
        with replace_atomically(Path(out)) as file:
            torch.save(weights, file)
    return weights


def find_files(path: str | Path | Sequence[str | Path], out: str | Path | None) -> list[Path]:
    """The checkpoints that `path` names. Raises ValueError if an export to `out` would replace one of them."""
    paths = [Path(path)] if isinstance(path, str | os.PathLike) else [Path(each) for each in path]
    if len(paths) == 1 and paths[0].is_dir():
        folder = paths[0]
        live_files = [file for file in sorted(folder.glob("live-*.pt")) if "." not in file.stem]
        paths = live_files or [folder / "checkpoint.pt"]
    if out is not None and any(Path(out).resolve() == each.resolve() for each in paths):
        raise ValueError(f"out={out} is the checkpoint itself. A run cannot resume from an export. Give another file.")
    return paths


def _merge_live_files(files: list[dict[str, Any]]) -> dict[str, Any]:
    """One table from the files that the workers of a live run of the command write."""
    if len(files) != files[0]["n"]:
        log.warning("The export is the average of %d of the run's %d workers.", len(files), files[0]["n"])
    leaves = {
        k: LazyTensor.cat([LazyTensor.of(file["leaves"][k]) for file in files])
        for k, v in files[0]["leaves"].items()
        if v.ndim
    }
    return files[0] | {"leaves": leaves, "buffers": [file.get("buffers", [{}])[0] for file in files]}


def _build_state_dict(tables: list[dict[str, Any]], model: nn.Module | None = None) -> dict[str, Tensor]:
    """The averaged model of the tables of all its shards."""
    shards = [table.get("shard") for table in tables]
    if len({table.get("steps") for table in tables}) != 1 or len(set(map(str, shards))) < len(shards):
        raise CheckpointError(
            f"The files hold the shards {shards} at the steps {[table.get('steps') for table in tables]}. An export is of one "
            "checkpoint. Give one file, or one of the same step for each shard."
        )
    weights: dict[str, Tensor] = {}
    blocks: dict[str, dict[tuple[int, ...], int]] = {}  # of sharded parameters: offset → number of values
    for table in tables:
        row = average_row(table)
        layout = _find_description(table, row, model)
        for entry, view in zip(layout["parameters"], view_parameters(row, layout["parameters"])):
            _copy_parameter(weights, blocks, entry, view)
        for name, buffer in average_buffers(_collect_buffers(table, list(layout["buffers"]))).items():
            weights |= {key: buffer for key in layout["buffers"].get(name, ()) if key not in weights}
    if missing := [key for key, sizes in blocks.items() if sum(sizes.values()) != weights[key].numel()]:
        raise CheckpointError(
            f"The checkpoint holds only some shards of {missing[0]}. Each group of ranks saved its own file. Give all of them."
        )
    if model is not None:
        return _complete_state_dict(weights, model)
    first = tables[0].get("workers", tables)[0]
    if first.get("layout"):
        model_keys = set(first["layout"].get("keys", ()))
        lacking = model_keys - weights.keys()
    else:  # earlier versions do not name their buffers
        lacking = first.get("buffers")
    if lacking or any(first.get("frozen", ())):
        log.warning("The export lacks frozen parameters or some buffers. Load it with strict=False, or pass the model.")
    return weights


def _copy_parameter(weights: dict[str, Tensor], blocks: dict[str, dict], entry: dict[str, Any], view: Tensor) -> None:
    """Copy a parameter, or a shard of it, into the state dict."""
    key, offset = entry["keys"][0], entry.get("offset", [0] * view.ndim)
    if offset is None:
        raise CheckpointError(
            f"{key} is sharded in strides, as by FSDP2 over tensor parallelism. An export joins blocks only. Load the "
            "checkpoint, and save the full tensors inside average_model()."
        )
    if key not in weights:
        weights.update(dict.fromkeys(entry["keys"], torch.empty(entry.get("full", view.shape), dtype=entry["dtype"])))
    weights[key][tuple(slice(start, start + size) for start, size in zip(offset, view.shape))] = view
    if "full" in entry and view.numel():
        blocks.setdefault(key, {})[tuple(offset)] = view.numel()


def _find_description(table: dict[str, Any], row: Tensor, model: nn.Module | None) -> dict[str, Any]:
    """The saved description of the model; if it is missing or has no names, that of `model`."""
    first = table.get("workers", [table])[0]
    layout = first.get("layout")
    if layout is None and table.get("run", {}).get("shard", "None") != "None":
        raise CheckpointError("The checkpoint does not say where its shards belong. Load it and save it again first.")
    if layout is None and model is None and "names" in first:
        layout = infer_description(first, row.dtype)
    saved = layout["parameters"] if layout else []
    if layout and saved and len({entry["keys"][0] for entry in saved} - {""}) == len(saved):
        return layout
    if model is None:
        raise CheckpointError(
            "The checkpoint does not name its parameters. A state dict needs names. Call gossip.export(path, model=model) with "
            "a module whose parameters have the optimizer's order. To the command, give the run's task options."
        )
    named = {strip_wrappers(name): p for name, p in model.named_parameters() if p.requires_grad}
    order = [name for name in map(strip_wrappers, first.get("names", ())) if name in named]
    pairs = [(name, named[name]) for name in (order if len(order) == len(named) else named)]
    shapes = [tuple(p.shape) for _, p in pairs]
    if sum(map(math.prod, shapes)) != len(row) or (saved and shapes != [entry["shape"] for entry in saved]):
        raise CheckpointError(
            f"The model's trainable parameters do not have the shapes of the {len(row):,} saved values. Give the model that was "
            "trained, with the same parameters frozen."
        )
    strides = [entry["strides"] for entry in saved] or [Layout.of([pair]).strides[0] for pair in pairs]
    return describe_model(
        pairs, strides, model, [name for name, b in model.named_buffers() if b.layout == torch.strided]
    )


def _collect_buffers(table: dict[str, Any], names: list[str]) -> dict[str, Any]:
    """Each buffer by its name, with a value for each worker."""
    if "workers" in table:
        return dict(zip(names, zip(*(worker["buffers"] for worker in table["workers"]))))
    if "buffers" not in table:
        return {}
    workers = list(drop_attackers(table, table["buffers"]))  # a simulation saves those that the forward pass writes
    shared = [name for name in workers[0] if all(isinstance(worker.get(name), Tensor) for worker in workers)]
    return {name: [worker[name] for worker in workers] for name in shared}


def _complete_state_dict(weights: dict[str, Tensor], model: nn.Module) -> dict[str, Any]:
    """The state dict of a model with the exported tensors in place of its own."""
    own = model.state_dict(keep_vars=True)
    by_name = {strip_wrappers(key): value for key, value in own.items()}
    for key, tensor in weights.items():
        if key not in by_name or (isinstance(by_name[key], nn.Parameter) and by_name[key].shape != tensor.shape):
            raise CheckpointError(
                f"The checkpoint has {key} of shape {tuple(tensor.shape)}, and the model has not. Give the model that was "
                "trained."
            )
    exported = {id(by_name[key]): tensor for key, tensor in weights.items()}
    for key, value in own.items():
        own[key] = exported.get(id(value), value.detach() if isinstance(value, Tensor) else value)
    return own
