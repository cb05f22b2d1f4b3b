"""Turns a square table into the latencies between workers. `matrix_files` reads it, as it does for topologies."""

import logging
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import torch

from graphs.delimited import Sheet, notation
from graphs.delimited.sheet import add_report
from graphs.delimited.units import TIME
from graphs.io._hosts import match_hosts, spell_number, warn_of_positions
from graphs.io.edge_ends import names_ends, parse_id
from graphs.io.matrix_files import Square, _are_consecutive, _has_list_header, _read_square, _read_stored, find_square
from graphs.limits import check_memory

log = logging.getLogger(__name__)


def find_matrix(sheet: Sheet, unit: str | None, header: bool | None) -> Square | None:
    """Return the sheet as a square table, or None if it is a list of links. A `unit` asks for a matrix."""
    square = find_square(sheet, header)
    if header is None and sheet.width == len(sheet.lines) and not sheet.names and not sheet.cell(0, 0):
        square = _review_empty_corner(sheet, square or Square(sheet, [], []))
    if unit is None:
        return square if square is not None and _looks_like_latencies(square) else None
    if square is None:
        found = f"{len(sheet.lines)} rows and {sheet.width} columns"
    elif _looks_like_links(square):
        found = "the header of a list of links"
    else:
        return square
    raise ValueError(
        f"unit={unit} is for a square matrix of latencies, but {sheet.path} has {found}. Check the file, or set the option "
        "header. In a list of links, leave out unit and name the column, as in latency_ms."
    )


def _review_empty_corner(sheet: Sheet, square: Square) -> Square:
    """Decide whether an empty first cell among numbers is the corner above labels, or begins an empty diagonal."""
    is_diagonal_empty = all(notation.is_missing(sheet.cell(k, k)) for k in range(sheet.width))
    if not square.row_labels and (not is_diagonal_empty or _are_consecutive(sheet.column(0)[1:])):
        log.warning(
            "%s: the first row and column are read as latencies. If they are labels, set header=True.", sheet.path
        )
    if square.row_labels and is_diagonal_empty:
        ids = [parse_id(label) for label in square.row_labels]
        if None in ids and all(map(notation.is_number, square.row_labels)):
            return Square(sheet, [], [])
        if not set(ids) <= {None, *range(len(ids) + 1)}:
            log.warning(
                "%s: the first row and column are read as labels. If they are latencies, set header=False.", sheet.path
            )
    return square


def _looks_like_links(square: Square) -> bool:
    if not _has_list_header(square) or square.has_equal_labels or _has_empty_diagonal(square):
        return False
    columns = map(square.body.column, range(square.body.width))
    may_be_hosts = [
        all(not notation.is_number(cell) or parse_id(cell) is not None for cell in each) for each in columns
    ]
    return len(may_be_hosts) > 2 and sum(may_be_hosts) >= 2


def _looks_like_latencies(square: Square) -> bool:
    if square.has_equal_labels:
        return True
    columns = square.columns
    if (
        len(columns) < 3
        or names_ends(square.body.names, [])
        or any(map(notation.is_word, square.body.column(columns[0])))
    ):
        return False
    is_too_wide_for_list = len(columns) > 4 and not square.body.named
    shares_labels = 2 * len(set(square.row_labels) & set(square.column_labels)) > len(columns)
    return is_too_wide_for_list or shares_labels or _has_empty_diagonal(square)


def _has_empty_diagonal(square: Square) -> bool:
    cells = (square.body.cell(k, row) for row, k in enumerate(square.columns))
    return all(notation.is_missing(cell) or not notation.parse(cell) for cell in cells)


def read_latencies(
    path: Path,
    square: Square | None,
    unit: str | None,
    n: int | None,
    names: Sequence[str] | None,
    key: str | None,
    encoding: str | None,
    physical: bool,
) -> np.ndarray:
    """Return the (n, n) seconds one way, with NaN for a missing value. `square` is None if the file is not text."""
    if square is None:
        stored = _read_stored(path, key, encoding, "a matrix of latencies", _check_shape)
        base_unit = _check_unit_and_size(f"{path} holds", unit, len(stored), n)
        seconds = _to_array(stored) * TIME.get(base_unit)
        hosts = []
    else:
        base_unit = _check_unit_and_size(f"{square.body.where(0)} starts", unit, len(square.body.lines), n)
        seconds, hosts = _read_square(square, base_unit)
    np.fill_diagonal(seconds, 0.0)
    if (seconds < 0).any():
        row, column = np.argwhere(seconds < 0)[0].tolist()
        raise ValueError(
            f"{square.body.where(row) if square else path}: the latency from {hosts[row] if hosts else row} to "
            f"{hosts[column] if hosts else column} is negative. For a missing value, leave the cell empty or write nan."
        )
    if (np.triu(seconds) != 0).any() != (np.tril(seconds) != 0).any():
        log.warning(
            "%s: all latencies on one side of the diagonal are 0. To use those of the other side, leave these cells empty "
            "or write nan.",
            path,
        )
    notes = [f"a matrix of {len(seconds)} hosts, in {base_unit}"]
    if missing := int(np.isnan(seconds).sum()):
        notes.append(f"{missing} entries have no value")
    if unit != base_unit:
        notes.append("the latency is half of the round trip")
        seconds /= 2
    names = [] if names is None else list(map(str, names))
    if not hosts or len(set(hosts)) < len(hosts):
        warn_of_positions(path, names, "a label is repeated" if hosts else "no labels were read")
        hosts = list(map(str, range(len(seconds))))
        names = []
    workers = _order_hosts(path, hosts, names, physical, n)
    if n is not None and (n < len(workers) or (n > len(workers) and any(map(notation.is_word, hosts)))):
        raise ValueError(f"n is {n}, but {path} names {len(workers)} hosts. Set n={len(workers)}.")
    notes.append(f"workers 0, 1, … are {', '.join(workers[:8])}{', …' * (len(workers) > 8)}")
    if square is None:
        add_report(f"{path}: {'; '.join(notes)}")
    else:
        square.body.notes += notes
        square.body.report()
    number = {host: k for k, host in enumerate(workers)}
    selected = [k for k, host in enumerate(hosts) if host in number]
    indices = [number[hosts[k]] for k in selected]
    table = np.full((n or len(workers),) * 2, np.nan)
    table[np.ix_(indices, indices)] = seconds[np.ix_(selected, selected)]
    return table


def _check_unit_and_size(place: str, unit: str | None, hosts: int, n: int | None) -> str:
    """Raise `ValueError` before a matrix is converted in vain. Return the unit without its mark for round trips."""
    if unit is None:
        raise ValueError(
            f"{place} a matrix of {hosts} hosts. If it holds latencies, give their unit with the option unit, as in unit=ms, "
            "or unit=rtt_ms for round trips, and set the option bandwidth."
        )
    if not TIME.get(str(unit).removeprefix("rtt_")):
        raise ValueError(f"unit must be s, ms or us, or for round trips rtt_s, rtt_ms or rtt_us, got {unit!r}")
    workers = max(hosts, n or 0)
    check_memory(f"The links between {workers} workers", 64 * workers**2, "Use fewer workers")
    return unit.removeprefix("rtt_")


def _check_shape(A: torch.Tensor) -> torch.Tensor:
    if A.ndim != 2 or A.shape[0] != A.shape[1] or not len(A) or A.is_complex():
        raise ValueError(f"Expected real numbers of shape (n, n), got {A.dtype} of shape {tuple(A.shape)}.")
    return A


def _to_array(A: torch.Tensor) -> np.ndarray:
    """Convert a matrix to float64. What a sparse one does not store is a missing value, and not a latency of 0."""
    if not A.is_sparse:
        return A.double().numpy()
    A = A.coalesce()
    values = np.full(A.shape, np.nan)
    values[tuple(A.indices().numpy())] = A.values().double().numpy()
    return values


def _order_hosts(path: Path, hosts: list[str], names: list[str], physical: bool, n: int | None) -> list[str]:
    """Return the workers' labels in the order of the topology's `names`, of labels that count the workers, or of the rows."""
    if set(names) == set(hosts) or any(map(notation.is_word, hosts)):
        return match_hosts(path, hosts, names, physical)
    spelled = {spell_number(host): host for host in hosts}
    found = [spelled[name] for name in map(spell_number, names) if name in spelled]
    if len(set(found)) == len(names) and len(names) in (n, len(hosts)):
        return match_hosts(path, hosts, found, physical)
    warn_of_positions(path, names, "its labels are numbers")
    by_number = {parse_id(host): host for host in hosts}
    numbers = range(len(hosts)) if 0 in by_number else range(1, len(hosts) + 1)
    return [by_number[k] for k in numbers] if by_number.keys() == set(numbers) else hosts
