"""Parses numbers as people and spreadsheets write them, such as 1,234.50, 1.234,50, (12) and −7 €, and missing values."""

import contextlib
import math
import re
import unicodedata
from collections.abc import Iterable, Sequence

import numpy as np

ERRORS = ["#N/A", "#DIV/0!", "#NAME?", "#NULL!", "#NUM!", "#REF!", "#VALUE!"]  # the error codes of spreadsheets
BLANK = frozenset({"", "?", *ERRORS})  # missing in any column
# These mean a missing value only in numeric columns. In a text column, NA may be a continent and - a class.
_MISSING = {mark.lower() for mark in BLANK} | {"-", "--", "–", "—", ".", "..", "...", "\\n"}
_MISSING |= {"na", "n/a", "n.a.", "#na", "<na>", "nan", "-nan", "null", "none", "nil", "missing"}
_MISSING |= {"#n/a n/a", "1.#ind", "-1.#ind", "1.#qnan", "-1.#qnan"}

_NUMBER = {
    point: re.compile(
        rf"(([1-9]\d{{0,2}}([{group} '’]\d{{3}})+|\d+)([{point}]\d*)?|[{point}]\d+)([eE][+-]?\d+)?|(?i:inf(inity)?)"
    )
    for point, group in (".,", ",.")
}
_UNIT = re.compile(r"[%$€£¥]|(?<=\d) (?:[^\W\d]|[°/]){1,6}$")


def clean(cell: str) -> str:
    """Strip a cell and normalise it to Unicode NFKC, which turns full-width digits into plain ones."""
    return unicodedata.normalize("NFKC", cell).strip()


def is_missing(cell: str) -> bool:
    """Return whether a cell of a numeric column marks a missing value."""
    return cell.strip().lower() in _MISSING


def parse(cell: str, decimal: str = ".") -> float | None:
    """Parse a cell as a number with the given decimal mark, ignoring its unit. Return NaN if missing, and None for text.

    >>> parse("1,234.5"), parse("1.234,5 €", ","), parse("(12)"), parse("?"), parse("0,100")
    (1234.5, 1234.5, -12.0, nan, None)
    """
    if is_missing(cell):
        return math.nan
    text = _UNIT.sub("", clean(cell), count=1).replace("−", "-").strip()
    sign = 1
    if negative := re.fullmatch(r"-(.+)|(.+)-|\((.+)\)", text):
        text = negative[negative.lastindex or 0]
        sign = -1
    if not _NUMBER[decimal].fullmatch(text.removeprefix("+")):
        return None
    thousands_separators = "[, '’]" if decimal == "." else "[. '’]"
    return sign * float(re.sub(thousands_separators, "", text).replace(",", "."))


def floats(cells: Sequence[str], decimal: str) -> np.ndarray:
    """Parse plain numbers and missing values to float64, much faster than `parse`. Raises `ValueError` for any other cell.

    >>> floats(["1,5", "NA"], ",").tolist()
    [1.5, nan]
    """
    with contextlib.suppress(ValueError):
        return np.array(cells, dtype=np.float64)
    return np.array(["nan" if is_missing(cell) else cell.replace(decimal, ".") for cell in cells], dtype=np.float64)


def unit(cell: str) -> str:
    """Return the unit written next to a number, such as % or kg, or an empty string."""
    match = _UNIT.search(clean(cell))
    return match[0].strip() if match else ""


def is_number(cell: str) -> bool:
    """Return whether a cell is a number, with a decimal point or a decimal comma."""
    return not is_missing(cell) and any(parse(cell, decimal) is not None for decimal in ".,")


def is_word(cell: str) -> bool:
    """Return whether a cell is text, that is, neither a number nor a missing value."""
    return all(parse(cell, decimal) is None for decimal in ".,")


def readings(cells: Iterable[str], marks: str = ".,") -> dict[str, dict[str, float]]:
    """Parse the cells with each decimal mark, and return {mark: {cell: value}} for the marks with which all of them parse.

    >>> readings(["1,250", "7"])
    {'.': {'1,250': 1250.0, '7': 7.0}, ',': {'1,250': 1.25, '7': 7.0}}
    """
    distinct = dict.fromkeys(cells)
    values_by_mark = {}
    for mark in marks:
        values = {}
        for cell in distinct:
            if (value := parse(cell, mark)) is None:
                break
            values[cell] = value
        else:
            values_by_mark[mark] = values
    return values_by_mark
