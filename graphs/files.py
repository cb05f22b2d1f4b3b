"""Topologies from files: edge lists, GraphML, GML, adjacency matrices."""

import dataclasses
import re
import warnings
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from zipfile import BadZipFile

import numpy as np

from graphs import delimited, gml
from graphs.convert import from_adjacency, from_edges, from_networkx, whole_number
from graphs.delimited import Sheet, fold, notation
from graphs.delimited.decoding import OPENERS
from graphs.limits import check_memory, check_messages
from graphs.numbers import MOST_WORKERS, worker_count
from graphs.topology import Topology

__all__ = ["from_file"]

_NODE = "(node|vertex|worker|host|rank|peer|city|site|router|endpoint|id|name)"
ENDS = {  # the folded names of the columns of an edge's ends
    "source": rf"{_NODE}?(source|src|from|sender|origin|start){_NODE}*|{_NODE}+[1a]|u|i",
    "target": rf"{_NODE}?(target|tgt|dst|dest|destination|to|receiver|end){_NODE}*|{_NODE}+[2b]|v|j",
}
_LENGTH = "(length|distance).*|(len|dist)(km|m|mi)?|km|kilomet(re|er)s|miles"
_KILOMETRES = {"km": 1.0, "m": 1e-3, "mi": 1.609344, "miles": 1.609344}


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
) -> Topology:
    """The topology in a file, by its suffix.

    | suffix | content |
    |---|---|
    | .graphml, .gml | read by networkx; direction, `pos` and `length` are kept, parallel edges merged |
    | .npy, .npz, .mtx | an adjacency matrix (numpy, scipy sparse, Matrix Market), A[i, j] ≠ 0: i sends to j |
    | .csv, .tsv, .txt, .edges, .edgelist, also compressed | one edge a line, or an adjacency matrix |

    A line of an edge list holds two workers and perhaps a length in km. Under a header, the columns source, target and length
    (or from, to, km and the like) may stand anywhere. If all labels are whole numbers, they are the workers' numbers.

    Args:
        path: the file.
        n: number of workers of an edge list, when some have no edge.
        directed: whether a line of an edge list means one direction only.
        renumber: number the ids of an edge list from 0 in ascending order, and keep them as names. This also happens if the list
            has exactly n ids.
        matrix: whether text is an adjacency matrix; None decides by its shape.
        separator, decimal, header, encoding: see `graphs.delimited.read`; found from the file by default.

    >>> import tempfile
    >>> with tempfile.TemporaryDirectory() as folder:
    ...     _ = (Path(folder) / "wheel.txt").write_text("# hub and rim\\n0 1\\n0 2\\n1 2\\n")
    ...     print(from_file(Path(folder) / "wheel.txt"))
    Topology: 3 workers, 3 undirected edges (6 messages a round), degree 2, connected
    """
    path = Path(path).expanduser()
    if not path.is_file():
        raise ValueError(f"{str(path)!r} is no file. Give the path of an edge list, a GraphML file or a matrix.")
    suffix = (path.with_suffix("") if path.suffix.lower() in OPENERS else path).suffix.lower()
    if suffix in (".graphml", ".gml"):
        import networkx as nx

        try:
            graph: Any = (
                nx.read_graphml(path) if suffix == ".graphml" else gml.parse(delimited.decode(path, encoding)[0])
            )
        except (nx.NetworkXError, SyntaxError) as error:
            raise ValueError(f"{path.name} cannot be read by networkx: {error}") from error
        for a, b, length in graph.edges(data="length", default=0):
            try:
                float(length)
            except (TypeError, ValueError):
                raise ValueError(
                    f"{path.name}: the length {length!r:.40} of edge {a}–{b} is no number. Write it without a unit."
                ) from None
        return from_networkx(graph)
    if suffix in (".npy", ".npz", ".mtx"):
        try:
            return from_adjacency(_stored_matrix(path, suffix))
        except (ValueError, EOFError, BadZipFile) as error:
            raise ValueError(f"{path.name} cannot be read as an adjacency matrix. {error}") from error
    if suffix not in (".csv", ".tsv", ".txt", ".edges", ".edgelist"):
        raise ValueError(
            f"{path.name!r} ends in {suffix!r}. Use .graphml, .gml, .npy, .npz, .mtx, .csv, .tsv, .txt or .edges."
        )
    sheet = delimited.read(path, names_ends, separator=separator, decimal=decimal, header=header, encoding=encoding)
    topology = None if matrix is False else _text_matrix(sheet, bool(matrix))
    if topology is None:
        topology = _edge_list(sheet, n, directed, renumber, header)
    sheet.report()
    return topology


def names_ends(row: list[str], below: Sequence[list[str]]) -> bool:
    """Whether a row names the columns of source and target. Names such as node1 and node2 are workers if they recur."""
    if len(row) > 2 and row == ["", *map(str, range(len(row) - 1))]:  # a frame of pandas without names
        return True
    if sorted(map(fold, row)) in (["length", "source"], ["length", "target"]):  # so that the missing end is reported
        return True
    ends = [next((cell for cell in row if re.fullmatch(pattern, fold(cell))), "") for pattern in ENDS.values()]
    if not all(ends) or any(map(notation.is_number, row)):
        return False
    if [fold(end) for end in ends] == [*ENDS]:
        return True
    return not any(end in other for other in below if other != row for end in ends)


def worker_numbers(
    sheet: Sheet, ids: list[int], n: int | None, renumber: bool
) -> tuple[list[int], int, list[int] | None]:
    """The workers for the ids of a file (two per row), their count, and the sorted ids if they were renumbered."""
    distinct = sorted(set(ids))
    largest = distinct[-1]
    if largest >= len(distinct) and (renumber or n == len(distinct)):
        if n not in (None, len(distinct)):
            raise ValueError(f"n is {n}, and {sheet.path} names {len(distinct)} workers. Set n={len(distinct)}.")
        sheet.notes.append(f"ids {distinct[0]} to {largest} are workers 0 to {len(distinct) - 1}")
        numbers = {label: number for number, label in enumerate(distinct)}
        return [numbers[label] for label in ids], len(distinct), distinct
    remedy = f"To number the file's ids from 0, set n={len(distinct)} or renumber=True"
    if largest >= (MOST_WORKERS if n is None else worker_count(n)):
        limit = f"the limit of {MOST_WORKERS:,}" if n is None else f"n={n}"
        raise ValueError(f"{sheet.where(ids.index(largest) // 2)}: worker {largest} is not below {limit}. {remedy}.")
    if n is None and largest >= len(distinct):
        absent = next(number for number, label in enumerate(distinct) if number != label)
        warnings.warn(
            f"Worker {absent} has no edge in {sheet.path}, which names {len(distinct)} of {largest + 1} workers. Workers count "
            f"from 0. {remedy}; n={largest + 1} keeps the isolated ones.",
            stacklevel=3,
        )
    return ids, n or largest + 1, None


def _edge_list(sheet: Sheet, n: int | None, directed: bool, renumber: bool, header: bool | None) -> Topology:
    if not sheet.lines:
        if n is None:
            raise ValueError(
                f"{sheet.path} has no edges. Add lines of two workers, or give n for a graph without edges."
            )
        return from_edges([], n)
    columns = sheet.locate({**ENDS, "length": _LENGTH})
    if not ENDS.keys() <= columns.keys():
        row = next((row for row, cell in enumerate(sheet.column(-1)) if cell), 0)
        raise ValueError(
            f"{sheet.where(row)} has {sheet.width} cells and is no edge. A line holds two workers and perhaps a length. Name "
            "the columns source and target in a header, or set separator or matrix=True."
        )
    source, target = ([notation.clean(cell) for cell in sheet.column(columns[end])] for end in ENDS)
    labels = [label for pair in zip(source, target) for label in pair]
    ids: list[Any] = [_id(label) for label in labels]
    numbered = 2 * ids.count(None) < len(ids)
    for k, label in enumerate(labels):
        if label in notation.BLANK or (numbered and ids[k] is None and notation.is_missing(label)):
            raise ValueError(f"{sheet.where(k // 2)} is no edge, as a worker is missing. Complete or remove the line.")
    lengths = _lengths(sheet, columns)
    sheet.notes += [f"{role} from column {sheet.name(k)}" for role, k in columns.items()]
    if None not in ids:
        ids, n, names = worker_numbers(sheet, ids, n, renumber)
        topology = from_edges(zip(ids[::2], ids[1::2]), n, directed=directed, lengths=lengths)
        return dataclasses.replace(topology, names=tuple(map(str, names))) if names else topology
    others = set(labels[2:])
    if header is None and not sheet.names and others.isdisjoint(labels[:2]) and 2 < len(others) <= len(source):
        raise ValueError(
            f"{sheet.where(0)}: {source[0]!r:.40} and {target[0]!r:.40} occur in no other line. They may name the columns, or "
            "two workers apart from all others. Set header=True or header=False."
        )
    if numbered and ids.count(None) == 1 and len(source) > 2:
        k = ids.index(None)
        warnings.warn(
            f"{sheet.where(k // 2)}: {labels[k]!r:.40} is the only label that is no worker's number, so all are read as names.",
            stacklevel=3,
        )
    return from_edges(zip(source, target), n, directed=directed, lengths=lengths)


def _id(label: str) -> int | None:
    """The whole number that a label stands for, also as a spreadsheet's 1E+02."""
    return whole_number(label if label.isdecimal() else re.sub(r"^(\d)e", r"\1.0e", label.lower()))


def _lengths(sheet: Sheet, columns: dict[str, int]) -> list[float] | None:
    """Kilometres of each row. A column that turns out to hold none is removed from `columns`."""
    if (k := columns.get("length")) is None:
        return None
    cells = sheet.column(k)
    if sheet.names and not any(map(notation.is_number, cells)):
        del columns["length"]
        return None
    if "" in cells:
        raise ValueError(
            f"{sheet.where(cells.index(''))}: {len(cells) - cells.count('')} of {len(cells)} lines have a length, but not "
            "this one. Give one to all or to none."
        )
    return sheet.quantity(k, "length", _KILOMETRES).tolist()


def _text_matrix(sheet: Sheet, certain: bool) -> Topology | None:
    """The topology of a square table of numbers, with or without labels; None if the sheet is a list."""
    rows, names = len(sheet.lines), [name.strip() for name in sheet.names]
    labelled = rows > 0 and sheet.width == rows + 1 and sorted(sheet.column(0)) == sorted(names[1:])
    counted = rows == sheet.width + 1 > 4 and all(sheet.column(k)[0] == str(k) for k in range(sheet.width))
    square = rows - counted == sheet.width - labelled > 0
    if certain and not square:
        raise ValueError(
            f"{sheet.path} has {rows} rows and {sheet.width} columns. A matrix is square. Check it, or set header."
        )
    certain = certain or labelled
    if not square or (not certain and (names_ends(names, []) or any(map(notation.is_word, sheet.column(0))))):
        return None
    if not certain and rows < 4 and any(not notation.is_number(c) for k in range(rows) for c in sheet.column(k)):
        return None
    order = [names.index(label, 1) for label in sheet.column(0)] if labelled else range(sheet.width)
    A = np.stack([sheet.quantity(k, "entry") for k in order], 1)[int(counted) :]
    if not certain:
        hollow, weights = not A.diagonal().any(), bool(((A >= 0) & (A <= 1)).all())
        if len(A) < 4:  # as a list it would have loops or repeated edges
            edges = {tuple(row[:2]) for row in A.tolist() if set(row[:2]) == {0, 1}}
            if (weights and len(edges) < len(A)) or (len(A) == 3 and hollow and (A == A.T).all()):
                raise ValueError(
                    f"{sheet.where(0)} may start a matrix of {len(A)} workers or an edge list. Set matrix=True or matrix=False."
                )
        if len(A) < 4 or not (hollow or weights or (A == A.T).all()):
            return None
    sheet.notes.append("an adjacency matrix")
    names = [names[k] for k in order if names]
    topology = from_adjacency(A)
    return topology if names in ([], [*map(str, range(len(A)))]) else dataclasses.replace(topology, names=tuple(names))


def _stored_matrix(path: Path, suffix: str) -> Any:
    if suffix == ".npy":
        mapped = np.load(path, mmap_mode="r")
        check_memory(f"A matrix of shape {mapped.shape}", mapped.nbytes + 8 * mapped.size, "Save it as a sparse matrix")
        return np.array(mapped)
    if suffix == ".npz":
        from scipy.sparse import load_npz

        A = load_npz(path)
        worker_count(max(A.shape))
        return A
    from scipy.io import mminfo, mmread

    rows, columns, entries, *_ = mminfo(path)
    check_messages(worker_count(max(rows, columns)), entries)
    return mmread(path)
