"""Describes the graph tasks of `experiments.run`, so that only the seeds of one experiment share its identity."""

import contextlib
import hashlib
from types import BuiltinFunctionType, FunctionType
from typing import Any

from torch import nn

from experiments.data.pyg.graph_batches import count_node_features
from experiments.data.sampling.sources import Stream, spread
from experiments.data.supervised.task import Supervised
from experiments.data.tasks.nodes import Nodes
from experiments.record.provenance.python_objects import bytecode_of, describe_object, hash_tensors
from experiments.record.provenance.settings import CONTENT
from experiments.record.provenance.user_code import is_user_code
from gossip.oracle.calls import tensors
from gossip.oracle.replica import SCALARS

_PROBED = 1024  # the most graphs of a data set that are hashed


def describe_nodes(task: object) -> dict[str, Any]:
    """Return the config entry with a node task's model, data and split, or {} for another task."""
    if not isinstance(task, Nodes) or task._options is None:
        return {}
    content = task._options | {"seed": task._seed, "halo": task.halo, "dtype": str(task.dtype)}
    weights = None
    if task._draws_model:
        with contextlib.suppress(Exception):  # a factory need not work twice; the layers then describe the model
            weights = hash_tensors(task.draw_initial(0))
    content["network"] = _describe_network(task.model, weights)
    graph = task.whole, task._fields.get(None), task.partition.labels, task._train_nodes, task._validation_nodes
    content["graph"] = hash_tensors(*tensors(graph))
    if (parts := content.pop("parts")) is not None:
        content["split_by"] += f" {hash_tensors(parts)[:8]}"
    return {CONTENT: content}


def describe_node_model(task: object, model: object) -> dict[str, Any]:
    """Return the config entry for a named node task that was given a `model` without a name, and otherwise {}."""
    if isinstance(task, Nodes) and _is_nameless(model):
        return {CONTENT: {"network": _describe_network(task.model)}}
    return {}


def _is_nameless(model: object) -> bool:
    """Return whether a model is a module or a local function, whose description omits PyG's settings or the classes used."""
    function = getattr(model, "func", model)
    return isinstance(model, nn.Module) or "<" in getattr(function, "__qualname__", "")


def _describe_network(model: nn.Module, weights: str | None = None) -> str:
    """Return the class with a hash of the layers, their settings and code, and of the digest `weights`."""
    parts: list[object] = [[tuple(p.shape), p.requires_grad] for p in model.parameters()]
    for name, layer in model.named_modules():
        settings = {key: value for key, value in vars(layer).items() if key[0] != "_" and _is_setting(value)}
        settings.pop("seed", None)
        parts += [name, type(layer).__name__, describe_object(settings)]
        package = type(layer).__module__
        if is_user_code(package) and "torch_geometric" not in package and hasattr(layer.forward, "__code__"):
            parts.append(bytecode_of(layer.forward.__code__))
    return f"{type(model).__name__} {_hash([*parts, weights])[:8]}"


def _is_setting(value: object) -> bool:
    if isinstance(value, list | tuple):
        return all(map(_is_setting, value))
    return isinstance(value, (*SCALARS, FunctionType, BuiltinFunctionType))


def describe_graph_samples(task: Supervised, model: object) -> dict[str, Any]:
    """Return the config entry with hashes of batches that are objects, as PyG's are, and of a graph model, or {}."""
    first = task.train.first(1)
    content = {}
    if len(tensors(first, objects=True)) != len(tensors(first)):
        content["graphs"] = _hash_graphs(task)
    if count_node_features(first[0]) is not None and (content or _is_nameless(model)):
        content["network"] = _describe_network(task.oracle.model)
    return {CONTENT: content} if content else {}


def _hash_graphs(task: Supervised) -> str:
    digests = []
    for samples in (task.train, task.test):
        if isinstance(samples, Stream):
            batches = [samples.first(16)]
        else:
            batches = samples.subset(spread(samples.size or 0, _PROBED)).blocks(16)
        for batch in batches:  # sorted, as the order of a PyG batch's fields may differ between processes
            digests += sorted(hash_tensors(each) for each in tensors(batch, objects=True))
    return _hash(digests)


def _hash(plain: object) -> str:
    return hashlib.blake2b(repr(plain).encode(), digest_size=8).hexdigest()
