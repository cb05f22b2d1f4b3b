"""Topologies from files: edge lists, GraphML, GML, DOT, adjacency and mixing matrices."""

import dataclasses
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from graphs import delimited
from graphs.delimited.sheet import add_report, is_reporting
from graphs.io import edge_checks, notations
from graphs.io.edge_ends import names_ends
from graphs.io.edge_list import read_edges
from graphs.io.graph_formats import MAP_SUFFIXES, find_suffix, read_graph
from graphs.io.imported_weights import describe_sums, review_weights
from graphs.io.matrix_files import STORED, read_stored_matrix, read_text_matrix
from graphs.io.stored_weights import WeightsByRound, reverses_links
from graphs.topology import Topology

__all__ = ["from_file"]

_TEXT = (".csv", ".tsv", ".txt", ".edges", ".edgelist", ".adjlist", ".dot", ".gv")
SUFFIXES = (*MAP_SUFFIXES, *STORED, *_TEXT)


def from_file(
    path: str | Path,
    *,
    n: int | None = None,
    directed: bool = False,
    renumber: bool = False,
    matrix: bool | None = None,
    separator: str | None = None,
    decimal: str | None = None,
    header: bool | None = None,
    encoding: str | None = None,
    columns: Sequence[str] | None = None,
    threshold: float = 0.0,
    key: str | None = None,
    adjacency: bool = False,
) -> Topology:
    """Read a topology from a file, in the format that its suffix indicates.

    | suffix | content |
    |---|---|
    | .graphml, .gml | read by networkx; direction, labels, coordinates, `length` and `weight` are kept |
    | .npy, .npz, .mtx, .pt, .json | a matrix (NumPy, SciPy, Matrix Market, PyTorch, lists) or a stack, see `from_adjacency` |
    | .csv, .tsv, .txt, .edges, .edgelist, also compressed | one edge a line, or a matrix |
    | .dot, .gv | Graphviz's DOT, parsed by pydot; nodes, visible edges, `dir` and `weight` are kept |
    | .adjlist | a worker and its neighbours in each line |

    A text file is accepted only if one format explains all its lines and columns. Otherwise a `ValueError` names the first place
    that does not fit, and the option that resolves it. A matrix may have labels above its columns, before its rows, or both.

    A line of an edge list holds two workers, and optionally a length in km. If there is a header, the columns source, target,
    length and weight (or from, to, km and the like) may be in any order, and other columns are ignored. If all labels are
    integers, they are the worker ids. `given` turns the weights of a list or a matrix into a mixing matrix. In a sparse
    matrix, the columns row and col are the two ends of an edge. A word for the kind of link, as in `0 pp 1`, is ignored. A
    warning says how the file was read if that word might be a worker's name, or if all pairs have a line and a value of 0 might
    mean that there is no edge.

    A line may also read `0 -- 1`, `(0, 1)` or, for one direction, `0 -> 1`. A first line that counts the workers and edges is
    skipped. Non-numeric labels are numbered in the order in which they appear. The name of the column of lengths may have
    a unit, as in `length_m`. A third column without a name can serve as weights if no value is larger than 1.

    A first line `0,1` is read as an edge. pandas writes such a line as the header of unnamed columns, and in that case you must
    set `header=True`.

    In a GraphML or GML file, the length of an edge is its `length`, or else the great circle between the coordinates of its
    nodes, or else its `dist` or `distance`. The topology has `lengths` only if all are known, but `routed` uses those that are.

    Args:
        path: the file.
        n: number of workers of an edge list, when some have no edge.
        directed: whether a line of an edge list means one direction only.
        renumber: number the ids of an edge list from 0 in ascending order, and keep them as names. This also happens if the list
            has exactly n ids.
        matrix: whether text is an adjacency matrix; None decides by its shape.
        separator, decimal, header, encoding: see `graphs.delimited.read`; found from the file by default.
        columns: the names of a list's columns, such as ["source", "target", "weight"], instead of those in its header.
        threshold: edges whose weight is smaller in size are dropped. If some of the others are negligible, as a solver's noise
            is, a logged warning suggests a threshold.
        key: the name of the matrix in a .json, .npz or .pt file that holds several.
        adjacency: read a directed matrix whose rows or columns sum to 1 as edges from i to j, and drop its values. Otherwise it
            is a mixing matrix, in which j sends to i, and only `given` takes it.

    >>> import tempfile
    >>> with tempfile.TemporaryDirectory() as folder:
    ...     _ = (Path(folder) / "wheel.txt").write_text("# hub and rim\\n0 1\\n0 2\\n1 2\\n")
    ...     print(from_file(Path(folder) / "wheel.txt"))
    Topology: 3 workers, 3 undirected edges (6 messages a round), degree 2, connected
    """
    form = {"separator": separator, "decimal": decimal, "header": header, "encoding": encoding, "columns": columns}
    path = Path(path).expanduser()
    topology, is_matrix, sheet = _read(path, n, directed, renumber, matrix, key=key, **form)
    topology = review_weights(topology, threshold, is_matrix, str(path))
    if adjacency and reverses_links(topology):
        topology = dataclasses.replace(topology, weights=None)
    if is_reporting():  # str(topology) computes the connected components, so avoid it otherwise
        shown = Topology(topology.n, topology.edge_index.flip(0)) if reverses_links(topology) else topology
        notes = [describe_sums(topology), f"read as {str(shown).removeprefix('Topology: ')}"]
        if threshold:
            notes.insert(0, f"weights below {threshold:g} are dropped")
        if isinstance(topology, WeightsByRound):
            notes.insert(0, f"a stack of {len(topology.rounds)} matrices")
        if sheet is None:
            add_report(f"{path}: {'; '.join(filter(None, notes))}")
        else:
            sheet.notes += filter(None, notes)
            sheet.report()
    return topology


def count_workers(path: str | Path, threshold: float = 0.0, adjacency: bool = False, **options: Any) -> int:
    """Return the n of `from_file` with these arguments, without logging or reporting. The two named ones do not change it."""
    return _read(Path(path).expanduser(), **options).topology.n


class _Content(NamedTuple):
    topology: Topology
    is_matrix: bool
    sheet: delimited.Sheet | None = None


def _read(
    path: Path,
    n: int | None = None,
    directed: bool = False,
    renumber: bool = False,
    matrix: bool | None = None,
    separator: str | None = None,
    decimal: str | None = None,
    header: bool | None = None,
    encoding: str | None = None,
    columns: Sequence[str] | None = None,
    key: str | None = None,
) -> _Content:
    if not path.is_file():
        raise ValueError(f"{str(path)!r} is not a file. Expected the path of an edge list, a GraphML file or a matrix.")
    suffix = find_suffix(path)
    if suffix not in SUFFIXES:
        raise ValueError(f"{path.name!r} has the unsupported suffix {suffix!r}. Use one of {', '.join(SUFFIXES)}.")
    if suffix in STORED:
        return _Content(read_stored_matrix(path, suffix, key, encoding), is_matrix=True)
    if key is not None:
        raise ValueError(
            f"key={key} selects a matrix in a .json, .npz or .pt file, but {path.name} is none. Leave it out."
        )
    if suffix not in _TEXT:
        return _Content(read_graph(path, suffix, encoding), is_matrix=False)
    parsed = None if separator else notations.read(path, suffix, encoding, columns)
    if parsed is None:
        format_options = {"separator": separator, "decimal": decimal, "encoding": encoding}
        sheet = delimited.read(path, names_ends, header=header, columns=columns, **format_options)
        parsed = notations.Found(sheet, "table")
        edge_checks.check_cut_text(parsed.sheet)
    else:
        parsed.sheet.rename(columns)
    sheet = parsed.sheet
    topology = None
    if parsed.kind in (notations.DOT, notations.ARROWS, notations.NEIGHBOURS):
        header = False
    elif matrix or (matrix is None and columns is None):
        topology = read_text_matrix(sheet, bool(matrix), header)
    is_matrix = topology is not None
    if topology is None:
        checks = _choose_checks(parsed.kind, directed, matrix, header) if columns is None else []
        may_have_kinds = columns is None and parsed.kind != notations.ARROWS
        directed = directed or parsed.directed
        topology = read_edges(
            sheet, n, directed, renumber, header, checks, parsed.workers, may_have_kinds=may_have_kinds
        )
    return _Content(topology, is_matrix, sheet)


def _choose_checks(kind: str, directed: bool, matrix: bool | None, header: bool | None) -> list[edge_checks.Check]:
    """Select the checks for those ambiguities of an edge list that neither its notation nor an option has resolved."""
    if kind == notations.DOT:
        return []
    if kind == notations.NEIGHBOURS:
        return [edge_checks.check_labels]
    checks: list[edge_checks.Check] = [edge_checks.check_labels, edge_checks.check_not_neighbours]
    if kind == notations.ARROWS:
        return checks
    if matrix is None:
        checks.insert(0, edge_checks.check_not_matrix)
    if header is None:
        checks.append(edge_checks.check_no_header)
    if not directed:
        checks.append(edge_checks.check_undirected)
    checks += [edge_checks.check_no_index, edge_checks.check_not_all_pairs]
    return [*checks, edge_checks.check_titles, edge_checks.check_no_node_table]
