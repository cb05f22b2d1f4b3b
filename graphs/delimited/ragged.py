"""Rows with more or fewer cells than the others. Their cells must not end up in the wrong columns."""

from collections import Counter
from collections.abc import Iterator, Sequence

from graphs.delimited.layout import Row, filled
from graphs.delimited.notation import is_number, is_word
from graphs.delimited.records import Remarks

UNPLACED = "row with too few cells left out"


def without_gaps(row: Row) -> Row:
    """The cells of a row that are not empty."""
    return [cell for cell in row if cell.strip()]


def is_aligned_by_tabs(rows: Sequence[Row]) -> bool:
    """Whether the empty cells of these rows are only further tabs between equally many values."""
    return len({len(without_gaps(row)) for row in rows}) == 1 and len(set(map(filled, rows))) > 1


def common_width(rows: Sequence[Row]) -> int:
    """The number of cells that most rows have; of equally common numbers, the largest."""
    counts = Counter(map(len, rows))
    return max(counts, key=lambda width: (counts[width], width), default=0)


def straighten(
    rows: Iterator[tuple[int, Row]], head: Sequence[Row], width: int, separator: str, table: bool, remarks: Remarks
) -> Iterator[tuple[int, Row]]:
    """The rows without doubled tabs, and in a table without those that lack a cell at an unknown place.

    A short row lacks its last cells only if the separator can mark an empty cell, and if its cells suit their columns in `head`.
    """
    whole = [row for row in head if len(row) >= width]
    needed = min(width, max(map(filled, whole), default=0))
    kinds: list[set[bool]] = []
    for number, row in rows:
        if separator == "\t" and filled(row) > width and len(values := without_gaps(row)) == width:
            remarks["repeated tabs read as one"].append(number)
            row = values
        elif table and len(row) < needed:
            kinds = kinds or [{is_word(c) for c in column if is_word(c) or is_number(c)} for column in zip(*whole)]
            misplaced = any(kind == {is_number(c)} for c, kind in zip(row, kinds) if is_word(c) or is_number(c))
            if misplaced or separator == " ":
                remarks[UNPLACED].append(number)
                continue
            remarks["cells missing at the end"].append(number)
        yield number, row
