"""Graphviz's DOT language: pydot parses it, and this module lists the nodes and edges that the statements declare."""

import re
import threading
import warnings
from functools import lru_cache
from itertools import product
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    import pydot

# pydot needs about 0.7 ms for each name or value, and parses a group in braces twice.
MAX_WORDS = 200_000

_QUOTED = r'"(?:[^"\\]|\\.)*+"'
_COMMENT = r"/\*.*?\*/|(?://|#)[^\n]*"
_HTML = r"<(?![-=])(?:[^<>]|<[^<>]*+>)*+>"
_TOKEN = re.compile(rf"(?P<comment>{_COMMENT})|(?P<word>{_QUOTED}|{_HTML}|-?[\w.]+)|<[-=]|->|--|[{{}}]", re.DOTALL)
_GAP = rf"(?:\s|{_COMMENT})*+"
_START = re.compile(rf"{_GAP}(?:strict\s+)?(?:di)?graph\b{_GAP}(?:-?[\w.]+|{_QUOTED})?{_GAP}\{{", re.I | re.DOTALL)
_UNPARSED = re.compile(
    rf"(?P<text>{_COMMENT}|{_QUOTED}|{_HTML}|--|->)|(?P<bracket>[][])|;|(?P<reserved>\b(?:name|src|dst|obj_dict|self)(?=\s*=))|"
    r"(?P<hyphenated>(?<![\w.])(?:[^\W\d][\w.]*+(?:-[\w.]+)+|[\d.]+[eE][+-]\d+))|"
    r"(?P<negative>(?<![\w.])-(?:\d++\.?+\d*+|\.\d++)(?:[eE][+-]?\d++)?(?![\w.]))",
    re.DOTALL,
)
_PARSER_LOCK = threading.Lock()  # pydot's parser is not thread-safe


class NotDotError(ValueError):
    """The text does not follow the grammar of DOT."""


class Edge(NamedTuple):
    """An edge of a DOT graph. `line` is the first line of the file by which both endpoints have appeared."""

    source: str
    target: str
    one_way: bool
    attributes: dict[str, str]
    line: int


def find_body(text: str) -> int | None:
    """Return the position after the opening brace if the text starts like a DOT file, else None.

    >>> find_body("digraph G { a -> b }"), find_body("graph theory")
    (11, None)
    """
    start = _START.match(text)
    return start.end() if start else None


def read(path: Path, text: str) -> tuple[list[str], list[Edge]]:
    """Parse a DOT file, and return its nodes and edges in the order of their statements.

    An edge to or from a group in braces expands to one edge per node. Ports are dropped, and the attribute `dir` is applied.
    Invisible edges only serve the layout, and are left out.
    """
    first_lines, operators = _scan(path, text)
    graphs = _parse(path, text)
    if len(graphs) > 1:
        raise ValueError(f"{path} holds {len(graphs)} graphs, but only one is supported. Remove the others.")
    kind = graphs[0].get_type()
    expected, other = ("->", "--") if kind == "digraph" else ("--", "->")
    if expected in operators and other in operators:
        raise NotDotError(
            f"{path}, line {operators[other]}: {other} is not allowed in a DOT {kind}. Write {expected}, and set the "
            "direction with [dir=both] or [dir=forward]."
        )
    collector = _Collector(first_lines)
    nodes = collector.visit(graphs[0], {"dir": "forward" if "->" in operators else "none"})
    return nodes, [edge for edge in collector.edges if "invis" not in edge.attributes.get("style", "")]


def _scan(path: Path, text: str) -> tuple[dict[str, int], dict[str, int]]:
    """Find the first line number of each word and edge operator, which pydot discards. Raise if the file is too large."""
    words: dict[str, int] = {}
    operators: dict[str, int] = {}
    line = 1
    position = 0
    depth = 0
    size = 0
    for token in _TOKEN.finditer(text):
        line += text.count("\n", position, token.start())
        position = token.start()
        if token["word"]:
            words.setdefault(_unquote(token[0]), line)
        elif token[0] in ("->", "--"):
            operators.setdefault(token[0], line)
        elif token[0] in ("<-", "<="):
            raise NotDotError(
                f"{path}, line {line}: {token[0]} is not a DOT edge operator. Write -> [dir=back] or -> [dir=both]."
            )
        depth += (token[0] == "{") - (token[0] == "}")
        if token["word"] or token[0] == "{":
            size += 2 ** max(depth - 1, 0)
        if size > MAX_WORDS:
            raise ValueError(
                f"{path} is too large for the DOT parser: line {line} exceeds the limit of {MAX_WORDS:,} names and values. "
                "Each enclosing subgraph doubles their count. Save the graph as an edge list or as GraphML."
            )
    return words, operators


@lru_cache(maxsize=1)  # the command reads a file once to count the workers, and again for the run
def _parse(path: Path, text: str) -> list["pydot.Dot"]:
    with _PARSER_LOCK:
        with warnings.catch_warnings(action="ignore"):  # pyparsing warns of the way in which pydot builds its grammar
            from pydot.dot_parser import graphparser
        from pyparsing import ParseBaseException

        # pydot.graph_from_dot_data would print its errors, and ignore whatever follows the last graph that it can parse.
        try:
            return list(graphparser.parse_string(_prepare(text), parse_all=True))
        except ParseBaseException as error:
            raise NotDotError(
                f"{path}, line {error.lineno}: {error.line.strip()!r:.60} is not valid DOT at column {error.column}. Names "
                "with characters other than letters, digits and _ need double quotes."
            ) from None


def _prepare(text: str) -> str:
    """Rewrite what pydot cannot parse: semicolons between attributes, bare names like gpu-1 or -1, and reserved attributes."""
    in_attributes = False

    def replace(match: re.Match[str]) -> str:
        nonlocal in_attributes
        if match["bracket"]:
            in_attributes = match[0] == "["
        elif match["reserved"]:  # pydot passes attributes to its constructors, whose own parameters have these names
            return f"_{match[0]}"
        elif match["hyphenated"] or match["negative"]:
            return f'"{match[0]}"'
        elif match[0] == ";" and in_attributes:
            return ","
        return match[0]

    return _UNPARSED.sub(replace, text)


def _unquote(word: str) -> str:
    return word[1:-1].replace('\\"', '"') if word.startswith('"') else word


def _read_attributes(statement: "pydot.Node | pydot.Edge") -> dict[str, str]:
    return {_unquote(key): _unquote(value or "") for key, value in statement.get_attributes().items()}


class _Collector:
    """Walks through the statements of a graph and its subgraphs, and collects the edges."""

    def __init__(self, first_lines: dict[str, int]) -> None:
        self.first_lines = first_lines
        self.edges: list[Edge] = []
        self.members: dict[str, dict[str, None]] = {}  # the nodes of each named subgraph, which may be reopened

    def visit(self, graph: "pydot.Graph", defaults: dict[str, str]) -> list[str]:
        """Collect the edges of a graph under these default attributes, and return its nodes."""
        import pydot

        name = graph.get_name() if isinstance(graph, pydot.Subgraph) else None
        nodes = self.members.setdefault(_unquote(name), {}) if name else {}
        statements = [*graph.get_nodes(), *graph.get_edges(), *graph.get_subgraphs()]
        last_end = None
        targets: list[str] = []
        for statement in sorted(statements, key=lambda statement: statement.get_sequence() or 0):
            if isinstance(statement, pydot.Edge):
                # In a chain a -> {…} -> b, two edges share the group. Visit it once, or its inner edges would be repeated.
                start = statement.get_source()
                sources = targets if start is last_end else self._visit_end(start, defaults)
                last_end = statement.get_destination()
                targets = self._visit_end(last_end, defaults)
                self._add_edges(sources, targets, defaults | _read_attributes(statement))
                nodes.update(dict.fromkeys(sources + targets))
            elif isinstance(statement, pydot.Graph):
                nodes.update(dict.fromkeys(self.visit(statement, defaults)))
            elif statement.get_name() == "edge":  # pydot stores default attributes as nodes
                defaults = defaults | _read_attributes(statement)
            elif statement.get_name() not in ("node", "graph"):
                nodes.update(dict.fromkeys(self._visit_end(statement.get_name(), defaults)))
        return list(nodes)

    def _visit_end(self, end: Any, defaults: dict[str, str]) -> list[str]:
        """Return the nodes at one end of an edge, which is a name with an optional port, or a subgraph."""
        import pydot

        if not isinstance(end, str):
            return self.visit(pydot.Subgraph(obj_dict=end), defaults)
        name = re.match(rf"{_QUOTED}|{_HTML}|[^:]*", end, re.DOTALL)
        return [_unquote(name[0] if name else end)]

    def _add_edges(self, sources: list[str], targets: list[str], attributes: dict[str, str]) -> None:
        one_way = attributes["dir"] not in ("both", "none")
        for source, target in product(sources, targets):
            if attributes["dir"] == "back":
                source, target = target, source
            line = max(self.first_lines.get(source, 1), self.first_lines.get(target, 1))
            self.edges.append(Edge(source, target, one_way, attributes, line))
