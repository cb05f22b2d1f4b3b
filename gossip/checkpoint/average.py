"""Averages the models and buffers of saved workers, loading one worker at a time."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import compress, repeat
from typing import Any

import torch
from torch import Tensor

from gossip.checkpoint.lazy import CHUNK, LazyTensor, load_tensors
from gossip.checkpoint.migrations import VERSION, find_buffer_rule, read_unnamed_models
from gossip.devices import widest
from gossip.state import average
from gossip.state.average import SINGULAR
from gossip.state.contributors import Contributors


def mean(tensors: Iterable[Any], weights: Iterable[float] | None = None) -> Tensor:
    """Return the mean of tensors of one shape, by default with equal weights. It sums in float64 if their device allows that."""
    stream = zip(map(load_tensors, tensors), repeat(1) if weights is None else weights)
    total, count = next(stream)
    dtype = total.dtype
    total = total.to(widest(total.device), memory_format=torch.contiguous_format, copy=True).mul_(count)
    for tensor, weight in stream:
        count += weight
        for total_chunk, chunk in zip(total.view(-1).split(CHUNK // 8), tensor.reshape(-1).split(CHUNK // 8)):
            total_chunk.add_(chunk, alpha=weight)  # chunks limit the size of the temporary float64 copy
    return total.div_(count).to(dtype)


def list_workers(table: Mapping[str, Any]) -> list[int]:
    """Return the id of the worker in each row of a checkpoint. After a worker failure, ids differ from row indices."""
    if "alive" in table:
        return list(table["alive"])
    ids = [worker.get("worker") for worker in table.get("workers", ())]
    if ids and None not in ids and len(set(ids)) == len(ids):
        return ids
    return list(range(table["n"]))


def _read_contributors(table: Mapping[str, Any]) -> Contributors:
    """Return the workers of a checkpoint's averaged model."""
    workers = list_workers(table)
    if table.get("server"):
        return Contributors(workers, [0], trainers=workers, samples=table.get("sample_weights") or None)
    selected = list(compress(workers, table.get("model_weights") or [1] * len(workers)))
    # Under the other clocks no algorithm selects workers, and a weight of 0 marks a failed one.
    absent = {*workers} - {*selected} if "trace" in table or "stale" in table else ()
    return Contributors(
        workers,
        selected,
        absent,
        table.get("attackers", ()),
        table.get("trainers", ()),
        table.get("sample_weights") or None,
    )


def find_model_rows(table: Mapping[str, Any]) -> list[int]:
    """Return the indices of the checkpoint's rows whose mean is the run's model.

    >>> find_model_rows({"n": 4, "alive": [0, 2, 3, 5], "model_weights": [1.0, 1.0, 0.0, 1.0], "attackers": [5]})
    [0, 1]
    """
    run = table.get("run") or {}
    if run.get("final_average") and run.get("average_attackers") and table.get("round") == run.get("rounds"):
        table = {**table, "attackers": ()}  # The last checkpoint has the rows from before the final average.
    contributors = _read_contributors(table)
    return contributors.find_rows(contributors.averaged)


def weigh_buffers(table: Mapping[str, Any]) -> list[float]:
    """Return the weight of each row's buffers in the averaged model.

    >>> weigh_buffers({"n": 3, "model_weights": [0.0, 1.0, 1.0], "trainers": [0, 2], "sample_weights": [5.0, 1.0, 2.0]})
    [5.0, 0.0, 2.0]
    """
    return list(_read_contributors(table).buffer_weights.values())


def average_row(table: Mapping[str, Any], rows: Sequence[int] | None = None) -> Tensor:
    """Return the mean (d,) of the flat models in the given rows of a checkpoint, by default those of `find_model_rows`."""
    leaves = {name.removeprefix("state."): leaf for name, leaf in table["leaves"].items()}
    if rows is None:
        rows = find_model_rows(table)

    def read(name: str) -> Iterator[Tensor]:
        leaf = leaves[name]
        return (leaf.row(i).load()[0] if isinstance(leaf, LazyTensor) else leaf[i] for i in rows)

    if table.get("server") and list(rows) == [0]:
        return mean(read("s"))
    if table.get("models"):
        return mean(read(table["models"]))
    return mean(read_unnamed_models(leaves, read))


def average_buffers(
    buffers: Mapping[str, Sequence[Any]], weights: Sequence[float] | None = None, *, version: int = VERSION
) -> dict[str, Tensor]:
    """Return the average of each buffer over the workers. A buffer that cannot be averaged takes the first worker's value.

    Running variances include how much the workers' running means differ. The workers' `weights` are equal by default.
    `version` is that of the checkpoint, which keeps the rules under which it was saved.

    >>> average_buffers({"running_mean": torch.tensor([[-2.0], [2.0]]), "running_var": torch.ones(2, 1)})
    {'running_mean': tensor([0.]), 'running_var': tensor([5.])}
    """
    if weights is not None:
        buffers = {name: list(compress(values, weights)) for name, values in buffers.items()}
        weights = list(filter(None, weights))
    if rule := find_buffer_rule(version):
        return rule(buffers, weights, mean)
    workers = [dict(zip(buffers, values)) for values in zip(*buffers.values())]
    if len(workers) <= 1:  # Pooling would round a single worker's variance.
        return {name: load_tensors(values[0]).clone() for name, values in buffers.items()}

    def mean_of(names: Sequence[str], pack: average.Pack) -> Tensor:
        return mean((pack({name: load_tensors(worker[name]) for name in names}) for worker in workers), weights)

    result = {}
    for group in average.agree(average.describe(zip(each, map(load_tensors, each.values()))) for each in workers):
        result |= average.average([group], partial(mean_of, group.names))
    return {name: result[name] if name in result else load_tensors(first).clone() for name, first in workers[0].items()}


def average_values(values: Sequence[Any]) -> Tensor:
    """Return the mean of one parameter over several workers, or the first worker's value if it is not floating-point."""
    if values[0].dtype.is_floating_point:
        return mean(values)
    return load_tensors(values[0])


def average_modules(
    workers: Sequence[Mapping[str, Mapping[str, Any]]], *, version: int = VERSION
) -> dict[str, dict[str, Any]]:
    """Return the averaged state dict of each module that all workers have, following the rules of `average_buffers`.

    Args:
        workers: for each worker, the state dicts of its modules by name.

    >>> average_modules([{"ema": {"weight": torch.tensor([x]), "count": torch.tensor(3)}} for x in (1.0, 2.0)])
    {'ema': {'weight': tensor([1.5000]), 'count': tensor(3)}}
    """
    result = {}
    for name, first in workers[0].items():
        if all(name in worker for worker in workers):
            keys = [key for key, value in first.items() if isinstance(value, Tensor | LazyTensor)]
            tensors = average_buffers({key: [worker[name][key] for worker in workers] for key in keys}, version=version)
            for key in keys:
                if key.rpartition(".")[2] in SINGULAR and not _is_singular_vector(key, first):
                    tensors[key] = load_tensors(average_nested([worker[name][key] for worker in workers]))
            result[name] = {key: tensors[key] if key in tensors else load_tensors(first[key]) for key in first}
    return result


def _is_singular_vector(key: str, state_dict: Mapping[str, Any]) -> bool:
    """Return whether an entry with a name in `SINGULAR` belongs to a spectral norm, unlike `weight_v` of `weight_norm`.

    A state dict does not tell buffers from parameters. The vectors of torch have telling keys, and all others have length 1.
    """
    if f"{key[:-2]}_orig" in state_dict or "parametrizations" in key.split("."):
        return True
    if f"{key[:-2]}_g" in state_dict:
        return False
    vector = load_tensors(state_dict[key]).squeeze()
    return vector.ndim <= 1 and abs(float(vector.double().norm()) - 1) < 0.01


def average_nested(values: Sequence[Any]) -> Any:
    """Average the floating-point tensors that several nested dicts or lists share. All else is taken from the first one."""
    first = values[0]
    if isinstance(first, Tensor | LazyTensor) and first.dtype.is_floating_point:
        return mean(values) if all(getattr(value, "shape", None) == first.shape for value in values) else first
    if isinstance(first, dict):
        shared = {key for key in first if all(key in value for value in values)}
        return {k: average_nested([value[k] for value in values]) if k in shared else v for k, v in first.items()}
    if isinstance(first, list) and all(len(value) == len(first) for value in values):
        return [average_nested(items) for items in zip(*values)]
    return first
