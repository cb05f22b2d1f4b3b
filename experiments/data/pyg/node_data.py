"""Reads the labels, masks, edges and further fields of a PyG graph for node classification."""

import copy
from collections.abc import Collection, Iterator
from typing import Any

import numpy as np
import torch
from torch import Tensor

from gossip.utils.caveat import Caveat
from graphs import Topology
from graphs.io.convert import join
from graphs.limits import check_memory
from graphs.topology import indices

USE_NODE_IDS = (
    "For an embedding of each node, set data.n_id = torch.arange(data.num_nodes), and use embedding(data.n_id) in "
    "forward(data)."
)
NOT_FINITE = "data.x has NaN or infinite values. Use data.x.nan_to_num(0, 0, 0)"
_READ_FIELDS = ("x", "y", "edge_index", "train_mask", "val_mask", "test_mask")


def check_homogeneous(data: Any) -> None:
    if hasattr(type(data), "to_homogeneous"):
        raise ValueError(
            "Node classification needs a Data with one type of node, got HeteroData. Convert it with "
            "data.to_homogeneous(), after giving every type of node its features x. With edges=given, a model whose "
            "forward takes edge_type gets the types of the edges."
        )


def prepare_data(data: Any) -> Any:
    """Return a CPU copy of `data` with labels of shape (N,), and with train and test masks that select only labelled nodes.

    Raises ValueError unless the masks describe a single, non-empty split.
    """
    check_homogeneous(data)
    for name in ("train_mask", "test_mask"):
        mask = getattr(data, name, None)
        if mask is None and name == "test_mask":
            continue
        if mask is None or mask.shape != (data.num_nodes,) or not mask.any() or mask.max() > 1:
            description = (
                "missing" if mask is None else f"of the shape {tuple(mask.shape)}, with {int(mask.sum())} nodes"
            )
            raise ValueError(
                f"data.{name} is {description}, but must be a boolean mask of shape ({data.num_nodes},) that selects at "
                f"least one node. If it has several splits, choose one: data.{name} = data.{name}[:, 0]."
            )
    data = copy.copy(data)
    if hasattr(data, "cpu"):
        data = data.cpu()
    data.x = _read_features(data.x)
    data.y = _read_labels(data.y, data.num_nodes)
    train = torch.as_tensor(data.train_mask).bool()  # older data sets use uint8
    test = ~train if getattr(data, "test_mask", None) is None else torch.as_tensor(data.test_mask).bool()
    data.train_mask = train & (data.y >= 0)
    data.test_mask = test & (data.y >= 0)
    for name, mask in (("train", data.train_mask), ("test", data.test_mask)):
        if not mask.any():
            raise ValueError(
                f"No {name} node has a label. data.{name}_mask must select at least one node whose label is an integer >= 0."
            )
    return data


def _read_features(x: Any) -> Tensor:
    if not isinstance(x, Tensor | np.ndarray) or x.ndim < 2:
        raise ValueError(
            f"data.x must be a tensor of shape (nodes, features), got {getattr(x, 'shape', x)!s:.40} ({type(x).__name__}). "
            f"Without features, set data.x = torch.ones(data.num_nodes, 1). {USE_NODE_IDS}"
        )
    x = torch.as_tensor(x)
    if x.layout != torch.strided:
        check_memory("The dense features of data.x", x.numel() * x.element_size(), "Use fewer features")
    return x.to_dense()


def _read_labels(y: Any, nodes: int) -> Tensor:
    if y is None or torch.as_tensor(y).numel() != nodes:
        raise ValueError(
            f"data.y must hold one class for each of the {nodes} nodes, got {getattr(y, 'shape', y)!s:.40}. Convert one-hot "
            "rows with data.y.argmax(1). Of several labels, choose one: data.y[:, 0]."
        )
    y = torch.as_tensor(y).reshape(nodes)  # OGB uses the shape (N, 1), and floats if NaN marks missing labels
    if y.is_floating_point():
        return y if y.nan_to_num().frac().any() else y.nan_to_num(-1).long()
    return y if y.dtype == torch.uint8 else y.long()  # torch takes uint8, and a run's identity hashes the bytes


def count_classes(data: Any, graph: Topology) -> int:
    """Return the largest label plus 1. Raise if the labels look like ids, whose scores exceed the memory."""
    classes = int(data.y.max()) + 1
    if classes > graph.n:
        remedy = "Number the classes from 0, as data.y.unique(return_inverse=True)[1] does"
        needed = int(data.y[data.train_mask | data.test_mask].max()) + 1
        check_memory(f"The scores of {needed:,} classes", 4 * needed * (graph.n + graph.messages), remedy)
    return classes


def read_simple_graph(data: Any) -> Topology:
    """Return the graph without its weights, self-loops and repeated edges."""
    if getattr(data, "adj_t", None) is not None:
        raise ValueError(
            "The edges are in data.adj_t, but data.edge_index is needed. Remove the ToSparseTensor transform."
        )
    edges = indices(torch.empty(2, 0) if data.edge_index is None else data.edge_index, "data.edge_index")
    if len(outside := edges[(edges < 0) | (edges >= data.num_nodes)]):
        raise ValueError(
            f"data.edge_index names node {int(outside[0])}, but the nodes are 0 to {data.num_nodes - 1}. Number them by "
            "their rows in data.x."
        )
    return join(int(data.num_nodes), edges[0], edges[1], directed=True)


def find_validation_nodes(data: Any) -> Tensor | None:
    """Return the indices of the labelled nodes in `val_mask`, or None if there are none or it is not a single mask."""
    mask = getattr(data, "val_mask", None)
    if not isinstance(mask, Tensor) or mask.shape != data.y.shape or mask.max() > 1:
        return None
    nodes = (mask.bool() & (data.y >= 0)).nonzero()[:, 0]
    return nodes if len(nodes) else None


def _get_further_fields(data: Any) -> dict[str, Tensor]:
    fields = data.to_dict() if hasattr(data, "to_dict") else vars(data)
    names = sorted(fields.keys() - _READ_FIELDS)
    return {name: fields[name] for name in names if isinstance(fields[name], Tensor) and fields[name].ndim}


def _has_rows(values: Tensor, count: int) -> bool:
    return len(values) == count and values.layout == torch.strided


def get_node_fields(data: Any) -> dict[str, Tensor]:
    """Return the further tensors with a row for each node, such as `pos`."""
    fields = _get_further_fields(data)
    return {name: values for name, values in fields.items() if _has_rows(values, data.num_nodes) and "edge" not in name}


def get_edge_fields(data: Any) -> dict[str, Tensor]:
    """Return the tensors with a row for each edge, such as `edge_weight`."""
    count = 0 if data.edge_index is None else len(data.edge_index[0])
    of_nodes = get_node_fields(data)
    fields = _get_further_fields(data)
    return {name: values for name, values in fields.items() if _has_rows(values, count) and name not in of_nodes}


def describe_ignored(data: Any, graph: Topology, edges: str, passed: Collection[str]) -> Iterator[str]:
    """Yield notes on what a task leaves out of `data` or cannot use, if its model gets the further fields in `passed`."""
    if data.x.is_floating_point() and not data.x.isfinite().all():
        yield NOT_FINITE
    ignored = [name for name in _get_further_fields(data) if name not in passed]
    of_edges = [name for name in get_edge_fields(data) if name in ignored]
    lost = [f"data.{name}" for name in of_edges]
    remedy = "Its forward must take such a field by name, and its layers must support it"
    if edges == "simple":
        remedy = "To keep the edges as they are, pass task.edges=given (in Python, edges='given')"
        if data.edge_index is not None and (removed := len(data.edge_index[0]) - graph.messages):
            lost.append(f"{removed} self-loops or repeated edges")
    if lost:
        yield Caveat(f"the model does not get {' and '.join(lost)}. {remedy}", "a part of the edge data was ignored")
    if others := [f"data.{name}" for name in ignored if name not in of_edges]:
        yield f"the model does not get {', '.join(others)}. A model with forward(data) gets fields with a row for each node"
    if (validation := find_validation_nodes(data)) is not None:
        if shared := int((data.train_mask | data.test_mask)[validation].sum()):
            yield f"{shared} validation nodes are also training or test nodes. Set three disjoint masks, including test_mask"
    elif getattr(data, "val_mask", None) is not None:
        yield f"data.val_mask is ignored, as it is not a mask of shape ({data.num_nodes},) that selects a labelled node"
