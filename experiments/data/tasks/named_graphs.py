"""Graphs with labelled nodes: Cora and CiteSeer, split as by Yang et al. (2016, arXiv 1603.08861), and Zachary's karate club."""

import hashlib
import os
from functools import cache, lru_cache
from pathlib import Path
from typing import Any

from torch.utils.data import Dataset

from experiments.data.models.factories import attribute, source
from experiments.data.partition.graph_cut import quotient as quotient_of
from experiments.data.pyg.node_data import check_homogeneous, prepare_data, read_simple_graph
from experiments.data.pyg.node_partition import PartitionFunction, assign_nodes
from experiments.data.tasks.nodes import Nodes
from gossip.utils.cache_folder import cache_folder
from graphs import Topology
from graphs.pyg import import_pyg

PLANETOID = ("Cora", "CiteSeer")


def folder(name: str) -> Path:
    """Find a Planetoid graph's raw files in planetoid/NAME/raw or NAME/raw, under $GOSSIP_DATA or ~/.cache/gossip-sgd.

    Raises FileNotFoundError with a download command if they are not found.
    """
    cached = cache_folder()
    roots = [Path(data).expanduser()] if (data := os.environ.get("GOSSIP_DATA")) else []
    folders = [parent / name / "raw" for root in (*roots, cached) for parent in (root / "planetoid", root)]
    for path in folders:
        if (path / f"ind.{name.lower()}.graph").exists():
            return path
    raise FileNotFoundError(
        f"{name} was not found in {', '.join(map(str, folders))}. Download it with PyG: "
        'python -c "from graphs.pyg import import_pyg; '
        f"import_pyg('datasets').Planetoid('{cached}/planetoid', '{name}')\""
    )


def load(name: str) -> Any:
    """Load Cora, CiteSeer, KarateClub or a custom graph given as `file.py:data`, as a PyG `Data`.

    In the three built-in graphs, each node's features sum to 1.

    >>> load("KarateClub")
    Data(x=[34, 34], edge_index=[2, 156], y=[34], train_mask=[34])
    """
    path, _, variable = name.rpartition(":")
    if not path.endswith(".py"):
        return _load_named(name)
    data = attribute(source(path), variable, path)
    check_homogeneous(data)
    if isinstance(data, Dataset) or any(getattr(data, field, None) is None for field in ("x", "y", "edge_index")):
        raise ValueError(
            f"{name} must be one PyG Data with x, y, edge_index and train_mask, got {data!r:.100}. For a data set, use "
            "dataset[0]. Without features, set data.x = torch.ones(data.num_nodes, 1)."
        )
    return data


def _load_named(name: str) -> Any:
    if name == "KarateClub":
        return _make_karate_club()
    if name not in PLANETOID:
        raise ValueError(
            f"there is no graph {name} with labelled nodes. Choose from {', '.join(PLANETOID)}, KarateClub, or pass "
            "a custom graph as file.py:data."
        )
    files = sorted(folder(name).glob(f"ind.{name.lower()}.*"))
    return _read_planetoid(name, tuple(hashlib.sha256(file.read_bytes()).digest() for file in files))


@cache
def _make_karate_club() -> Any:
    return import_pyg("datasets").KarateClub()[0]


@lru_cache(len(PLANETOID))
def _read_planetoid(name: str, digests: tuple[bytes, ...]) -> Any:
    """Read a Planetoid graph. The files' `digests` only serve as the cache key."""
    data = import_pyg("io").read_planetoid_data(str(folder(name)), name.lower())  # as PyG's Planetoid does
    data.x /= data.x.sum(1, keepdim=True).clamp(min=1)
    return data


def nodes(
    data: str, n: int, *, split_by: str = "spectral", partition: PartitionFunction | None = None, **run: Any
) -> Nodes:
    """Create the node classification task on the graph named `data`. Only split_by="partition" uses `partition`."""
    if split_by != "partition":
        partition = None
    return Nodes(load(data), n, split_by=split_by, partition=partition, about=f"{data}: node classification", **run)


def quotient(
    data: str | None, n: int, *, split_by: str = "spectral", partition: PartitionFunction | None = None, seed: int = 0
) -> Topology:
    """Return the topology that connects workers whose parts of the data graph share edges.

    >>> quotient("KarateClub", 4).connected
    True
    """
    if data is None:
        raise ValueError(
            "topology=quotient needs a task whose data are a graph, because it connects workers whose parts share edges, and "
            "it reads them from task.data. Use task=cora, or another topology. For a Nodes object, pass graph=task.topology."
        )
    loaded = prepare_data(load(data)) if split_by == "partition" else load(data)
    graph = read_simple_graph(loaded)
    return quotient_of(graph, assign_nodes(loaded, graph, n, split_by, partition, seed))
