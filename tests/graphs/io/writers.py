"""The ways in which networkx, NumPy, SciPy, pandas, R and plain Python write a graph as text."""

import csv
import io
import json
import pprint
from dataclasses import dataclass
from random import Random

import networkx as nx
import numpy as np
import pandas as pd
import scipy.io

TOWNS = ["Oslo", "New York", "Bern", "San José", "Ulm", "Graz", "Pisa", "Le Mans", "Riga", "Cork", "Linz", "Metz"]
LABELS = {
    "from 0": lambda k: k,
    "from 1": lambda k: k + 1,
    "tens": lambda k: 10 * k + 10,
    "letters": lambda k: "abcdefghijkl"[k],
    "hosts": lambda k: f"node{k + 1}",
    "towns": TOWNS.__getitem__,
    "pairs": lambda k: divmod(k, 3),
}


def make_graph(seed):
    """A connected graph of 4 to 12 nodes, with one of several kinds of labels and weights."""
    random = Random(seed)
    n = random.randint(4, 12)
    graph = random.choice([nx.cycle_graph(n), nx.path_graph(n), nx.star_graph(n - 1), nx.wheel_graph(n), nx.Graph()])
    if not graph:
        graph.add_edges_from((random.randrange(k), k) for k in range(1, n))
        graph.add_edges_from(random.sample(range(n), 2) for _ in range(random.randrange(n)))
    if random.random() < 0.2:
        graph = nx.DiGraph(list(graph.edges) + [(n - 1, 0)])
    weight = random.choice([lambda: 1, lambda: random.randint(1, 9), lambda: random.randint(1, 30) / 100])
    nx.set_edge_attributes(graph, {edge: weight() for edge in graph.edges}, "weight")
    return nx.relabel_nodes(graph, random.choice(list(LABELS.values())))


@dataclass
class Writer:
    """`write` gives the text of a graph. Without `labels`, the file has only the order of the nodes."""

    write: object
    labels: bool = True
    suffix: str = ".txt"


def _captured(write, buffer=io.BytesIO):
    file = buffer()
    write(file)
    text = file.getvalue()
    return text if isinstance(text, str) else text.decode()


def _networkx(write, **options):
    return lambda graph: _captured(lambda file: write(graph, file, **options))


def _matrix(graph):
    A = nx.to_numpy_array(graph)
    return A.astype(int) if (A.round() == A).all() else A


def _frame(graph):
    labels = [str(node) for node in graph]
    return pd.DataFrame(_matrix(graph), labels, labels)


def _edges(graph, weights=False):
    return [(a, b, weight)[: 2 + weights] for a, b, weight in graph.edges(data="weight")]


def _numbered(graph):
    return nx.convert_node_labels_to_integers(graph)


def _r(rows, columns=None, names=None, separator=",", corner=True, header=True):
    """As write.csv, or without `corner` as write.table. Rows and columns without names get 1, 2, … and V1, V2, …"""
    rows = [[cell if isinstance(cell, int | float) else str(cell) for cell in row] for row in rows]
    columns = columns or [f"V{k + 1}" for k in range(len(rows[0]))]
    names = names or range(1, len(rows) + 1)
    lines = [[""] * corner + [str(name) for name in columns]] * header + [[str(a), *row] for a, row in zip(names, rows)]
    options = {"delimiter": separator, "quoting": csv.QUOTE_NONNUMERIC, "lineterminator": "\n"}
    return _captured(lambda file: csv.writer(file, **options).writerows(lines), io.StringIO)


def _r_names(graph):
    """The names of the nodes as data.frame changes them."""
    names = ("".join(c if c.isalnum() else "." for c in str(node)) for node in graph)
    return [name if name[0].isalpha() else f"X{name}" for name in names]


def _neighbours(graph):
    return [list(others) for _, others in sorted(_numbered(graph).adjacency())]


def _pajek(graph):
    bare = nx.create_empty_copy(graph)
    bare.add_edges_from(graph.edges)
    return "\n".join(nx.generate_pajek(nx.relabel_nodes(bare, str)))


def _incidences(graph):
    """Without the last edge if the table would be square, as nothing then tells it from an adjacency matrix."""
    table = nx.incidence_matrix(graph).toarray().astype(int)
    return table[:, :-1] if table.shape[0] == table.shape[1] else table


def _dot(graph):
    return nx.nx_pydot.to_pydot(graph).to_string()


TABLE = {"separator": " ", "corner": False}
WRITERS = {
    "edgelist": Writer(_networkx(nx.write_edgelist)),
    "edgelist without data": Writer(_networkx(nx.write_edgelist, data=False)),
    "edgelist with commas": Writer(_networkx(nx.write_edgelist, data=False, delimiter=",")),
    "edgelist with tabs": Writer(_networkx(nx.write_edgelist, data=False, delimiter="\t")),
    "weighted edgelist": Writer(_networkx(nx.write_weighted_edgelist)),
    "adjlist": Writer(_networkx(nx.write_adjlist), suffix=".adjlist"),
    "adjlist as .txt": Writer(_networkx(nx.write_adjlist)),
    "adjlist without comments": Writer(lambda g: "\n".join(nx.generate_adjlist(g))),
    "multiline adjlist": Writer(_networkx(nx.write_multiline_adjlist), suffix=".adjlist"),
    "pajek": Writer(_pajek, False),
    "dot": Writer(_dot, suffix=".dot"),
    "node-link JSON": Writer(lambda g: json.dumps({"nodes": list(g), "links": _edges(g)}, indent=1)),
    "printed edges": Writer(lambda g: str(g.edges)),
    "printed edges with data": Writer(lambda g: str(list(g.edges(data=True)))),
    "an edge in each line": Writer(lambda g: "\n".join(map(str, g.edges))),
    "JSON edges": Writer(lambda g: json.dumps(_edges(g, True), indent=2, ensure_ascii=False)),
    "dict of lists": Writer(lambda g: str(nx.to_dict_of_lists(g))),
    "pretty dict of lists": Writer(lambda g: pprint.pformat(nx.to_dict_of_lists(g), width=40)),
    "JSON dict of lists": Writer(lambda g: json.dumps(nx.to_dict_of_lists(_numbered(g)), indent=2), False),
    "dict of dicts": Writer(lambda g: pprint.pformat(nx.to_dict_of_dicts(g))),
    "dict of columns": Writer(lambda g: pprint.pformat(nx.to_pandas_edgelist(g)[["source", "target"]].to_dict("list"))),
    "lines with colons": Writer(lambda g: "\n".join(f"{node}: {list(g[node])}" for node in g)),
    "list of neighbours": Writer(lambda g: str(_neighbours(g.to_undirected())), False),
    "savetxt": Writer(lambda g: _captured(lambda file: np.savetxt(file, _matrix(g))), False),
    "savetxt with commas": Writer(lambda g: _captured(lambda file: np.savetxt(file, _matrix(g), "%g", ",")), False),
    "savetxt of edges": Writer(lambda g: _captured(lambda file: np.savetxt(file, _edges(_numbered(g), True))), False),
    "savetxt of edge_index": Writer(
        lambda g: _captured(lambda file: np.savetxt(file, np.transpose(_edges(_numbered(g.to_directed()))), "%d")),
        False,
    ),
    "printed array": Writer(lambda g: str(_matrix(g)), False),
    "printed list": Writer(lambda g: str(_matrix(g).tolist()), False),
    "printed sparse array": Writer(lambda g: str(nx.to_scipy_sparse_array(g)), False),
    "mmwrite": Writer(
        lambda g: _captured(lambda file: scipy.io.mmwrite(file, nx.to_scipy_sparse_array(g))), False, ".mtx"
    ),
    "mmwrite as .txt": Writer(
        lambda g: _captured(lambda file: scipy.io.mmwrite(file, nx.to_scipy_sparse_array(g))), False
    ),
    "frame": Writer(lambda g: _frame(g).to_csv()),
    "frame with a corner": Writer(lambda g: _frame(g).to_csv(index_label="node", sep="\t")),
    "frame without header": Writer(lambda g: _frame(g).to_csv(header=False)),
    "frame without index": Writer(lambda g: _frame(g).to_csv(index=False)),
    "frame with a new index": Writer(lambda g: _frame(g).reset_index(drop=True).add_prefix("to ").to_csv(), False),
    "frame of truth values": Writer(lambda g: (_frame(g) > 0).to_csv()),
    "frame with degrees": Writer(lambda g: _frame(g).assign(degree=[d for _, d in g.degree]).to_csv()),
    "printed frame": Writer(lambda g: _frame(g).to_string()),
    "frame of edges": Writer(lambda g: nx.to_pandas_edgelist(g).to_csv()),
    "frame of edges without header": Writer(lambda g: pd.DataFrame(_edges(g)).to_csv(header=False)),
    "frame of edges without names": Writer(lambda g: pd.DataFrame(_edges(g)).to_csv()),
    "stacked frame": Writer(lambda g: _frame(g).stack().to_csv(header=False)),
    "series of names": Writer(lambda g: pd.Series({str(a): " ".join(map(str, g[a])) for a in g}).to_csv(header=False)),
    "series of edges": Writer(lambda g: pd.Series(_edges(g)).to_csv()),
    "series of neighbours": Writer(lambda g: pd.Series(_neighbours(g)).to_csv(header=False), False),
    "write.csv": Writer(lambda g: _r(_matrix(g).tolist()), False),
    "write.csv with names": Writer(lambda g: _r(_matrix(g).tolist(), list(g), list(g))),
    "write.csv of a data.frame": Writer(lambda g: _r(_matrix(g).tolist(), _r_names(g), list(g))),
    "write.csv of edges": Writer(lambda g: _r(_edges(g, True))),
    "write.csv of incidences": Writer(lambda g: _r(_incidences(g).tolist()), False),
    "write.table": Writer(lambda g: _r(_matrix(g).tolist(), **TABLE), False),
    "write.table with names": Writer(lambda g: _r(_matrix(g).tolist(), list(g), list(g), **TABLE)),
    "write.table without header": Writer(lambda g: _r(_matrix(g).tolist(), header=False, **TABLE), False),
    "write.table of edges": Writer(lambda g: _r(_edges(g), **TABLE)),
    "write.table of a data.frame": Writer(lambda g: _r(_edges(g), ["from", "to"], **TABLE)),
}


def is_same(topology, graph, labels):
    """Whether a topology has the nodes and edges of the graph, by their labels or else by their order."""
    names = [str(node) for node in graph] if labels else [str(k) for k in range(len(graph))]
    name_of = dict(zip(graph, names))
    found = topology.names if labels and topology.names else [str(k) for k in range(topology.n)]
    edges = {(found[a], found[b]) for a, b in topology.edge_index.T.tolist()}
    return set(found) == set(names) and edges == {(name_of[a], name_of[b]) for a, b in graph.to_directed().edges}
