"""Recognises square tables, whose empty cells have a place. In a list, repeated tabs and empty margins are only layout."""

from itertools import dropwhile

from graphs.delimited.layout import Row, filled
from graphs.delimited.notation import is_word, parse
from graphs.delimited.ragged import without_gaps


def is_grid(lines: list[str], separator: str) -> bool:
    """Return whether tabs separate n rows of n cells, apart from titles, and no column only aligns the others."""
    rows = [line for line in lines if "\t" in line.strip()] if separator == "\t" else []
    if len(rows) < 2:
        return False
    tabs = max(row.count("\t") for row in rows)
    # The header may lack its corner, and the last row its final tab. In a triangle, one row holds a single value.
    if not tabs - 1 <= len(rows) <= tabs + 1 or any(row.count("\t") != tabs for row in rows[1:-1]):
        return False
    if all(map(is_word, without_gaps(_split(rows[-1], "\t"))[:2])):  # the ends of an edge
        return False
    full_rows = (_split(row, "\t") for row in rows if row.count("\t") == tabs)
    return {k for row in full_rows for k, cell in enumerate(row) if cell} >= set(range(1, tabs))


def complete_triangle(lines: list[str], separator: str) -> None:
    """Write 0 on the diagonal of a table with values on only one side of it, so that its empty row and column are kept."""
    blank = f'{separator}" '
    empty = {k for k, line in enumerate(lines) if separator in line and not line.strip(blank)}
    if separator == " " or not empty:
        return
    numbers = [k for k, line in enumerate(lines) if line.strip(blank)]
    numbers = list(dropwhile(lambda k: is_word(_split(lines[k], separator)[0]), numbers))  # titles and the header
    if len(numbers) < 2 or any(lines[k].count(separator) < len(numbers) for k in numbers):
        return
    rows = [_split(lines[k], separator) for k in numbers]
    # A triangle that begins with 0 has its diagonal already, and the empty row is a margin.
    if numbers[0] - 1 in empty and parse(rows[0][0]) != 0 and all(filled(row) <= k for k, row in enumerate(rows, 1)):
        numbers.insert(0, numbers[0] - 1)
    elif numbers[-1] + 1 in empty and parse(rows[0][1]) != 0 and not any(any(row[:k]) for k, row in enumerate(rows, 1)):
        numbers.append(numbers[-1] + 1)
    else:
        return
    for k, number in enumerate(numbers):
        cells = lines[number].split(separator)
        lines[number] = separator.join([*cells[:k], "0", *cells[k + 1 :]])


def _split(line: str, separator: str) -> Row:
    return [cell.strip('" ') for cell in line.split(separator)]
