"""GraphML and GML: the graph as networkx reads it, with the labels and coordinates of maps such as the Topology Zoo's."""

import dataclasses
import math
import re
import warnings
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch

from graphs import delimited
from graphs.delimited.decoding import OPENERS
from graphs.io import gml, maps
from graphs.io.convert import from_networkx, order_nodes
from graphs.topology import Topology

MAP_SUFFIXES = (".graphml", ".gml")


def find_suffix(path: Path) -> str:
    """The suffix of a file in lower case, without that of its compression."""
    return (path.with_suffix("") if path.suffix.lower() in OPENERS else path).suffix.lower()


def read_graph(path: Path, suffix: str, encoding: str | None) -> Topology:
    """The topology of a .graphml or .gml file, with a worker for every node. It has lengths if those of all edges are known."""
    return _convert(path, _parse(path, suffix, encoding))[0]


def read_network(
    path: Path,
    n: int | None = None,
    names: Sequence[str] | None = None,
    encoding: str | None = None,
    rate_unit: str | None = None,
) -> Topology:
    """The physical network in a .graphml or .gml file, with its `maps.Map`.

    Args:
        n: the number of workers. Junctions are no sites, unless n counts them.
        names: of the workers. If they are the names of the sites, the sites get this order.
        rate_unit: of capacities that state none, such as "Mbit/s".
    """
    if not path.is_file():
        raise ValueError(f"path={str(path)!r} is no file. Give the path of a map in GML or GraphML.")
    graph = _parse(path, find_suffix(path), encoding)
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", ".*(repeated edges|loops) removed")  # the rates of parallel cables add up
        topology, found, places = _convert(path, graph, rate_unit)
    sites = list(range(topology.n))
    if n != topology.n:
        sites = sorted(set(sites) - set(found.junctions))
        found = maps.remove_junctions(found, places)._replace(junctions=())
    if n not in (None, len(sites)):
        raise ValueError(f"n is {n}, and {path} has {len(sites)} sites. Each site has one worker. Set n={len(sites)}.")
    own_names = None if topology.names is None else [topology.names[site] for site in sites]
    if own_names is not None and names is not None and list(names) != own_names and set(names) & set(own_names):
        if absent := [name for name in own_names if name not in names]:
            raise ValueError(
                f"{path} has the site {absent[0]!r:.40}, and the topology has no worker of that name. Its names are "
                f"{', '.join(names):.200}. Use the same names in both files."
            )
        sites.sort(key=dict(zip(sites, map(list(names).index, own_names))).__getitem__)
        own_names.sort(key=list(names).index)
    rank = {site: k for k, site in enumerate(sites)}
    lines = {(rank[a], rank[b]): line for (a, b), line in found.lines.items()}
    edges = torch.tensor(list(lines), dtype=torch.int64).reshape(-1, 2).T
    positions = None if topology.positions is None else topology.positions[sites]
    network = Topology(len(sites), edges, None if own_names is None else tuple(own_names), positions=positions)
    return _with_map(network, found._replace(lines=lines, junctions=tuple(rank[site] for site in found.junctions)))


def _parse(path: Path, suffix: str, encoding: str | None) -> Any:
    import networkx as nx

    try:
        graph: Any = nx.read_graphml(path) if suffix == ".graphml" else gml.parse(delimited.decode(path, encoding)[0])
    except (nx.NetworkXError, SyntaxError) as error:
        raise ValueError(f"{path.name} cannot be read by networkx: {error}") from error
    for a, b, length in graph.edges(data="length", default=0):
        try:
            float(length)
        except (TypeError, ValueError):
            raise ValueError(
                f"{path.name}: the length {length!r:.40} of edge {a}–{b} is no number. Write it without a unit."
            ) from None
    return graph


def _convert(path: Path, graph: Any, rate_unit: str | None = None) -> tuple[Topology, maps.Map, torch.Tensor]:
    """The topology of all nodes, their map, and their coordinates."""
    topology, order = from_networkx(graph, length=None), order_nodes(graph)[0]
    nodes = [{name.lower(): value for name, value in graph.nodes[node].items()} for node in order]
    labels = [str(node["label"]) for node in nodes if "label" in node]
    only_ids = topology.names is None or all(re.fullmatch(r"n?\d+", name) for name in topology.names)
    if only_ids and len(set(labels)) == len(nodes):
        topology = dataclasses.replace(topology, names=tuple(labels))
    places = maps.read_places(graph, order)
    if topology.positions is None and not places.isnan().any():
        topology = dataclasses.replace(topology, positions=places)
    found = maps.read_map(path, graph, order, places, rate_unit)
    return _with_map(topology, found), found, places


def _with_map(topology: Topology, found: maps.Map) -> Topology:
    km = [found.lines[source, target].km for source, target in topology.edge_index.T.tolist()]
    if km and not any(map(math.isnan, km)):
        topology = dataclasses.replace(topology, lengths=torch.tensor(km, dtype=torch.float64))
    return maps.attach_map(topology, found)
