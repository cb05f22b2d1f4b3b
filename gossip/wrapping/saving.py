"""`save` and `load`: after a crash, a run in your own training loop continues exactly where it was saved."""

import random
import re
from pathlib import Path
from typing import Any, cast

import numpy
import torch
from torch import Tensor

from gossip import checkpoint
from gossip.checkpoint.schema import CheckpointError, readable, refuse_malformed
from gossip.network.network import Network
from gossip.network.plain import encode
from gossip.network.transport import Transport
from gossip.state import tree
from gossip.wrapping.buffers import averaged as average_buffers
from gossip.wrapping.model_row import ModelRow
from gossip.wrapping.rounds import GossipOptimizer
from gossip.wrapping.row_checks import shard_of
from graphs import Incompatible
from graphs.numbers import whole

# what `save` and `load` raise at every rank
_KINDS = (FileNotFoundError, OSError, TypeError, Incompatible, CheckpointError, ValueError)


def save(path: str | Path, optimizer: GossipOptimizer, *, keep: int = 2, **extra: Any) -> None:
    """Write one checkpoint of all workers at rank 0. Every rank must call it, after the same step.

    It holds each worker's rows, algorithm and optimizer state, buffers of the `model` given to `wrap`, step counts, random
    state (python, numpy, torch), meter and message in flight, and its own `extra`. If the process crashes while it writes, the
    former file remains. If the file cannot be written, every rank raises the same error.

    Args:
        path: a file at rank 0; the other ranks need no access to it. With `process_group`, each group needs its own file.
        keep: the number of former files to keep; for `run.pt` these are `run.1.pt`, the newest of them, and `run.2.pt`.
        extra: tensors and plain Python types, for example `epoch=3, scheduler=scheduler.state_dict()`.

    Raises:
        TypeError: torch's safe mode could not load one of `extra`.
        ValueError: the ranks have taken different numbers of steps, or another group of ranks saves to this file.
        OSError: the file could not be written.

    >>> import gossip, graphs, tempfile                                          # a single worker
    >>> folder, model = tempfile.mkdtemp(), torch.nn.Linear(2, 1)
    >>> transport = gossip.connect(0, 1, f"file://{folder}/store")
    >>> sgd = torch.optim.SGD(model.named_parameters(), lr=0.1)
    >>> optimizer = gossip.wrap(sgd, gossip.DPSGD(), graphs.complete(1), transport=transport)
    >>> gossip.save(f"{folder}/run.pt", optimizer, epoch=3)
    >>> gossip.load(f"{folder}/run.pt", optimizer)
    {'epoch': 3}
    >>> gossip.disconnect()
    """
    (transport, net), keep = _parts(optimizer, "gossip.save"), whole("keep", keep, 0)
    wrong = _unsafe(extra)
    saved = {"random": _random(), "extra": {} if wrong else extra, "wire_bytes": net.meter.wire_bytes}
    workers, error = (
        transport.collect((optimizer.state_dict() | saved, wrong), "save: collect the workers' state"),
        None,
    )
    if transport.rank == 0:
        unsafe = next((f"rank {rank}: {wrong}" for rank, (_, wrong) in enumerate(workers) if wrong), None)
        steps = [worker["steps"] for worker, _ in workers]
        try:
            if unsafe:
                raise TypeError(unsafe)
            if len(set(steps)) > 1:
                raise ValueError(
                    f"The ranks have taken {steps} steps. A checkpoint is of one step. Call save after the same step at every "
                    "rank."
                )
            if other := transport.claimed(str(Path(path).resolve())):
                raise ValueError(
                    f"The ranks {other} save in {path} already. Each group of ranks has its own workers, and needs its "
                    "own file. Put the rank within the node into its name."
                )
            checkpoint.write(path, _table([worker for worker, _ in workers], optimizer), keep)
        except Exception as failure:
            error = failure
    failed = transport.deal([_as_text(error)] * transport.size, "save: report whether it was written")
    if failed is not None:
        raise error or _error(failed)


def load(
    path: str | Path, optimizer: GossipOptimizer, *, optional: bool = False, average: bool = False
) -> dict[str, Any] | None:
    """Continue from a checkpoint of `save`; returns this worker's `extra`. Every rank must call it.

    Only rank 0 reads the file, and it sends each rank its part. So all ranks load the same checkpoint. Nothing is changed at any
    rank unless it fits at every rank.

    Args:
        path: the file at rank 0.
        optimizer: freshly wrapped, with the same model, optimizer and algorithm.
        optional: if there is no file yet, return None at every rank in place of an error.
        average: start all at the average model, with the average of the optimizers' buffers, also another number of workers. The
            algorithm's memory and the random state are reset, and `extra` is that of rank 0.

    Raises:
        FileNotFoundError: there is no file, and it is not optional.
        CheckpointError: it is no checkpoint of such a run; the message lists the ranks where it does not fit. Or it is of another
            graph, on which the algorithm's memory depends. (Other algorithms only warn of another graph.)
    """
    transport, net = _parts(optimizer, "gossip.load")
    parts: list[Any] = [None] * transport.size
    error: Exception | None = None
    if transport.rank == 0 and not (optional and not Path(path).exists()):
        try:
            parts = _workers(checkpoint.read(path), optimizer, average)
        except Exception as failure:
            error, parts = failure, [_as_text(failure)] * transport.size
    own = transport.deal(parts, "load: send each rank its part")
    if own is None:
        return None
    if isinstance(own, tuple):
        raise error or _error(own)
    try:
        with readable("state"):
            misfit = optimizer.misfit(own)
    except CheckpointError as malformed:
        misfit = str(malformed)
    misfits = transport.gather(misfit, "load: report whether it fits")
    wrong = {rank: text for rank, text in enumerate(misfits) if text}
    if wrong:
        reasons = "; ".join(f"rank {rank}: {text}" for rank, text in wrong.items())
        raise CheckpointError(f"{path} does not fit ({reasons}). Load it into the same model, optimizer and algorithm.")
    with readable("state"):
        if own["in_flight"] is not None:
            own["in_flight"] = [part.to(optimizer.row.x.device) for part in own["in_flight"]]
        optimizer.load_state_dict(own)
        net.meter.wire_bytes = own["wire_bytes"]
        if own["random"] is not None:
            _set_random(own["random"])
        return own["extra"]


def _parts(optimizer: GossipOptimizer, call: str) -> tuple[Transport, Network]:
    if not isinstance(optimizer, GossipOptimizer):
        raise TypeError(
            f"save and load got a {type(optimizer).__name__}. They take what gossip.wrap returned for lockstep rounds. Of "
            "a live or a plain optimizer save the state_dict()."
        )
    optimizer._refuse_joining(call)
    return optimizer._transport, optimizer.net


def _table(workers: list[dict[str, Any]], optimizer: GossipOptimizer) -> dict[str, Any]:
    """A table for `checkpoint.restore`. Entries that a simulation does not have are under "workers"."""
    meters = [worker.pop("meter") for worker in workers]
    rows = [worker.pop("gossip") for worker in workers]
    return {
        "version": checkpoint.VERSION,
        "run": _identity(optimizer),
        "n": len(workers),
        "round": optimizer.rounds,
        "schedule": optimizer.net.schedule.digest,
        "steps": optimizer.steps,
        "local_steps": optimizer.run.local_steps,
        "leaves": {
            name: torch.cat([own[name] for own in rows]) if leaf.ndim else leaf for name, leaf in rows[0].items()
        },
        "plain": {},
        "kind": type(optimizer.inner).__name__,
        "optimizer": next(k for k, own in tree.optimizers(optimizer.run.state).items() if own is optimizer.row),
        "meter": {
            "codes": torch.cat([meter["codes"] for meter in meters]),
            "counts": torch.cat([meter["counts"] for meter in meters], 1),
            "wire_bytes": sum(worker["wire_bytes"] for worker in workers),
        },
        "workers": workers,
    }


def _identity(optimizer: GossipOptimizer) -> dict[str, str]:
    """The options that must be the same when a run is resumed."""
    compressor = repr(getattr(optimizer.algorithm, "compressor", None))
    return {
        "algorithm": type(optimizer.algorithm).__name__,
        "compressor": re.sub(r" at 0x\w+|device\(.*?\)", "", compressor),
        "seed": str(optimizer.net.seed),
        "dtype": str(optimizer.row.x.dtype),
        "shard": str(shard_of(optimizer.row.params)),
    }


def _refuse_another(table: dict[str, Any], optimizer: GossipOptimizer, average: bool) -> None:
    refuse_malformed(
        table,
        run=lambda v: isinstance(v, dict),
        steps=lambda v: type(v) is int and v >= 0,
        kind=lambda v: isinstance(v, str),
        workers=lambda v: isinstance(v, list) and len(v) == table["n"] and all(isinstance(w, dict) for w in v),
    )
    for key, here in _identity(optimizer).items():
        there = table["run"].get(key)
        if there != here and not (average and key == "seed"):
            raise CheckpointError(
                f"The checkpoint is of a run with {key}={there}, and this one has {key}={here}. Resume with the "
                "same options."
            )


def _workers(table: dict[str, Any], optimizer: GossipOptimizer, average: bool) -> list[dict[str, Any]]:
    """For each worker of this run, its dict for `load_state_dict`, with random state and extra."""
    n = optimizer.net.n
    if "workers" not in table:
        raise CheckpointError(
            "The checkpoint is of a simulation. gossip.load continues runs of gossip.wrap. Resume this one by `python -m "
            "experiments.train resume=DIR`."
        )
    _refuse_another(table, optimizer, average)
    if table["kind"] != type(optimizer.inner).__name__:
        raise CheckpointError(
            f"The checkpoint has {table['kind']}, and this run has {type(optimizer.inner).__name__}. Resume with the same "
            "optimizer."
        )
    if table["n"] != n and not average:
        raise CheckpointError(
            f"The checkpoint holds n={table['n']} workers and this run has n={n}. Resume with the same n. Or pass "
            "average=True, and every worker starts at the average model."
        )
    if average:
        table = checkpoint.reshard(table, optimizer.algorithm, optimizer.net.schedule)
        table["workers"] = [_average(table["workers"], optimizer.row)] * n
    else:
        checkpoint.compare_graphs(table, optimizer.net.schedule, optimizer.algorithm)
    leaves = table["leaves"].items()
    return [
        worker
        | {"gossip": {name: leaf[i : i + 1] if leaf.ndim else leaf for name, leaf in leaves}, "meter": table["meter"]}
        for i, worker in enumerate(table["workers"])
    ]


def _average(workers: list[dict[str, Any]], row: ModelRow) -> dict[str, Any]:
    """The average worker: floating tensors of optimizers and models are averaged if all workers have them."""

    def averaged(first: Any, others: list[Any]) -> Any:
        if isinstance(first, Tensor) and first.is_floating_point():
            return checkpoint.mean([first, *others])
        if isinstance(first, dict):
            return {
                k: averaged(v, [o[k] for o in others]) if all(k in o for o in others) else v for k, v in first.items()
            }
        return first

    first, *others = workers
    state = averaged(first["state"], [o["state"] for o in others])
    buffers = average_buffers(row.model, [worker["buffers"] for worker in workers])
    return {**first, "worker": None, "state": state, "buffers": buffers, "in_flight": None, "random": None}


def _random() -> dict[str, Any]:
    name, keys, *rest = cast(tuple, numpy.random.get_state())  # noqa: NPY002  transforms of images use this one
    cuda = torch.cuda.get_rng_state() if torch.cuda.is_initialized() else None
    return {
        "python": random.getstate(),
        "numpy": (name, keys.tolist(), *rest),
        "torch": torch.get_rng_state(),
        "cuda": cuda,
    }


def _set_random(state: dict[str, Any]) -> None:
    random.setstate(state["python"])
    numpy.random.set_state(state["numpy"])  # noqa: NPY002
    torch.set_rng_state(state["torch"])
    if state["cuda"] is not None and torch.cuda.is_available():
        torch.cuda.set_rng_state(state["cuda"])


def _as_text(error: Exception | None) -> tuple[str, str] | None:
    """An error as plain text: the name of its class, and its message."""
    if error is None:
        return None
    return next((kind.__name__ for kind in _KINDS if isinstance(error, kind)), "RuntimeError"), str(error)


def _error(text: tuple[str, str]) -> Exception:
    """The error of rank 0, from the result of `_as_text`."""
    return next((kind for kind in _KINDS if kind.__name__ == text[0]), RuntimeError)(text[1])


def _unsafe(extra: dict[str, Any]) -> str:
    """A sentence about the first extra that could not be loaded again, or an empty string."""
    for name, value in extra.items():
        try:
            encode(value)
        except TypeError:
            return (
                f"{name} is of type {type(value).__name__} or contains other types. A checkpoint contains tensors and plain "
                "Python types only. Give its state_dict(), .item() or .tolist()."
            )
    return ""
