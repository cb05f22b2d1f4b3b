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
from gossip.checkpoint.average import (
    average_buffers,
    average_modules,
    average_row,
    average_values,
    find_model_rows,
    list_workers,
    weigh_buffers,
)
from gossip.checkpoint.description import describe_model, strip_wrappers, view_parameters
from gossip.checkpoint.draft import replace_atomically
from gossip.checkpoint.lazy import load_tensors
from gossip.checkpoint.live_files import find_worker, list_live_files, merge_live_tables, name_live_file
from gossip.checkpoint.migrations import get_saved_version, infer_description
from gossip.checkpoint.schema import DIGESTED, CheckpointError, digest_beginning, explain_load_errors, hash_tensor
from gossip.checkpoint.state import split_optimizers
from gossip.state.layout import Layout

log = logging.getLogger("gossip")


def export(
    path: str | Path | Sequence[str | Path],
    out: str | Path | None = None,
    *,
    model: nn.Module | None = None,
    worker: int | None = None,
    module: str | int | None = None,
    strict: bool = True,
) -> dict[str, Tensor]:
    """Return the averaged model of a checkpoint, x̄ = (1/n) Σ_i x_i, as an ordinary `state_dict`.

    The sum is over the workers whose average the run evaluates. It leaves out lost workers, attackers, and workers that the
    algorithm does not include in its model. If `gossip-sgd train` saved the buffers of its evaluation, the export uses them.
    Otherwise the buffers are averaged as in `average_model`. Parameters that another optimizer or the training loop has changed
    are averaged, too. Attackers count only at the end of a run with `final_average` and `average_attackers`.

    It runs in one process, without `connect`, and reads one worker at a time.
    Parameters have the dtype of the model, tied ones appear under all their names, and the shards of FSDP2 are put together.

    Args:
        path: a checkpoint, single or sharded; the folder of a run; or a list with the file of each group of FSDP2 ranks.
        out: a file to which the state dict is also written with `torch.save`. The file is read back to verify it.
        model: a module like the one that was trained; it is not changed. It supplies what a checkpoint lacks: frozen
            parameters, and names if `wrap` did not know them. It warns if these may differ from the run's.
        worker: the id of a worker, whose own model and buffers are exported in place of the average.
        module: the name of a module of `register_state`, such as "ema", which is exported in place of the model. If the saved
            optimizers have different models, as in a GAN, the position in their list of the one whose model is exported.
        strict: whether to refuse a `model` with buffers that the checkpoint lacks. With False, the export takes them from it.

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
    weights = build_state_dict(read_tables(find_files(path, out)), model, worker, module, strict)
    if out is not None:
        write_state_dict(weights, Path(out))
    return weights


def find_files(path: str | Path | Sequence[str | Path], out: str | Path | None) -> list[Path]:
    """Return the checkpoint files that `path` names. Raise a ValueError if an export to `out` would overwrite a checkpoint."""
    paths = [Path(path)] if isinstance(path, str | os.PathLike) else [Path(each) for each in path]
    protected = paths
    if len(paths) == 1 and paths[0].is_dir():
        folder = paths[0]
        paths = list(list_live_files(folder).values()) or [folder / "checkpoint.pt"]
        protected = [*paths, *folder.glob("live-*.*.pt"), *folder.glob("checkpoint.*.pt")]
    if out is not None and any(Path(out).resolve() == each.resolve() for each in protected):
        raise ValueError(
            f"out={out} is the checkpoint itself, and a run cannot resume from an export. Choose another file."
        )
    return paths


def read_tables(files: Sequence[Path]) -> list[dict[str, Any]]:
    """Read a lazy checkpoint dictionary for each shard of the model. The per-worker files of a live run are merged into one."""
    loaded = [(file, table) for file in files for table in storage.read_shards(file)]
    if "round" in loaded[0][1]:  # only the per-worker files of a live run have no round
        return [table for _, table in loaded]
    with explain_load_errors("model"):
        workers = [table.get("worker", find_worker(file)) for file, table in loaded]
        if None in workers or len(set(workers)) < len(workers):  # files that were renamed, or two of one worker
            workers = range(len(loaded))
        return [merge_live_tables({worker: table for worker, (_, table) in zip(workers, loaded)})]


def build_state_dict(
    tables: list[dict[str, Any]],
    model: nn.Module | None = None,
    worker: int | None = None,
    module: str | int | None = None,
    strict: bool = True,
) -> dict[str, Tensor]:
    """Build the state dict that `export` returns from the result of `read_tables`."""
    with explain_load_errors("model"):
        workers = list_workers(tables[0])
    if worker is not None and (isinstance(worker, bool) or worker not in workers):
        if len(workers) <= 16:
            listed = ", ".join(map(str, workers))
        else:
            listed = f"{len(workers)} from {workers[0]} to {workers[-1]}"
        raise ValueError(f"worker={worker!r} has no model in the checkpoint, which has the workers {listed}.")
    with explain_load_errors("model"):
        optimizers = [list(shards) for shards in zip(*map(split_optimizers, tables), strict=True)]
    if isinstance(module, str):
        table = _find_registered(optimizers, module)
        with explain_load_errors(module):
            weights = _build_registered(table, module, model, worker, strict)
    else:
        optimizers = _select_model(optimizers, module)
        table = optimizers[0][0]
        with explain_load_errors("model"):
            weights = _build_model(optimizers, model, worker, strict)
    _warn_of_averaging(table, len(_choose_rows(table, worker)), worker)
    return weights


def _choose_rows(table: dict[str, Any], worker: int | None) -> list[int]:
    """Return the indices of the rows to export: the row of `worker`, or all rows of the averaged model."""
    if worker is None:
        return find_model_rows(table)
    return [list_workers(table).index(worker)]


def _find_registered(optimizers: list[list[dict[str, Any]]], name: str) -> dict[str, Any]:
    """Return the checkpoint dictionary of the optimizer with which the module `name` was registered."""
    known = []
    for table, *_ in optimizers:
        known += table.get("workers", [{}])[0].get("registered_modules") or ()
        if name in known:
            return table
    raise ValueError(
        f"module={name!r} is not in the checkpoint, whose modules are {known}. Before gossip.save, call "
        f"optimizer.register_state({name}=…) with an nn.Module."
    )


def _build_registered(
    table: dict[str, Any], name: str, model: nn.Module | None, worker: int | None, strict: bool
) -> dict[str, Any]:
    """Build the state dict of a module that was passed to `register_state`, averaged or for one worker."""
    saved = [table["workers"][row]["registered_modules"] for row in _choose_rows(table, worker)]
    weights = average_modules([{name: modules[name]} for modules in saved], version=get_saved_version(table))[name]
    if model is None:
        return weights
    _check_supplied(model, weights, table, strict)
    return _complete_state_dict(weights, model)


def _select_model(optimizers: list[list[dict[str, Any]]], position: int | None) -> list[list[dict[str, Any]]]:
    """Return the saved optimizers that train the same model as the optimizer at `position`.

    The first of them is the one that saved the model's buffers and changed parameters.
    """
    owners = [shards[0].get("model_owner", 0) for shards in optimizers]
    if position is None and len(set(owners)) > 1:
        choices = " or ".join(f"module={owner}" for owner in sorted(set(owners)))
        raise ValueError(
            f"The checkpoint holds {len(set(owners))} models. Choose one by the position of its optimizer: {choices}."
        )
    if position is not None and (type(position) is not int or position not in range(len(owners))):
        raise ValueError(f"module must be a name, or an integer from 0 to {len(owners) - 1}, got {position!r}.")
    owner = owners[position or 0]
    return [optimizers[owner], *(optimizers[i] for i in range(len(owners)) if owners[i] == owner and i != owner)]


def _build_model(
    optimizers: list[list[dict[str, Any]]], model: nn.Module | None, worker: int | None, strict: bool
) -> dict[str, Any]:
    """Build the state dict of the model that the saved optimizers train. Each has one checkpoint dictionary per shard."""
    tables, *others = optimizers
    weights = _join_changed(tables, model, worker) | _join_rows(tables, model, worker)
    for other in others:
        weights |= _join_rows(other, model, worker, with_buffers=False)
    if model is None:
        _warn_of_missing(weights, tables[0])
        return weights
    complete = _complete_state_dict(weights, model)
    if "workers" in tables[0]:  # only `gossip.save` can miss trained values; the command saves all that its runs change
        _check_supplied(model, weights, tables[0], strict)
    return complete


def write_state_dict(weights: dict[str, Any], out: Path) -> None:
    """Write a state dict to `out`. The file is replaced only if the written data read back unchanged."""
    with replace_atomically(out) as file:
        torch.save(weights, file)
        file.flush()
        with open(file.name, "rb") as written:
            loaded = torch.load(written, map_location="cpu", weights_only=False)  # a module's extra state is any object
        for key, value in weights.items():
            if key not in loaded or _describe_value(loaded[key]) != _describe_value(value):
                raise CheckpointError(
                    f"The export has another {key} when it is read back, so {out} was not written. The disk may be damaged. "
                    "Try another disk."
                )


def _describe_value(value: Any) -> Any:
    """Return a summary for comparing a state dict entry with its copy: shape, dtype and hash, or else only its type."""
    if type(value) is not Tensor or value.layout != torch.strided or value.is_meta or value.is_quantized:
        return type(value)
    return value.shape, value.dtype, hash_tensor(value)


def _warn_of_averaging(table: dict[str, Any], count: int, worker: int | None) -> None:
    """Warn if an export comes from a lost worker, leaves out workers, or averages private parameters."""
    stale = table.get("stale", ())
    if worker in stale:
        log.warning("Worker %d was lost. The export is its last checkpoint, which is older than the others'.", worker)
    if worker is not None:
        return
    if "round" not in table and count != table["n"]:
        names = ", ".join(name_live_file("", each).name for each in stale)
        left_out = f" It leaves out {names}, as the run continued without these workers." if stale else ""
        log.warning("The export is the average of %d of the run's %d workers.%s", count, table["n"], left_out)
    if table.get("personalized"):
        log.warning(
            "The export averages the workers' private parameters, too, so it is no worker's model. To export one worker's "
            "model, pass its id, for example worker=%d.",
            list_workers(table)[0],
        )


def _join_rows(
    tables: list[dict[str, Any]], model: nn.Module | None, worker: int | None, with_buffers: bool = True
) -> dict[str, Tensor]:
    """Assemble the parameters that one optimizer trains, and the buffers, from the checkpoints of all shards of the model."""
    rows = _choose_rows(tables[0], worker)
    is_average = worker is None
    shards = [table.get("shard") for table in tables]
    if len({table.get("steps") for table in tables}) != 1 or len(set(map(str, shards))) < len(shards):
        raise CheckpointError(
            f"The files hold the shards {shards} at the steps {[table.get('steps') for table in tables]}, so they are not one "
            "checkpoint. Pass a single file, or one file per shard, all from the same step."
        )
    weights: dict[str, Tensor] = {}
    blocks: dict[str, dict[tuple[int, ...], int]] = {}  # for each sharded parameter: offset → number of elements
    for table in tables:
        row = average_row(table, rows)
        layout = _find_description(table, row, model)
        for entry, view in zip(layout["parameters"], view_parameters(row, layout["parameters"])):
            _copy_parameter(weights, blocks, entry, view)
        if not with_buffers:
            continue
        if is_average:
            buffer_weights = weigh_buffers(table)
        else:
            buffer_weights = [float(i in rows) for i in range(len(list_workers(table)))]
        source_rows = [i for i, weight in enumerate(buffer_weights) if weight]
        buffers = average_buffers(
            _collect_buffers(table, list(layout["buffers"]), source_rows),
            list(filter(None, buffer_weights)),
            version=get_saved_version(table),
        )
        if is_average:  # prefer the buffers with which the run evaluated its model
            buffers |= {name: b for name, b in table.get("average_buffers", {}).items() if name in buffers}
        for name, buffer in buffers.items():
            weights |= {key: buffer for key in layout["buffers"].get(name, ()) if key not in weights}
    if missing := [key for key, sizes in blocks.items() if sum(sizes.values()) != weights[key].numel()]:
        raise CheckpointError(
            f"The checkpoint holds only some shards of {missing[0]}. Each group of ranks saved its own file. Pass all the files."
        )
    weights |= load_tensors(tables[0].get("frozen_factors", {}))
    return weights


def _join_changed(tables: list[dict[str, Any]], model: nn.Module | None, worker: int | None) -> dict[str, Tensor]:
    """Assemble the parameters that no saved optimizer trains but that have changed since `wrap`.

    If a worker or shard left such a parameter unchanged, `model` supplies its values. Without `model`, the parameter is left out.
    """
    unchanged = {} if model is None else {strip_wrappers(key): value for key, value in model.state_dict().items()}
    weights: dict[str, Tensor] = {}
    sizes: dict[str, dict[tuple[int, ...], int]] = {}  # for each sharded parameter: offset → number of elements
    for table in tables:
        workers = [table["workers"][row] for row in _choose_rows(table, worker)] if "workers" in table else []
        entries = {entry["name"]: entry for each in workers for entry in (each.get("layout") or {}).get("changed", ())}
        for name, entry in entries.items():
            key = entry["keys"][0]
            values = [each["changed_parameters"].get(name) for each in workers]
            if key in unchanged:
                if unchanged[key].shape != entry.get("full", entry["shape"]):
                    log.warning("The saved %s is left out, because it has another shape in the given model.", key)
                    continue
                if key not in weights:
                    weights.update(dict.fromkeys(entry["keys"], unchanged[key].to("cpu", entry["dtype"], copy=True)))
                block = weights[key][_locate_block(entry, entry["shape"])]
                values = [block if each is None else each for each in values]
            if all(each is not None for each in values):
                _copy_parameter(weights, sizes, entry, average_values(values))
    partial = [weights[key] for key, blocks in sizes.items() if sum(blocks.values()) != weights[key].numel()]
    if model is not None:
        return weights
    return {key: tensor for key, tensor in weights.items() if not any(tensor is other for other in partial)}


def _warn_of_missing(weights: dict[str, Tensor], table: dict[str, Any]) -> None:
    """Warn about the parameters and buffers that are missing from an export made without `model`."""
    first = table.get("workers", [table])[0]
    model_keys = set((first.get("layout") or {}).get("keys", ()))
    missing = sorted(model_keys - weights.keys())
    has_unnamed_buffers = not first.get("layout") and first.get("buffers")
    if missing or has_unnamed_buffers or (not model_keys and first.get("frozen")):
        log.warning(
            "The export lacks frozen parameters or some buffers%s. Load it with strict=False, or pass the model.",
            f" ({_format_names(missing)})" if missing else "",
        )


def _check_supplied(model: nn.Module, weights: dict[str, Any], table: dict[str, Any], strict: bool) -> None:
    """Warn of parameters that the export takes from `model`, unless they appear to match the run's. Refuse such buffers."""
    state_dict = {strip_wrappers(key): value for key, value in model.state_dict(keep_vars=True).items()}
    exported = {id(state_dict[key]) for key in weights if key in state_dict}
    digests: dict[str, set[str]] = {}
    for worker in table["workers"]:
        frozen = worker.get("frozen")
        if isinstance(frozen, dict):
            for name, digest in frozen.items():
                digests.setdefault(strip_wrappers(name), set()).add(digest)
    parameters = []
    for name, p in model.named_parameters():
        name = strip_wrappers(name)
        saved = digests.get(name, digests.get(f"module.{name}", set())) - {""}  # DDP adds this prefix
        if id(p) in exported:
            continue
        if not saved:
            is_trusted = not p.requires_grad and name not in digests
        else:  # the digest of a shard says nothing about the whole
            is_trusted = table.get("shard") is not None or any(_has_digest(p, digest) for digest in saved)
        if not is_trusted:
            parameters.append(name)
    if parameters:
        log.warning(
            "The checkpoint does not hold %s, so the export has the values of the given model, which may not be those of the "
            "run. If they were trained, pass model= to wrap and all optimizers to gossip.save. If they were frozen, pass a "
            "model with the same frozen weights.",
            _format_names(parameters),
        )
    supplied = {strip_wrappers(name): b for name, b in model.named_buffers() if id(b) not in exported}
    buffers = [
        name for name, b in supplied.items() if name in state_dict and b.layout == torch.strided and not b.is_quantized
    ]
    if buffers and strict:
        raise CheckpointError(
            f"The checkpoint does not hold the buffers {_format_names(buffers)}, as wrap did not get the whole model as model=. "
            "If those of the given model are right, call gossip.export with strict=False."
        )


def _has_digest(parameter: Tensor, digest: str) -> bool:
    """Return whether the first values of a parameter match a saved digest, after conversion to the dtype of the run."""
    dtype = getattr(torch, digest.partition(" ")[0], None)
    if parameter.is_meta or not isinstance(dtype, torch.dtype):
        return False
    return digest_beginning(parameter.detach().reshape(-1)[:DIGESTED].to(dtype)) == digest


def _format_names(names: list[str]) -> str:
    """Format the first four names, and the number of the others, for a message."""
    listed = ", ".join(names[:4])
    if len(names) > 4:
        return f"{listed} and {len(names) - 4} more"
    return listed


def _locate_block(entry: dict[str, Any], shape: Sequence[int]) -> tuple[slice, ...]:
    """Return the slices that select a shard of the given shape from its full parameter."""
    offset = entry.get("offset", [0] * len(shape))
    if offset is None:
        raise CheckpointError(
            f"Cannot export {entry['keys'][0]}, because it is sharded in strides, as by FSDP2 over tensor parallelism. Load "
            "the checkpoint, and save the full tensors inside average_model()."
        )
    return tuple(slice(start, start + size) for start, size in zip(offset, shape))


def _copy_parameter(weights: dict[str, Tensor], blocks: dict[str, dict], entry: dict[str, Any], view: Tensor) -> None:
    """Copy a parameter, or a shard of it, into the state dict."""
    key = entry["keys"][0]
    block = _locate_block(entry, view.shape)
    if key not in weights:
        weights.update(dict.fromkeys(entry["keys"], torch.empty(entry.get("full", view.shape), dtype=entry["dtype"])))
    weights[key][block] = view
    if "full" in entry and view.numel():
        blocks.setdefault(key, {})[tuple(entry["offset"])] = view.numel()


def _find_description(table: dict[str, Any], row: Tensor, model: nn.Module | None) -> dict[str, Any]:
    """Return the saved description of the model. If it is missing or has no parameter names, describe `model` instead."""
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
            "The checkpoint does not name its parameters. Call gossip.export(path, model=model) with a module whose parameters "
            "are in the optimizer's order. On the command line, pass the run's task options."
        )
    named = {strip_wrappers(name): p for name, p in model.named_parameters() if p.requires_grad}
    order = [name for name in map(strip_wrappers, first.get("names", ())) if name in named]
    pairs = [(name, named[name]) for name in (order if len(order) == len(named) else named)]
    shapes = [tuple(p.shape) for _, p in pairs]
    if sum(map(math.prod, shapes)) != len(row) or (saved and shapes != [entry["shape"] for entry in saved]):
        raise CheckpointError(
            f"The model's trainable parameters do not have the shapes of the {len(row):,} saved values. Pass the model that was "
            "trained, with the same parameters frozen."
        )
    strides = [entry["strides"] for entry in saved] or [Layout.of([pair]).strides[0] for pair in pairs]
    buffer_names = [name for name, b in model.named_buffers() if b.layout == torch.strided]
    return describe_model(pairs, strides, model, buffer_names)


def _collect_buffers(table: dict[str, Any], names: list[str], rows: list[int]) -> dict[str, Any]:
    """Map the name of each saved buffer to its values in the given rows."""
    if "workers" in table:
        return dict(zip(names, zip(*(table["workers"][row]["buffers"] for row in rows))))
    if "buffers" not in table:
        return {}
    workers = [table["buffers"][row] for row in rows]  # a simulation saves those that the forward pass writes
    shared = [name for name in workers[0] if all(isinstance(worker.get(name), Tensor) for worker in workers)]
    return {name: [worker[name] for worker in workers] for name in shared}


def _complete_state_dict(weights: dict[str, Tensor], model: nn.Module) -> dict[str, Any]:
    """Return the state dict of `model`, with its tensors replaced by the exported `weights` where these have an entry."""
    state_dict = model.state_dict(keep_vars=True)
    by_name = {strip_wrappers(key): value for key, value in state_dict.items()}
    for key, tensor in weights.items():
        if key not in by_name or (isinstance(by_name[key], nn.Parameter) and by_name[key].shape != tensor.shape):
            raise CheckpointError(
                f"The checkpoint has {key} of shape {tuple(tensor.shape)}, but the model does not. Pass the model that was "
                "trained."
            )
    exported = {id(by_name[key]): tensor for key, tensor in weights.items()}
    for key, value in state_dict.items():
        state_dict[key] = exported.get(id(value), value.detach() if isinstance(value, Tensor) else value)
    return state_dict
