"""Edge lists: each line has two workers, and optionally a length or a weight."""

import dataclasses
import re
from collections.abc import Sequence
from typing import Any

import numpy as np

from graphs.delimited import Sheet, fold, notation
from graphs.delimited.units import LENGTH, parse_name
from graphs.io.convert import from_edges
from graphs.io.edge_checks import Check
from graphs.io.edge_ends import ENDS, locate_ends, parse_id, read_labels, worker_numbers
from graphs.io.edge_kinds import locate_ends_beside_kind
from graphs.io.stored_weights import note_unread_weights
from graphs.topology import Topology

_LENGTH = "(length|distance).*|(len|dist)(km|m|mi)?|km|kilomet(re|er)s|miles"
_WEIGHT = "(edge|link|mixing)?weights?|w|wij"
_ATTRIBUTE = re.compile(r"""\bweight["']?\s*[:=]\s*(?:np\.\w+\()?["']?([+-]?[\d.]+(?:[eE][+-]?\d+)?)""")


def read_edges(
    sheet: Sheet,
    n: int | None,
    directed: bool,
    renumber: bool,
    header: bool | None,
    checks: Sequence[Check] = (),
    workers: Sequence[str] = (),
    *,
    may_have_kinds: bool = True,
) -> Topology:
    """Build a topology from a sheet with one edge per row, after running the `checks` on it.

    `workers` are labels that the file declares, with or without an edge. `may_have_kinds` is false if the notation or the user
    has fixed the endpoints, so that neither can be a link type. The other arguments are those of `from_file`.
    """
    if not sheet.lines:
        if n is None and not workers:
            raise ValueError(
                f"{sheet.path} has no edges. Add lines of two workers, or set n for a graph without edges."
            )
        return from_edges([], n or len(set(workers)))
    if not sheet.names:
        _drop_marker(sheet)
    if header is None and not sheet.header_line:
        n = _drop_counts(sheet, n)
    columns = _locate_columns(sheet, may_have_kinds)
    labels, ids = read_labels(sheet, columns)
    for check in checks:
        check(sheet, columns, labels)
    weights, problem = _read_weights(sheet, columns)
    values = _read_values(sheet, columns, labels, weights)
    sheet.notes += [f"{role} from column {sheet.name(k)}" for role, k in columns.items()]
    sheet.notes += [f"column {sheet.name(k)} is ignored" for k in sheet.remaining(columns.values())]
    linked = set(labels)
    isolated = [label for label in dict.fromkeys(map(notation.clean, workers)) if label not in linked]
    if isolated:
        sheet.notes.append(f"worker {isolated[0]!r:.40} has no edge")
    all_ids = ids + [parse_id(label) for label in isolated]
    if None not in all_ids:
        numbers, n, names = worker_numbers(sheet, [number or 0 for number in all_ids], n, renumber)
    else:
        _check_names(sheet, labels, ids, header)
        names = list(dict.fromkeys(labels + isolated))
        if n is not None and n != len(names):
            raise ValueError(f"n is {n}, but {sheet.path} names {len(names)} workers. Set n={len(names)}.")
        number_of = {name: number for number, name in enumerate(names)}
        numbers = [number_of[label] for label in labels]
        n = len(names)
    ends = numbers[: len(labels)]
    topology = from_edges(zip(ends[::2], ends[1::2]), n, directed=directed, **values)
    if names:
        topology = dataclasses.replace(topology, names=tuple(map(str, names)))
    return note_unread_weights(topology, problem)


def _drop_marker(sheet: Sheet) -> None:
    """Remove a column that has the same marker in every line, as in `e 0 1` or `0 to 1`."""
    if sheet.width <= 2:
        return
    for k in (0, 1):
        marks = set(sheet.column(k))
        if len(marks) == 1 and re.fullmatch(r"(?i)e|edge|link|to|[^\w\s]+", mark := marks.pop()):
            del sheet.packed[k]
            sheet.notes.append(f"the marker {mark} in every line is skipped")
            return


def _drop_counts(sheet: Sheet, n: int | None) -> int | None:
    """Remove leading lines that state the numbers of workers and edges. Return `n`, inferred from them if it was None."""
    if len(sheet.lines) < 3:
        return n
    first, second = ([cell for k in range(sheet.width) if (cell := sheet.cell(k, row))] for row in (0, 1))
    stacked = len(first) == len(second) == 1
    counts: list[Any] = [parse_id(cell) for cell in (first + second if stacked else first)]
    edges = len(sheet.lines) - 1 - stacked
    if None in counts or len(set(counts[:-1])) > 1:
        return n
    if len(counts) > 1 and edges not in (counts[-1], 2 * counts[-1]):  # the list may have both directions of each edge
        return n
    labels = {cell for k in range(min(2, sheet.width)) for cell in sheet.column(k)[1 + stacked :]}
    ids = {parse_id(label) for label in labels}
    workers = counts[0]
    if len(counts) == 1 and workers == edges and workers != len(labels):
        workers = len(labels)
    elif not len(labels) <= workers <= 2 * len(labels):
        return n
    # As an edge, the line would differ in form from the others, join only new workers, or leave workers without edges.
    certain = len(first) != len(second) or stacked or ids.isdisjoint(counts) or workers == n == len(labels) < counts[-1]
    if not (certain or (counts[-1] > workers + 1 and counts[-1] not in ids)):
        if workers == len(labels) and counts[0] != counts[-1]:
            sheet.warn(
                f"line {sheet.lines[0]}",
                f"{' '.join(first)} is read as an edge, but may be the numbers of workers and edges. Set header=True to "
                "skip the line, or header=False to keep it without this warning.",
            )
        return n
    sheet.notes.append(f"worker or edge counts skipped in line {sheet.lines[0]}")
    for _ in range(1 + stacked):
        sheet.drop_first_row()
    from_one = ids == set(range(1, workers + 1))
    if n is None and (from_one or all(i is not None and i < workers for i in ids)):
        return workers
    return n


def _locate_columns(sheet: Sheet, may_have_kinds: bool) -> dict[str, int]:
    """Find the source and target columns, and the length and weight columns if there are any."""
    columns = sheet.locate({"length": _LENGTH, "weight": _WEIGHT}) if sheet.named else {}
    if may_have_kinds and not columns and (ends := locate_ends_beside_kind(sheet)):
        return ends
    if sheet.named:
        in_km = [
            k for k in sheet.remaining() if LENGTH.get(sheet.unit(k, LENGTH)) and fold(sheet.name(k)).endswith("km")
        ]
        if len(in_km) == 1:
            columns = {"length": in_km[0]} | columns
        columns = locate_ends(sheet, columns.values(), 3) | columns
    else:
        columns = sheet.locate({**ENDS, "length": _LENGTH})
    if not ENDS.keys() <= columns.keys():
        row = next((row for row, cell in enumerate(sheet.column(-1)) if cell), 0)
        raise ValueError(
            f"{sheet.where(row)} has {sheet.width} cells and cannot be read as an edge. Expected two workers and optionally "
            "a length. Name the source and target in a header or with the option columns, or set separator or matrix=True."
        )
    return columns


def _read_values(
    sheet: Sheet, columns: dict[str, int], labels: list[str], weights: np.ndarray | None
) -> dict[str, Any]:
    """Return the `lengths` and `weights` that the file has, and update `columns` in place to those that were used."""
    lengths = _read_lengths(sheet, columns)
    if lengths is not None and not sheet.named and not sheet.unit(columns["length"], LENGTH):
        on_loops = any(a == b and value for a, b, value in zip(labels[::2], labels[1::2], lengths))
        if weights is None and np.abs(lengths).max() <= 1:  # an unnamed column may hold lengths or weights
            weights = lengths
            columns["weight"] = columns["length"]
            if on_loops or lengths.min() < 0:
                del columns["length"]
                return {"weights": weights}
        sheet.notes.append("the unnamed third column is read as lengths in km")
    if lengths is not None and (wrong := ~((lengths >= 0) & np.isfinite(lengths))).any():
        raise ValueError(
            f"{sheet.where(int(wrong.argmax()))}: the length {lengths[wrong][0]:g} is negative or infinite. Correct it. If the "
            "column holds something else, name it in a header, or set columns=[source,target,weight]."
        )
    return {"lengths": lengths, "weights": weights}


def _read_lengths(sheet: Sheet, columns: dict[str, int]) -> np.ndarray | None:
    """Read each edge's length in kilometres. Return None if there is no usable length column."""
    if (k := columns.get("length")) is None:
        return None
    cells = sheet.column(k)
    if sheet.names and not any(cell[:1].isdigit() or notation.is_number(cell) for cell in cells):
        del columns["length"]
        return None
    if sheet.named and not sheet.unit(k, LENGTH) and (unknown := parse_name(sheet.name(k), LENGTH).unknown):
        sheet.warn(
            f"line {sheet.header_line}",
            f"column {sheet.name(k)} is ignored, as {unknown[-1]} is not a known unit. If it holds kilometres, name it "
            "length_km in the header or with the option columns.",
        )
        del columns["length"]
        return None
    if "" in cells:
        raise ValueError(
            f"{sheet.where(cells.index(''))}: {len(cells) - cells.count('')} of {len(cells)} lines have a length, but not "
            "this one. Either all edges or none must have a length."
        )
    return sheet.quantity(k, "length", LENGTH)


def _read_weights(sheet: Sheet, columns: dict[str, int]) -> tuple[np.ndarray | None, str]:
    """Read each edge's weight from a column or from its attributes.

    A missing or invalid weight gives None and the reason, instead of an error, because most uses of a graph do not need them.
    """
    weights = None
    try:
        if "weight" in columns:
            cells = sheet.column(columns["weight"])
            if "" in cells:
                raise ValueError(f"{sheet.where(cells.index(''))}: the weight is missing. Correct or remove the line.")
            weights = sheet.quantity(columns["weight"], "weight")
            if "%" in sheet.packed[columns["weight"]]:
                weights = weights / 100
        elif sheet.attributes:
            matches = [_ATTRIBUTE.search(sheet.attributes.get(row, "")) for row in range(len(sheet.lines))]
            if all(matches):
                weights = np.array([float(match[1]) for match in matches if match])
            elif any(matches):
                raise ValueError(
                    f"{sheet.where(matches.index(None))}: the weight is missing or not a number. Correct it."
                )
        if weights is not None and (infinite := ~np.isfinite(weights)).any():
            raise ValueError(
                f"{sheet.where(int(infinite.argmax()))}: the weight is infinite. Correct or remove the line."
            )
    except ValueError as error:
        sheet.notes.append(f"weights are not read ({error})")
        columns.pop("weight", None)
        return None, str(error)
    return weights, ""


def _check_names(sheet: Sheet, labels: list[str], ids: list[int | None], header: bool | None) -> None:
    """Raise or warn if some labels are unlikely to be the names of workers."""
    others = set(labels[2:])
    rows = len(sheet.lines)
    if header is None and not sheet.names and others.isdisjoint(labels[:2]) and 2 < len(others) <= rows:
        raise ValueError(
            f"{sheet.where(0)}: {labels[0]!r:.40} and {labels[1]!r:.40} occur in no other line. They may be column names, "
            "or two workers that are disconnected from the rest. Set header=True or header=False."
        )
    if ids.count(None) == 1 and rows > 2:
        k = ids.index(None)
        text = f"{labels[k]!r:.40} is the only label that is not an integer id, so all labels are read as names."
        sheet.warn(f"line {sheet.lines[k // 2]}", text)
        return
    for k, label in enumerate(labels):
        if re.fullmatch(r"0[.,]\d*[1-9]\d*|[^\w\s]+", label):
            text = f"{label!r:.40} is read as the name of a worker. If that is wrong, set the option columns."
            sheet.warn(f"line {sheet.lines[k // 2]}", text)
            return
