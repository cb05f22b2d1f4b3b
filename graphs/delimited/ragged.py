"""Handles rows with more or fewer cells than the others, so that no cell ends up in the wrong column."""

from collections import Counter
from collections.abc import Iterator, Sequence

from graphs.delimited.layout import Row, filled
from graphs.delimited.notation import is_number, is_word
from graphs.delimited.records import Remarks

UNPLACED = "row with too few cells left out"


def without_gaps(row: Row) -> Row:
    """Return the non-empty cells of a row."""
    return [cell for cell in row if cell.strip()]


def is_aligned_by_tabs(rows: Sequence[Row]) -> bool:
    """Return whether repeated tabs only align the columns: the rows have equally many values, but different widths."""
    return len({len(without_gaps(row)) for row in rows}) == 1 and len(set(map(filled, rows))) > 1


def common_width(rows: Sequence[Row]) -> int:
    """Return the most common number of cells per row, preferring the larger in a tie."""
    counts = Counter(map(len, rows))
    return max(counts, key=lambda width: (counts[width], width), default=0)


def straighten(
    rows: Iterator[tuple[int, Row]], head: Sequence[Row], width: int, separator: str, table: bool, remarks: Remarks
) -> Iterator[tuple[int, Row]]:
    """Yield the rows with repeated tabs collapsed. In a table, skip short rows if it is unclear which cell is missing.

    A short row is assumed to lack its last cells only if the separator can express an empty cell, and if its cells match the
    types of their columns in `head`.
    """
    complete = [row for row in head if len(row) >= width]
    needed = min(width, max(map(filled, complete), default=0))
    kinds: list[set[bool]] = []  # per column: contains True if it has text, and False if it has numbers
    for number, row in rows:
        if separator == "\t" and filled(row) > width and len(values := without_gaps(row)) == width:
            remarks["repeated tabs read as one"].append(number)
            row = values
        elif table and len(row) < needed:
            if not kinds:
                for column in zip(*complete):
                    kinds.append({is_word(cell) for cell in column if is_word(cell) or is_number(cell)})
            # A cell is misplaced if it is a number in a text column, or text in a numeric column.
            misplaced = any(kind == {is_number(c)} for c, kind in zip(row, kinds) if is_word(c) or is_number(c))
            if misplaced or separator == " ":
                remarks[UNPLACED].append(number)
                continue
            remarks["cells missing at the end"].append(number)
        yield number, row
