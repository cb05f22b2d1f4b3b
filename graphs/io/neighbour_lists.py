"""Adjacency lists: a worker and its neighbours in each line, or in each entry of a dictionary."""

import re
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from graphs.delimited.layout import HEAD
from graphs.io.edge_ends import names_ends, parse_id

Lines = Sequence[tuple[int, str]]  # (line number, text)

_NAME = r"""(?:"[^"\n]*"|'[^'\n]*'|[^\s,;:()\[\]{}"'][^\s,;:()\[\]{}"]*+)"""
_NAMES = rf"(?:[\s,;]*+{_NAME})*+[\s,;]*+"
_GROUP = rf"\[{_NAMES}\]|\({_NAMES}\)|\{{{_NAMES}\}}"
_LINE = re.compile(rf"(?P<worker>{_NAME})(?P<others>\s*:\s*(?:{_GROUP})[,;]?|[\s,;]*\[{_NAMES}\][,;]?|\s*:?{_NAMES})")
_ENTRY = re.compile(rf"(?P<worker>{_NAME})\s*:\s*(?P<others>{_GROUP})\s*,?\s*")


class Entry(NamedTuple):
    """A worker and its neighbours."""

    line: int
    worker: str
    neighbours: list[str]


def is_from_networkx(text: str) -> bool:
    """Return whether the text starts with the comment that `networkx.write_adjlist` writes."""
    return bool(re.match(r"#.*\n# GMT \w{3} \w{3} ", text))


def have_colons(lines: Lines) -> bool:
    """Return whether the lines form a dictionary, or each starts with a name and a colon."""
    is_dictionary = re.match(rf"\{{\s*{_NAME}\s*:\s*[\[({{]", "\n".join(line for _, line in lines[:2]))
    return bool(is_dictionary) or all(re.match(r"[^\s,;:]+ ?:(\s|$)", line) for _, line in lines)


def are_mutual(lines: Lines, is_whole_file: bool) -> bool:
    """Return whether the lines are an undirected adjacency list: one line per worker, whose neighbours list it in turn."""
    rows = [re.split(r"[\s,;]+", line) for _, line in lines]
    neighbours_of = {row[0]: set(row[1:]) for row in rows}
    if len(neighbours_of) < len(rows) or max(map(len, rows)) < 3:
        return False
    if all(len(row) == len(rows) for row in rows) and any(len(set(row)) < len(row) for row in rows):  # a matrix
        return False
    is_mutual = [
        row[0] in neighbours_of[other] and other != row[0]
        for row in rows
        for other in row[1:]
        if other in neighbours_of
    ]
    is_complete = len(is_mutual) == sum(len(row) - 1 for row in rows)
    return all(is_mutual) and (is_complete or (not is_whole_file and len(is_mutual) > HEAD))


def read(path: Path, lines: Lines, from_networkx: bool) -> list[Entry]:
    """Parse an adjacency list into workers with their neighbours. Raise `ValueError` at the first text that does not fit."""
    if lines[0][1].startswith("{"):
        entries = _read_dictionary(path, lines)
    else:
        entries = [_read_line(path, number, line) for number, line in lines]
    workers = [entry.worker for entry in entries]
    others = {name for entry in entries for name in entry.neighbours}
    if from_networkx and (unlisted := others.difference(workers)):
        line, name = next((entry.line, name) for entry in entries for name in entry.neighbours if name in unlisted)
        raise ValueError(
            f"{path}, line {line}: no line starts with the neighbour {name!r:.40}, although networkx writes a line for each "
            "node. If names contain spaces, save the graph as GraphML."
        )
    if others.isdisjoint(workers) and names_ends(workers, []):
        raise ValueError(
            f"{path}, line {entries[0].line}: {workers[0]!r:.40} names a column, not a worker. "
            "The file looks like a transposed edge list. Write one edge in each line."
        )
    if others <= {"0", "1"} and len(entries) > 2 and all(len(entry.neighbours) == len(entries) for entry in entries):
        raise ValueError(
            f"{path}, line {entries[0].line} is the row of a matrix, not a list of neighbours. Set matrix=True and separator."
        )
    if not from_networkx and not entries[0].neighbours and _is_count(entries[0].worker, {*workers[1:], *others}):
        return entries[1:]
    return entries


def _is_count(first: str, workers: set[str]) -> bool:
    return first not in workers and parse_id(first) == len(workers) > 0


def _to_entry(line: int, match: re.Match[str]) -> Entry:
    names = [match["worker"], *re.findall(_NAME, match["others"])]
    worker, *neighbours = (name[1:-1] if name[0] in "\"'" else name for name in names)
    return Entry(line, worker, neighbours)


def _read_line(path: Path, number: int, line: str) -> Entry:
    if match := _LINE.fullmatch(line):
        return _to_entry(number, match)
    raise ValueError(
        f"{path}, line {number}: expected a worker and its neighbours, such as 0 1 5 or 0: [1, 5], got {line!r:.60}. Quote "
        "names that contain brackets, commas or colons. If the file is an edge list, set separator."
    )


def _read_dictionary(path: Path, lines: Lines) -> list[Entry]:
    text = "\n".join(line for _, line in lines)
    entries: list[Entry] = []
    position = len(text) - len(text[1:].lstrip())
    row = text.count("\n", 0, position)
    while match := _ENTRY.match(text, position):
        entries.append(_to_entry(lines[row][0], match))
        row += match[0].count("\n")
        position = match.end()
    if text[position:] != "}" or not entries:
        unparsed = text[position:].partition("\n")[0]
        raise ValueError(
            f"{path}, line {lines[row][0]}: {unparsed!r:.60} is not a valid entry in a dictionary of "
            "neighbours, such as {0: [1, 5], 1: [0, 2]}. Save the graph as an edge list or as GraphML."
        )
    return entries
