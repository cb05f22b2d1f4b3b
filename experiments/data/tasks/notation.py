"""The types of a table's columns: numbers in any notation, truth values, or text."""

from collections.abc import Collection
from typing import Any

import numpy as np

from graphs.delimited import Sheet
from graphs.delimited.notation import BLANK, clean, is_missing, is_number, parse, unit

_NULLS = ("\\N", "<NA>")  # of databases and of pandas; unlike NA, these are never words


def frame(sheet: Sheet, texts: Collection[str] = ()) -> Any:
    """A pandas frame of a sheet. Columns in `texts` stay text if they are ambiguous.

    Raises ValueError if two names differ only in spaces, or if a number has two meanings.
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
        columns[name] = _words(sheet.column(k)) if numbers is None or np.isnan(numbers).all() else numbers
    return pandas.DataFrame(columns)


def stray(column: Any) -> str | None:
    """A value of a text column that is no number, if most of the others are numbers; else None."""
    counts = column.dropna().astype(str).value_counts(sort=False)
    words = [value for value in counts.index if not is_number(value)]
    if all(map(is_missing, words)):  # numbers in several notations or units
        return next((value for value in counts.index if parse(value) is None or unit(value)), None)
    if 2 * counts[words].sum() >= counts.sum():
        return None
    return min(words, key=is_missing)


def _words(cells: list[str]) -> np.ndarray:
    """Text or truth values, with None for missing ones."""
    values: dict[str, Any] = {cell: None if cell in BLANK or cell in _NULLS else clean(cell) for cell in set(cells)}
    truth = {"true": True, "false": False}
    if (present := {cell.lower() for cell in values if not is_missing(cell)}) and present <= truth.keys():
        return np.array([truth.get(cell.lower()) for cell in cells])
    return np.array([values[cell] for cell in cells], dtype=object)
