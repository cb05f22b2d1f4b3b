"""Maps of networks and a mixing matrix, for tests that read graphs from files."""

import networkx as nx
import numpy as np

RING = np.array([[0.8, 0.1, 0, 0.1], [0.1, 0.8, 0.1, 0], [0, 0.1, 0.8, 0.1], [0.1, 0, 0.1, 0.8]])


def write_map(folder, nodes, edges, suffix="gml"):
    """nodes: {label: longitude on the equator, or attributes}; edges: (label, label, attributes)."""
    graph = nx.MultiGraph()
    for label, east in nodes.items():
        graph.add_node(label, **east if isinstance(east, dict) else {"Longitude": float(east), "Latitude": 0.0})
    graph.add_edges_from(edges)
    getattr(nx, f"write_{suffix}")(graph, folder / f"map.{suffix}")
    return folder / f"map.{suffix}"


def speed(gigabits):
    return {"LinkSpeedRaw": gigabits * 1e9}
