"""Graphs in text that is no table: DOT, arrows, Python's lists of pairs, lists of neighbours, matrices of fractions.

The first lines of a file choose the notation. Its reader then accounts for all text, or refuses the file.
"""

import re
from collections.abc import Iterator, Sequence
from itertools import zip_longest
from pathlib import Path
from typing import NamedTuple

from graphs.delimited import Sheet, decode
from graphs.delimited.layout import HEAD
from graphs.io import dot, neighbour_lists
from graphs.io.edge_ends import parse_id
from graphs.io.neighbour_lists import Lines

Rows = list[tuple[int, list[str]]]

_NUMBER = r"[+-]?(?:\d+\.?\d*|\.\d+)(?:[eE][+-]?\d+)?"
_QUOTED = r'"[^"]*"'
_ARROW = r"<-+>|<=>|↔|-+>|=>|→|<-+|←|--+|(?<=\s)[-–—](?=\s)"
_WORD = rf'(?:(?!{_ARROW})[^\s,;:|"\[\]{{}}])++'
_NAME = rf"{_QUOTED}|(?=[^\W\d]){_WORD}(?: (?=[^\W\d]){_WORD})*+|{_WORD}"
_CHAIN = re.compile(
    rf"(?P<chain>(?:{_NAME})(?:[\s,]*(?:{_ARROW})[\s,]*(?:{_NAME}))+)"
    rf"(?:[\s,:]+(?P<value>{_NUMBER})|\s*\[(?P<attributes>.*)\])?"
)
_DRAWING_SETTING = re.compile(rf"^[ \t]*(?:(?:node|graph) *\[[^\]\n]*\]|\w+ *= *(?:{_QUOTED}|[\w.]+))", re.MULTILINE)


class Found(NamedTuple):
    """What a notation says.

    Attributes:
        sheet: a row for each edge, or the rows of a matrix.
        kind: the name of the notation.
        directed: whether a row stands for one direction.
        workers: the labels that the file declares, with or without edges.
    """

    sheet: Sheet
    kind: str
    directed: bool = False
    workers: Sequence[str] = ()


class _Edge(NamedTuple):
    line: int
    cells: list[str]  # source, target and perhaps a value
    one_way: bool = False
    attributes: str = ""


DOT, ARROWS, NEIGHBOURS, BRACKETS, FRACTIONS = "DOT", "arrows", "lists of neighbours", "lists in brackets", "fractions"


def read(path: Path, suffix: str, encoding: str | None, columns: Sequence[str] | None = None) -> Found | None:
    """A file in one of these notations; None for delimited text. Three `columns` or more rule out bare lists of neighbours."""
    text = decode(path, encoding)[0]
    if (body := dot.find_body(text)) is not None:
        return _read_dot(path, text, body)
    first_lines = text.split("\n", HEAD)
    head = _content(first_lines[:HEAD])
    if not head:
        return None
    if suffix in (".dot", ".gv") or 2 * sum(bool(_CHAIN.match(_spaced(line))) for _, line in head) > len(head):
        return _from_edges(path, ARROWS, _without_heading(_arrows(path, text)))
    if all(line[0] in "([])" for _, line in head) and (rows := _bracketed(path, _content(text.split("\n")))):
        return Found(_to_sheet(path, BRACKETS, rows), BRACKETS)
    from_networkx = neighbour_lists.is_from_networkx(text)
    if suffix == ".adjlist" or from_networkx or neighbour_lists.have_colons(head):
        return _read_neighbours(path, _content(text.split("\n")), from_networkx)
    if len(columns or ()) < 3 and neighbour_lists.are_mutual(head, is_whole_file=len(first_lines) <= HEAD):
        lines = _content(text.split("\n"))
        if neighbour_lists.are_mutual(lines, is_whole_file=True):
            return _read_neighbours(path, lines, from_networkx)
    if rows := _fractions(head, text):
        return Found(_to_sheet(path, FRACTIONS, rows), FRACTIONS)
    return None


def _to_sheet(path: Path, kind: str, rows: Rows) -> Sheet:
    packed = ["\0".join(column) for column in zip_longest(*(row for _, row in rows), fillvalue="")]
    return Sheet(path, decimal=".", lines=[number for number, _ in rows], packed=packed, notes=[kind])


def _from_edges(path: Path, kind: str, edges: list[_Edge], workers: Sequence[str] = ()) -> Found:
    """A row for each edge. If some edge has one direction, the others get a second row for their reverse."""
    directed = any(edge.one_way for edge in edges)
    if directed:
        edges = edges + [edge._replace(cells=edge.cells[1::-1] + edge.cells[2:]) for edge in edges if not edge.one_way]
    sheet = _to_sheet(path, kind, [(edge.line, edge.cells) for edge in edges])
    sheet.attributes = {row: edge.attributes for row, edge in enumerate(edges) if edge.attributes}
    return Found(sheet, kind, directed, workers)


def _read_dot(path: Path, text: str, body: int) -> Found:
    try:
        nodes, drawn = dot.read(path, text)
    except dot.NotDotError as error:
        # Arrows between the braces may use what DOT forbids: <->, or both -- and ->.
        try:
            inside = "\n" * text.count("\n", 0, body) + text[body:].rstrip().removesuffix(";").removesuffix("}")
            return _from_edges(path, ARROWS, _arrows(path, _DRAWING_SETTING.sub("", inside)))
        except ValueError:
            raise error from None
    edges = [
        _Edge(edge.line, [edge.source, edge.target], edge.one_way, f"weight={edge.attributes.get('weight')}")
        for edge in drawn
    ]
    return _from_edges(path, DOT, edges, nodes)


def _read_neighbours(path: Path, lines: Lines, from_networkx: bool) -> Found:
    entries = neighbour_lists.read(path, lines, from_networkx)
    if not from_networkx and _is_heading([[entry.worker, *entry.neighbours] for entry in entries]):
        entries = entries[1:]
    edges = [_Edge(entry.line, [entry.worker, other]) for entry in entries for other in entry.neighbours]
    return _from_edges(path, NEIGHBOURS, edges, [entry.worker for entry in entries])


def _is_heading(rows: Sequence[list[str]]) -> bool:
    """Whether the first row has only words, and all others only the numbers of workers."""
    if len(rows) < 3 or any(parse_id(label) is not None for label in rows[0]):
        return False
    return all(parse_id(label) is not None for row in rows[1:] for label in row)


def _without_heading(edges: list[_Edge]) -> list[_Edge]:
    return edges[1:] if _is_heading([edge.cells[:2] for edge in edges]) else edges


def _content(lines: Sequence[str]) -> Lines:
    """The lines that are neither blank nor comments."""
    stripped = (re.sub(rf"({_QUOTED})|(?:^|\s)(?:#|//|%).*", r"\1", line).strip() for line in lines)
    return [(number, line) for number, line in enumerate(stripped, 1) if line]


def _spaced(line: str) -> str:
    return re.sub(r"^(\d+)[-–](\d+)$", r"\1 -- \2", line)


def _statements(text: str) -> Iterator[tuple[int, str]]:
    """The statements between semicolons and line ends."""
    for number, line in _content(text.split("\n")):
        for statement in re.findall(rf'(?:{_QUOTED}|\[[^\]]*\]|[^;"\[]|["\[])+', line):
            if statement := _spaced(statement.strip().removesuffix(",")):
                yield number, statement


def _arrows(path: Path, text: str) -> list[_Edge]:
    """The edges of statements such as a -- b, or a -> b -> c [weight=2]."""
    edges = []
    for number, statement in _statements(text):
        if not (found := _CHAIN.fullmatch(statement)):
            raise ValueError(
                f"{path}, line {number}: {statement!r:.60} is no edge. In this file an edge is written a -- b or a -> b. "
                "Correct the line, or put # before it. A DOT file starts with graph { or digraph {."
            )
        parts = re.findall(rf"{_ARROW}|{_NAME}", found["chain"])
        for a, arrow, b in zip(parts[::2], parts[1::2], parts[2::2]):
            back, forth = arrow[0] in "<←↔", arrow[-1] in ">→↔"
            cells = [end.strip('"') for end in ((b, a) if back and not forth else (a, b))]
            if found["value"]:
                cells.append(found["value"])
            edges.append(_Edge(number, cells, back != forth, found["attributes"] or ""))
    return edges


def _bracketed(path: Path, lines: Lines) -> Rows:
    """The innermost lists of text such as [(0, 1), (1, 2)]; no rows if there is other text between them."""
    rows: Rows = []
    outer_lists, depth, row = 0, 0, 0
    text = "\n".join(line for _, line in lines)
    for found in re.finditer(r"[(\[]([^()\[\]]*)[)\]]|[^ \t,;]", text):
        if found[1]:
            cells = re.findall(r""""([^"]*)"|'([^']*)'|([^\s,]+)""", found[1])
            rows.append((lines[row][0], ["".join(cell) for cell in cells]))
        elif found[0] in ("(", "["):
            depth, outer_lists = depth + 1, outer_lists + 1
        elif found[0] in (")", "]"):
            depth -= 1
        elif not found[0].isspace():
            return []
        row += found[0].count("\n")
    if depth:
        raise ValueError(
            f"{path}, line {lines[-1][0]}: the brackets do not match. The file may be incomplete. Correct it."
        )
    is_one_list = outer_lists == 1
    is_one_per_line = outer_lists == 0 and len({number for number, _ in rows}) in (1, len(rows))
    if not (is_one_list or is_one_per_line):
        _refuse_tuples_as_names(path, rows)
    return rows


def _refuse_tuples_as_names(path: Path, rows: Rows) -> None:
    """Tuples that stand in groups may be edges, or the names of workers in a grid. Only names recur, or repeat a number."""
    seen = set()
    for number, cells in rows:
        if tuple(cells) in seen or len(set(cells[:2])) == 1:
            raise ValueError(
                f"{path}, line {number}: ({', '.join(cells):.40}) is no edge, but seems to be the name of a worker. Put such "
                "names in quotes, set separator if it differs from the marks in them, or number the workers, as "
                "networkx.convert_node_labels_to_integers does."
            )
        seen.add(tuple(cells))


def _fractions(head: Lines, text: str) -> Rows:
    """A square matrix with entries such as 1/3, as decimal numbers; no rows for anything else."""
    entry = rf"(?:{_NUMBER})(?:/[1-9]\d*)?"
    if not any("/" in line for _, line in head) or not all(
        re.fullmatch(rf"{entry}([\s,;]+{entry})+", s) for _, s in head
    ):
        return []
    rows = [(number, re.split(r"[\s,;]+", line)) for number, line in _content(text.split("\n"))]
    if any(len(row) != len(rows) or not all(re.fullmatch(entry, cell) for cell in row) for _, row in rows):
        return []
    parts = [(number, [cell.partition("/") for cell in row]) for number, row in rows]
    return [(number, [repr(float(above) / float(below or 1)) for above, _, below in row]) for number, row in parts]
