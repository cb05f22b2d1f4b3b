"""Decides whether the first row of a table is its header, by comparing each of its cells with the column below."""

import logging
import re
import warnings
from collections.abc import Collection, Iterable, Sequence
from enum import Enum, auto
from pathlib import Path
from statistics import median

from experiments.data.text.completions import find_format
from graphs.delimited import Sheet, fold
from graphs.delimited.notation import is_missing, is_number, is_word, parse

log = logging.getLogger(__name__)
SAMPLED = 200  # the number of cells that show what a column holds


class FirstRow(Enum):
    """What the first row of a table is."""

    HEADER = auto()
    DATA = auto()
    UNCLEAR = auto()


class _Cell(Enum):
    """How a cell compares with the column below it."""

    OTHER_TYPE = auto()  # a word above numbers, or a number above words
    UNLIKE = auto()
    SIMILAR_NUMBER = auto()
    SIMILAR_TEXT = auto()
    RECURRING_TEXT = auto()
    UNKNOWN = auto()


def judge_row(
    row: Sequence[str], columns: Iterable[Sequence[str]], named: Collection[str], usual: Collection[str] = ()
) -> FirstRow:
    """Return what the first row of a table is.

    Args:
        columns: the cells below each cell of `row`.
        named: the columns that the user has selected, by name or by number.
        usual: common column names.

    >>> columns = [["red", "blue", "red", "blue"], ["0", "1", "1", "0"]]
    >>> [judge_row(row, columns, ["1"]).name for row in (["colour", "ripe"], ["red", "1"], ["green", "1"])]
    ['HEADER', 'DATA', 'UNCLEAR']
    """
    row = [cell.strip() for cell in row]
    words = {fold(cell) for cell in row if is_word(cell)}
    if words & {fold(name) for name in named if is_word(name)} or find_format(row):
        return FirstRow.HEADER
    found = set(map(_compare, row, columns))
    differs = bool(found & {_Cell.OTHER_TYPE, _Cell.UNLIKE})
    if words & set(map(fold, usual)):  # a class may be called "text" or "target", too
        is_similar = _Cell.RECURRING_TEXT in found and found & {_Cell.SIMILAR_TEXT, _Cell.SIMILAR_NUMBER}
        return FirstRow.UNCLEAR if is_similar and not differs else FirstRow.HEADER
    if _are_numbered(filter(None, row)):  # pandas writes such a header
        has_index = len(row) > 2 and not row[0]
        return FirstRow.HEADER if differs or has_index or not any(row) else FirstRow.UNCLEAR
    are_positions = set(named) <= {str(k) for k in range(len(row))}
    if _Cell.OTHER_TYPE in found:  # a row of data may have a dirty cell
        if named and are_positions and found & {_Cell.SIMILAR_TEXT, _Cell.RECURRING_TEXT}:
            return FirstRow.UNCLEAR
        numbers = list(filter(is_number, row))
        has_numbered_columns = len(numbers) > 1 and _are_numbered(numbers)
        may_be_data = _Cell.RECURRING_TEXT in found or (are_positions and not has_numbered_columns)
        return FirstRow.UNCLEAR if may_be_data and _Cell.SIMILAR_NUMBER in found else FirstRow.HEADER
    if are_positions and _Cell.RECURRING_TEXT in found:
        return FirstRow.DATA
    if are_positions and _Cell.UNLIKE not in found:
        if found >= {_Cell.SIMILAR_TEXT, _Cell.SIMILAR_NUMBER}:
            return FirstRow.DATA
        if found != {_Cell.UNKNOWN} and not set(named) <= set(row):
            return FirstRow.DATA
    if found & {_Cell.SIMILAR_NUMBER, _Cell.SIMILAR_TEXT, _Cell.RECURRING_TEXT}:
        return FirstRow.UNCLEAR
    return FirstRow.UNCLEAR if found == {_Cell.UNKNOWN} and not named else FirstRow.HEADER


def judge_header(sheet: Sheet, named: Collection[str], usual: Collection[str] = ()) -> FirstRow:
    """Return what the row is that was read as a sheet's header. See `judge_row`."""
    return judge_row(sheet.names, map(sheet.column, range(sheet.width)), named, usual)


def _are_numbered(names: Iterable[str]) -> bool:
    """Return whether columns are called 0, 1, …, as those of a table without a header are."""
    return all(name == str(k) for k, name in enumerate(names))


def warn_of_unclear_header(path: Path, row: Sequence[str]) -> None:
    """Warn that a row which may be data is used as the header."""
    remedy = "set task.header=false, which calls the columns 0, 1, … Otherwise set task.header=true"
    if len(row) == 1:  # with an option, the spaces in its texts would be taken for separators
        remedy = "set task.header=false task.separator=comma. Otherwise give its name as task.input"
    warnings.warn(
        f"{path}: the first row ({', '.join(row)!r:.80}) is read as the header, but resembles the rows below it. If it is "
        f"data, {remedy}.",
        stacklevel=2,
    )


def log_other_reading(sheet: Sheet, named: Collection[str]) -> None:
    """Log if a column number of the user would name another column, were the row that is read as data a header."""
    row = [cell.strip() for cell in sheet.names]
    for name in named:
        if name.isdecimal() and int(name) < len(row) and name in row and row[int(name)] != name:
            log.warning(
                f"{sheet.path}: the first row ({', '.join(row)!r:.80}) is read as data, so {name} is the position of a column, "
                f"counted from 0. To select column {row.index(name)} instead, whose first cell is {name}, give that number. To "
                "read the row as the header, set task.header=true. task.header=false confirms this reading."
            )


def warn_of_skipped_row(sheet: Sheet) -> None:
    """Warn if a table without a header begins with a row that was taken for a title, because its last cells are empty."""
    if sheet.names or not sheet.titles:
        return
    line, row = sheet.titles[-1]
    if len(row) == sheet.width:
        sheet.warn(
            f"line {line}",
            f"the row {', '.join(row)!r:.80} is skipped as a title. If it is data, move it below a complete row.",
        )


def _compare(cell: str, column: Sequence[str]) -> _Cell:
    spread = column[:: max(1, len(column) // SAMPLED)]
    sample = [each for each in spread if not is_missing(each)]
    sample = sample or [each for each in spread if each.isalpha()]  # classes may be called None and NA
    numbers = list(filter(is_number, sample))
    if not sample or not (is_word(cell) or is_number(cell)):
        return _Cell.UNKNOWN
    if cell in column:
        return _Cell.RECURRING_TEXT if is_word(cell) else _Cell.SIMILAR_NUMBER
    if is_number(cell):
        return _compare_number(cell, numbers) if numbers else _Cell.OTHER_TYPE
    if len(numbers) > 0.9 * len(sample):
        return _Cell.OTHER_TYPE
    if 2 * len(set(sample)) <= len(sample):  # categories, of which the cell is none
        return _Cell.UNLIKE
    if re.search(r"\d", cell) and _mask_digits(cell) in map(_mask_digits, sample):  # such as identifiers and dates
        return _Cell.SIMILAR_TEXT
    if median(len(each.split()) for each in sample) >= 3:
        return _Cell.SIMILAR_TEXT if len(cell.split()) >= 3 else _Cell.UNLIKE
    return _Cell.UNKNOWN


def _compare_number(cell: str, numbers: Sequence[str]) -> _Cell:
    """Compare a number with its column. Numbers that name columns, such as years, are whole and rarely fit the values."""
    if not cell.isdecimal():
        return _Cell.SIMILAR_NUMBER
    values = [parse(each, ".") or parse(each, ",") or 0.0 for each in numbers]
    span = max(values) - min(values)
    fits = any(map(str.isdecimal, numbers)) and min(values) - span <= float(cell) <= max(values) + span
    return _Cell.SIMILAR_NUMBER if fits else _Cell.UNLIKE


def _mask_digits(text: str) -> str:
    return re.sub(r"\d+", "0", text)
