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
from gossip.checkpoint.average import average_buffers, average_row, find_model_rows, list_workers, weigh_buffers
from gossip.checkpoint.description import describe_model, infer_description, strip_wrappers, view_parameters
from gossip.checkpoint.draft import replace_atomically
from gossip.checkpoint.lazy import load_tensors
from gossip.checkpoint.live_files import find_worker, list_live_files, merge_live_tables, name_live_file
from gossip.checkpoint.schema import CheckpointError, explain_load_errors, hash_tensor
from gossip.state.layout import Layout

log = logging.getLogger("gossip")


def export(
    path: str | Path | Sequence[str | Path],
    out: str | Path | None = None,
    *,
    model: nn.Module | None = None,
    worker: int | None = None,
) -> dict[str, Tensor]:
    """Return the averaged model of a checkpoint, x̄ = (1/n) Σ_i x_i, as an ordinary `state_dict`.

    The sum is over the workers whose average the run evaluates. It leaves out lost workers, attackers, and workers that the
    algorithm does not include in its model. If the command saved the buffers of its evaluation, the export has these. Otherwise
    the buffers are averaged as in `average_model`.

    It runs in one process, without `connect`, and reads one worker at a time.
    Parameters have the dtype of the model, tied ones appear under all their names, and the shards of FSDP2 are put together.

    Args:
        path: a checkpoint, single or sharded; the folder of a run; or a list with the file of each group of FSDP2 ranks.
        out: a file to which the state dict is also written, by `torch.save`. It is read back and compared.
        model: a module like the one that was trained; it is not changed. It supplies what a checkpoint lacks: frozen
            parameters, and names if `wrap` did not know them.
        worker: the id of a worker, whose own model and buffers are exported in place of the average.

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
    weights = build_state_dict(read_tables(find_files(path, out)), model, worker)
    if out is not None:
        write_state_dict(weights, Path(out))
    return weights


def find_files(path: str | Path | Sequence[str | Path], out: str | Path | None) -> list[Path]:
    """The checkpoints that `path` names. Raises ValueError if an export to `out` would replace one of them."""
    paths = [Path(path)] if isinstance(path, str | os.PathLike) else [Path(each) for each in path]
    kept = paths
    if len(paths) == 1 and paths[0].is_dir():
        folder = paths[0]
        paths = list(list_live_files(folder).values()) or [folder / "checkpoint.pt"]
        kept = [*paths, *folder.glob("live-*.*.pt"), *folder.glob("checkpoint.*.pt")]
    if out is not None and any(Path(out).resolve() == each.resolve() for each in kept):
        raise ValueError(f"out={out} is the checkpoint itself. A run cannot resume from an export. Give another file.")
    return paths


def read_tables(files: Sequence[Path]) -> list[dict[str, Any]]:
    """A lazy table for each shard of the model. The files of a live run make one."""
    read = [(file, table) for file in files for table in storage.read_shards(file)]
    if "round" in read[0][1]:
        return [table for _, table in read]
    with explain_load_errors("model"):
        workers = [table.get("worker", find_worker(file)) for file, table in read]
        if None in workers or len(set(workers)) < len(workers):  # files that were renamed, or two of one worker
            workers = range(len(read))
        return [merge_live_tables({worker: table for worker, (_, table) in zip(workers, read)})]


def build_state_dict(
    tables: list[dict[str, Any]], model: nn.Module | None = None, worker: int | None = None
) -> dict[str, Tensor]:
    """The model of `export`, from `read_tables`."""
    with explain_load_errors("model"):
        workers = list_workers(tables[0])
    if worker is not None and (isinstance(worker, bool) or worker not in workers):
        listed = (
            ", ".join(map(str, workers)) if len(workers) <= 16 else f"{len(workers)} from {workers[0]} to {workers[-1]}"
        )
        raise ValueError(
            f"worker={worker!r} has no model in the checkpoint, which has the workers {listed}. Give one of them."
        )
    with explain_load_errors("model"):
        rows = find_model_rows(tables[0]) if worker is None else [workers.index(worker)]
        weights = _join_shards(tables, model, rows, is_average=worker is None)
    _warn_of_rows(tables[0], len(rows), worker)
    return weights


def write_state_dict(weights: dict[str, Any], out: Path) -> None:
    """Write a state dict and read it back. It replaces `out` only if it is the same."""
    with replace_atomically(out) as file:
        torch.save(weights, file)
        file.flush()
        with open(file.name, "rb") as written:
            loaded = torch.load(written, map_location="cpu", weights_only=False)  # a module's extra state is any object
        for key, value in weights.items():
            if key not in loaded or _describe_value(loaded[key]) != _describe_value(value):
                raise CheckpointError(
                    f"The export has another {key} when it is read back, so {out} was not written. The disk may be damaged. "
                    "Give a file on another one."
                )


def _describe_value(value: Any) -> Any:
    """What must be equal in an entry of a state dict and its copy."""
    if type(value) is not Tensor or value.layout != torch.strided or value.is_meta or value.is_quantized:
        return type(value)
    return value.shape, value.dtype, hash_tensor(value)


def _warn_of_rows(table: dict[str, Any], count: int, worker: int | None) -> None:
    """Say where an export is not what one may take it for."""
    stale = table.get("stale", ())
    if worker in stale:
        log.warning("Worker %d was lost. The export is its last checkpoint, which is older than the others'.", worker)
    if worker is not None:
        return
    if "round" not in table and count != table["n"]:
        names = ", ".join(name_live_file("", each).name for each in stale)
        left_out = f" It leaves out {names}, as the run went on without these workers." if stale else ""
        log.warning("The export is the average of %d of the run's %d workers.%s", count, table["n"], left_out)
    if table.get("personalized"):
        log.warning(
            "The export averages the workers' private parameters, too, so it is no worker's model. For that of one worker, "
            "give worker=%d, say.",
            list_workers(table)[0],
        )


def _join_shards(
    tables: list[dict[str, Any]], model: nn.Module | None, rows: list[int], is_average: bool
) -> dict[str, Tensor]:
    """The mean of these rows, from the tables of all shards of the model."""
    shards = [table.get("shard") for table in tables]
    if len({table.get("steps") for table in tables}) != 1 or len(set(map(str, shards))) < len(shards):
        raise CheckpointError(
            f"The files hold the shards {shards} at the steps {[table.get('steps') for table in tables]}. An export is of one "
            "checkpoint. Give one file, or one of the same step for each shard."
        )
    weights: dict[str, Tensor] = {}
    blocks: dict[str, dict[tuple[int, ...], int]] = {}  # of sharded parameters: offset → number of values
    for table in tables:
        row = average_row(table, rows)
        layout = _find_description(table, row, model)
        for entry, view in zip(layout["parameters"], view_parameters(row, layout["parameters"])):
            _copy_parameter(weights, blocks, entry, view)
        shares = weigh_buffers(table) if is_average else [float(row in rows) for row in range(len(list_workers(table)))]
        sources = [row for row, share in enumerate(shares) if share]
        buffers = average_buffers(_collect_buffers(table, list(layout["buffers"]), sources), list(filter(None, shares)))
        if is_average:  # as the run has evaluated it
            buffers |= {name: b for name, b in table.get("average_buffers", {}).items() if name in buffers}
        for name, buffer in buffers.items():
            weights |= {key: buffer for key in layout["buffers"].get(name, ()) if key not in weights}
    if missing := [key for key, sizes in blocks.items() if sum(sizes.values()) != weights[key].numel()]:
        raise CheckpointError(
            f"The checkpoint holds only some shards of {missing[0]}. Each group of ranks saved its own file. Give all of them."
        )
    weights |= load_tensors(tables[0].get("frozen_factors", {}))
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


def _collect_buffers(table: dict[str, Any], names: list[str], rows: list[int]) -> dict[str, Any]:
    """Each buffer by its name, with a value for each of these rows."""
    if "workers" in table:
        return dict(zip(names, zip(*(table["workers"][row]["buffers"] for row in rows))))
    if "buffers" not in table:
        return {}
    workers = [table["buffers"][row] for row in rows]  # a simulation saves those that the forward pass writes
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
