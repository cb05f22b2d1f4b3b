"""Infers the type of each column of a table: numbers in any notation, booleans, or text."""

from collections.abc import Collection
from typing import Any

import numpy as np

from graphs.delimited import Sheet
from graphs.delimited.notation import BLANK, clean, is_missing, is_number, parse, unit

_NULLS = ("\\N", "<NA>")  # written by databases and pandas; unlike NA, these always mean a missing value


def frame(sheet: Sheet, texts: Collection[str] = ()) -> Any:
    """Convert a sheet to a pandas DataFrame. Columns in `texts` are kept as text if their decimal mark is ambiguous.

    Raises ValueError if two names differ only in spaces, or if the decimal mark of another column is ambiguous.
    """
    import pandas

    columns: dict[str, Any] = {}
    for k, raw in enumerate(sheet.names or map(str, range(sheet.width))):
        name = raw.strip() or f"Unnamed: {k}"
        if name in columns and (copies := sheet.names[:k].count(raw)):
            sheet.notes.append(f"another column {name} is called {name}.{copies}")
            name = f"{name}.{copies}"
        if name in columns:
            raise ValueError(
                f"{sheet.path}, line {sheet.header_line}: two columns are called {name}, apart from spaces. Rename one."
            )
        try:
            numbers = sheet.numbers(k)
        except ValueError:
            if name not in texts:
                raise
            numbers = None
        if numbers is None or np.isnan(numbers).all():
            columns[name] = _parse_text_column(sheet.column(k))
        else:
            columns[name] = numbers
    return pandas.DataFrame(columns)


def stray(column: Any) -> str | None:
    """Return a value that prevents a mostly numeric column from being read as numbers, or None if the column is mostly text."""
    counts = column.dropna().astype(str).value_counts(sort=False)
    words = [value for value in counts.index if not is_number(value)]
    if all(map(is_missing, words)):  # numbers in several notations or units
        return next((value for value in counts.index if parse(value) is None or unit(value)), None)
    if 2 * counts[words].sum() >= counts.sum():
        return None
    return min(words, key=is_missing)


def _parse_text_column(cells: list[str]) -> np.ndarray:
    """Convert cells to booleans if all are true or false, and otherwise to strings. Missing values become None."""
    values: dict[str, Any] = {cell: None if cell in BLANK or cell in _NULLS else clean(cell) for cell in set(cells)}
    truth = {"true": True, "false": False}
    present = {cell.lower() for cell in values if not is_missing(cell)}
    if present and present <= truth.keys():
        return np.array([truth.get(cell.lower()) for cell in cells])
    return np.array([values[cell] for cell in cells], dtype=object)
