"""Text formats other than delimited tables: DOT, arrows, Python lists of pairs, adjacency lists, matrices of fractions.

The notation is detected from the first lines of a file. Its parser then accounts for all text, or raises a `ValueError`.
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
    """The parsed contents of a graph file, and the notation that it is written in.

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
    cells: list[str]  # source, target and optionally a value
    one_way: bool = False
    attributes: str = ""


DOT = "DOT"
ARROWS = "arrows"
NEIGHBOURS = "lists of neighbours"
BRACKETS = "lists in brackets"
FRACTIONS = "fractions"


def read(path: Path, suffix: str, encoding: str | None, columns: Sequence[str] | None = None) -> Found | None:
    """Detect the notation of a graph file and parse it. Return None if it is an ordinary delimited table.

    With three or more `columns`, a file is not taken for an adjacency list just because its rows list each other.
    """
    text = decode(path, encoding)[0]
    if (body := dot.find_body(text)) is not None:
        return _read_dot(path, text, body)
    first_lines = text.split("\n", HEAD)
    head = _content_lines(first_lines[:HEAD])
    if not head:
        return None
    if suffix in (".dot", ".gv") or 2 * sum(bool(_CHAIN.match(_dash_to_edge(line))) for _, line in head) > len(head):
        return _from_edges(path, ARROWS, _without_heading(_parse_arrows(path, text)))
    if all(line[0] in "([])" for _, line in head) and (rows := _parse_brackets(path, _content_lines(text.split("\n")))):
        return Found(_to_sheet(path, BRACKETS, rows), BRACKETS)
    from_networkx = neighbour_lists.is_from_networkx(text)
    if suffix == ".adjlist" or from_networkx or neighbour_lists.have_colons(head):
        return _read_neighbours(path, _content_lines(text.split("\n")), from_networkx)
    if len(columns or ()) < 3 and neighbour_lists.are_mutual(head, is_whole_file=len(first_lines) <= HEAD):
        lines = _content_lines(text.split("\n"))
        if neighbour_lists.are_mutual(lines, is_whole_file=True):
            return _read_neighbours(path, lines, from_networkx)
    if rows := _parse_fractions(head, text):
        return Found(_to_sheet(path, FRACTIONS, rows), FRACTIONS)
    return None


def _to_sheet(path: Path, kind: str, rows: Rows) -> Sheet:
    packed = ["\0".join(column) for column in zip_longest(*(row for _, row in rows), fillvalue="")]
    return Sheet(path, decimal=".", lines=[number for number, _ in rows], packed=packed, notes=[kind])


def _from_edges(path: Path, kind: str, edges: list[_Edge], workers: Sequence[str] = ()) -> Found:
    """Convert edges to a sheet with one row each. If any edge is directed, the undirected ones also get a reversed row."""
    directed = any(edge.one_way for edge in edges)
    if directed:
        reverse_edges = []
        for edge in edges:
            if not edge.one_way:
                source, target, *values = edge.cells
                reverse_edges.append(edge._replace(cells=[target, source, *values]))
        edges = edges + reverse_edges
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
            return _from_edges(path, ARROWS, _parse_arrows(path, _DRAWING_SETTING.sub("", inside)))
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
    """Return whether the first row is a header: it has no integer ids, and all other rows have only integer ids."""
    if len(rows) < 3 or any(parse_id(label) is not None for label in rows[0]):
        return False
    return all(parse_id(label) is not None for row in rows[1:] for label in row)


def _without_heading(edges: list[_Edge]) -> list[_Edge]:
    return edges[1:] if _is_heading([edge.cells[:2] for edge in edges]) else edges


def _content_lines(lines: Sequence[str]) -> Lines:
    """Strip comments, and return the non-blank lines with their line numbers."""
    stripped = (re.sub(rf"({_QUOTED})|(?:^|\s)(?:#|//|%).*", r"\1", line).strip() for line in lines)
    return [(number, line) for number, line in enumerate(stripped, 1) if line]


def _dash_to_edge(line: str) -> str:
    return re.sub(r"^(\d+)[-–](\d+)$", r"\1 -- \2", line)


def _statements(text: str) -> Iterator[tuple[int, str]]:
    """Split the text at semicolons and line ends, and yield each statement with its line number."""
    for number, line in _content_lines(text.split("\n")):
        for statement in re.findall(rf'(?:{_QUOTED}|\[[^\]]*\]|[^;"\[]|["\[])+', line):
            if statement := _dash_to_edge(statement.strip().removesuffix(",")):
                yield number, statement


def _parse_arrows(path: Path, text: str) -> list[_Edge]:
    """Parse statements such as a -- b, or a -> b -> c [weight=2], into edges."""
    edges = []
    for number, statement in _statements(text):
        if not (match := _CHAIN.fullmatch(statement)):
            raise ValueError(
                f"{path}, line {number}: expected an edge such as a -- b or a -> b, got {statement!r:.60}. "
                "Correct the line, or put # before it. A DOT file starts with graph { or digraph {."
            )
        parts = re.findall(rf"{_ARROW}|{_NAME}", match["chain"])
        for a, arrow, b in zip(parts[::2], parts[1::2], parts[2::2]):
            backward = arrow[0] in "<←↔"
            forward = arrow[-1] in ">→↔"
            if backward and not forward:
                a, b = b, a
            cells = [a.strip('"'), b.strip('"')]
            if match["value"]:
                cells.append(match["value"])
            edges.append(_Edge(number, cells, backward != forward, match["attributes"] or ""))
    return edges


def _parse_brackets(path: Path, lines: Lines) -> Rows:
    """Parse text such as [(0, 1), (1, 2)] into one row per innermost list. Return [] if there is other text between them."""
    rows: Rows = []
    outer_lists = 0
    depth = 0
    row = 0
    text = "\n".join(line for _, line in lines)
    for match in re.finditer(r"[(\[]([^()\[\]]*)[)\]]|[^ \t,;]", text):
        if match[1]:
            cells = re.findall(r""""([^"]*)"|'([^']*)'|([^\s,]+)""", match[1])
            rows.append((lines[row][0], ["".join(cell) for cell in cells]))
        elif match[0] in ("(", "["):
            depth += 1
            outer_lists += 1
        elif match[0] in (")", "]"):
            depth -= 1
        elif not match[0].isspace():
            return []
        row += match[0].count("\n")
    if depth:
        raise ValueError(f"{path}, line {lines[-1][0]}: the brackets do not match. The file may be incomplete.")
    is_one_list = outer_lists == 1
    is_one_per_line = outer_lists == 0 and len({number for number, _ in rows}) in (1, len(rows))
    if not (is_one_list or is_one_per_line):
        _check_tuples_are_edges(path, rows)
    return rows


def _check_tuples_are_edges(path: Path, rows: Rows) -> None:
    """Raise if the tuples look like node names, such as grid coordinates: unlike edges, these recur or repeat a number."""
    seen = set()
    for number, cells in rows:
        if tuple(cells) in seen or len(set(cells[:2])) == 1:
            raise ValueError(
                f"{path}, line {number}: ({', '.join(cells):.40}) looks like the name of a worker, not an edge. Quote such "
                "names, or set separator if it does not occur in them. Or number the workers, as "
                "networkx.convert_node_labels_to_integers does."
            )
        seen.add(tuple(cells))


def _parse_fractions(head: Lines, text: str) -> Rows:
    """Parse a square matrix with entries such as 1/3 into rows of decimal numbers. Return [] for anything else."""
    entry = rf"(?:{_NUMBER})(?:/[1-9]\d*)?"
    if not any("/" in line for _, line in head):
        return []
    if not all(re.fullmatch(rf"{entry}([\s,;]+{entry})+", line) for _, line in head):
        return []
    rows = [(number, re.split(r"[\s,;]+", line)) for number, line in _content_lines(text.split("\n"))]
    if any(len(row) != len(rows) or not all(re.fullmatch(entry, cell) for cell in row) for _, row in rows):
        return []
    parts = [(number, [cell.partition("/") for cell in row]) for number, row in rows]
    return [
        (number, [repr(float(numerator) / float(denominator or 1)) for numerator, _, denominator in row])
        for number, row in parts
    ]
