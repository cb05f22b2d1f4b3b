"""Describes the graph tasks of `experiments.run`, so that only the seeds of one experiment share its identity."""

import contextlib
import hashlib
from types import BuiltinFunctionType, FunctionType
from typing import Any

from experiments.data.supervised.sources import Stream, spread
from experiments.data.supervised.task import Supervised
from experiments.data.tasks.nodes import Nodes
from experiments.record.described import bytecode_of, describe_object, hash_tensors
from experiments.record.settings import CONTENT
from experiments.record.user_code import is_user_code
from gossip.oracle.calls import tensors
from gossip.oracle.replica import SCALARS

_PROBED = 1024  # the most graphs of a data set that are hashed


def describe_nodes(task: object) -> dict[str, Any]:
    """Return the config entry with a node task's model, data and split, or {} for another task."""
    if not isinstance(task, Nodes) or task._options is None:
        return {}
    content = task._options | {"seed": task._seed, "halo": task.halo, "dtype": str(task.dtype)}
    content["network"] = f"{type(task.model).__name__} {_hash_model(task)[:8]}"
    graph = task.whole, task._fields.get(None), task.partition.labels, task._train_nodes, task._validation_nodes
    content["graph"] = hash_tensors(*tensors(graph))
    if (parts := content.pop("parts")) is not None:
        content["split_by"] += f" {hash_tensors(parts)[:8]}"
    return {CONTENT: content}


def _hash_model(task: Nodes) -> str:
    """Hash the layers with their settings and code, and the weights that a factory draws for one fixed seed."""
    parts: list[object] = [[tuple(p.shape), p.requires_grad] for p in task.model.parameters()]
    for name, layer in task.model.named_modules():
        settings = {key: value for key, value in vars(layer).items() if key[0] != "_" and _is_setting(value)}
        settings.pop("seed", None)
        parts += [name, type(layer).__name__, describe_object(settings)]
        package = type(layer).__module__
        if is_user_code(package) and "torch_geometric" not in package and hasattr(layer.forward, "__code__"):
            parts.append(bytecode_of(layer.forward.__code__))
    if task._draws_model:
        with contextlib.suppress(Exception):  # a factory need not work twice; the layers then describe the model
            parts.append(hash_tensors(task.draw_initial(0)))
    return _hash(parts)


def _is_setting(value: object) -> bool:
    if isinstance(value, list | tuple):
        return all(map(_is_setting, value))
    return isinstance(value, (*SCALARS, FunctionType, BuiltinFunctionType))


def describe_graph_samples(task: Supervised) -> dict[str, Any]:
    """Return the config entry with a hash of batches that are objects, as PyG's are, or {} for batches of plain tensors."""
    first = task.train.first(1)
    if len(tensors(first, objects=True)) == len(tensors(first)):
        return {}
    digests = []
    for samples in (task.train, task.test):
        if isinstance(samples, Stream):
            batches = [samples.first(16)]
        else:
            batches = samples.subset(spread(samples.size or 0, _PROBED)).blocks(16)
        for batch in batches:  # sorted, as the order of a PyG batch's fields may differ between processes
            digests += sorted(hash_tensors(each) for each in tensors(batch, objects=True))
    return {CONTENT: {"graphs": _hash(digests)}}


def _hash(plain: object) -> str:
    return hashlib.blake2b(repr(plain).encode(), digest_size=8).hexdigest()
