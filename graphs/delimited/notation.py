"""Numbers as people and spreadsheets write them: 1,234.50, 1.234,50, (12), −7 €, and marks for a missing value."""

import contextlib
import math
import re
import unicodedata
from collections.abc import Iterable, Sequence

import numpy as np

ERRORS = ["#N/A", "#DIV/0!", "#NAME?", "#NULL!", "#NUM!", "#REF!", "#VALUE!"]  # of spreadsheets
BLANK = frozenset({"", "?", *ERRORS})  # missing in any column
# Missing among numbers only: among words, NA may be a continent and - a class.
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
    """A cell without spaces at its ends and in one form of Unicode, in which full-width digits are plain ones."""
    return unicodedata.normalize("NFKC", cell).strip()


def is_missing(cell: str) -> bool:
    """Whether a cell in a column of numbers stands for no value."""
    return cell.strip().lower() in _MISSING


def parse(cell: str, decimal: str = ".") -> float | None:
    """The number in a cell with this decimal mark, without its unit; NaN if it is missing, None if it is text.

    >>> parse("1,234.5"), parse("1.234,5 €", ","), parse("(12)"), parse("?"), parse("0,100")
    (1234.5, 1234.5, -12.0, nan, None)
    """
    if is_missing(cell):
        return math.nan
    text, sign = _UNIT.sub("", clean(cell), count=1).replace("−", "-").strip(), 1
    if negative := re.fullmatch(r"-(.+)|(.+)-|\((.+)\)", text):
        text, sign = negative[negative.lastindex or 0], -1
    if not _NUMBER[decimal].fullmatch(text.removeprefix("+")):
        return None
    return sign * float(re.sub("[, '’]" if decimal == "." else "[. '’]", "", text).replace(",", "."))


def floats(cells: Sequence[str], decimal: str) -> np.ndarray:
    """Bare numbers and missing values as float64, much faster than by `parse`. Raises `ValueError` for any other cell.

    >>> floats(["1,5", "NA"], ",").tolist()
    [1.5, nan]
    """
    with contextlib.suppress(ValueError):
        return np.array(cells, dtype=np.float64)
    return np.array(["nan" if is_missing(cell) else cell.replace(decimal, ".") for cell in cells], dtype=np.float64)


def unit(cell: str) -> str:
    """The unit beside a number, such as % or kg, or an empty string."""
    found = _UNIT.search(clean(cell))
    return found[0].strip() if found else ""


def is_number(cell: str) -> bool:
    """Whether a cell is a number with either decimal mark."""
    return not is_missing(cell) and any(parse(cell, decimal) is not None for decimal in ".,")


def is_word(cell: str) -> bool:
    """Whether a cell is neither a number nor missing."""
    return all(parse(cell, decimal) is None for decimal in ".,")


def readings(cells: Iterable[str], marks: str = ".,") -> dict[str, dict[str, float]]:
    """For each decimal mark with which all cells are numbers or missing: the value of each distinct cell.

    >>> readings(["1,250", "7"])
    {'.': {'1,250': 1250.0, '7': 7.0}, ',': {'1,250': 1.25, '7': 7.0}}
    """
    distinct, found = dict.fromkeys(cells), {}
    for mark in marks:
        values = {}
        for cell in distinct:
            if (value := parse(cell, mark)) is None:
                break
            values[cell] = value
        else:
            found[mark] = values
    return found
