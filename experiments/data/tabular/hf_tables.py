"""Reads the local CSV and TSV files of task=hf with the reader of task=csv."""

import csv
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

from experiments.data.files.text_files import read_head
from experiments.data.models import libraries
from experiments.data.tabular import notation
from experiments.data.tabular.header_detection import (
    SAMPLED,
    FirstRow,
    judge_header,
    judge_row,
    log_other_reading,
    warn_of_skipped_row,
    warn_of_unclear_header,
)
from experiments.data.tabular.hf_splits import EXTRA, LocalFiles
from experiments.data.traits import NO_HEADER
from graphs import delimited
from graphs.delimited.notation import is_number

LARGE = 2**26  # bytes above which a file with commas and a plain header is not searched for stray quotes
READ_AS_MISSING = {"None", "NA", "N/A", "n/a", "NULL", "null"}  # `datasets` reads these as empty, even class names


def read_tables(
    local: LocalFiles,
    options: Mapping[str, Any],
    named: Collection[str],
    usual: Collection[str],
    targets: Collection[str],
    traits: list[str] | None = None,
) -> dict[str, list[Any]] | None:
    """Return a data set for each file of each split, or None if `datasets` reads these files correctly by itself.

    That library caches what it has read, and keeps each text exactly as it is. But it knows only UTF-8, a fixed separator and a
    header in the first line, and it joins the rows between two stray quotes.

    Args:
        options: `separator`, `header` and `encoding` of `graphs.delimited.read`.
        named: the columns that the user has named.
        usual: common column names, which identify the first row as a header.
        targets: the columns that may hold the classes.
        traits: a list to which the `data_traits` of these files are appended.
    """
    traits = [] if traits is None else traits
    files = [Path(file) for names in local.splits.values() for file in names]
    has_options = any(value is not None for value in options.values())
    headers = {file: _read_first_row(file, local.separator) for file in files}
    may_be_plain = not has_options and len(set(headers.values())) == 1
    if may_be_plain and all(_is_plain(file, headers[file], local.separator, named, usual, targets) for file in files):
        if files and _judge_head(files[0], local.separator, named, usual) is not FirstRow.HEADER:
            warn_of_unclear_header(files[0], headers[files[0]])
        return None
    sheets = {str(file): _read_sheet(file, options, named, usual, traits) for file in files}
    if options.get("header") is None:
        unclear = [sheet for sheet in sheets.values() if judge_header(sheet, named, usual) is FirstRow.UNCLEAR]
        if not all(sheet.names for sheet in sheets.values()):  # the other files settle it
            for sheet in unclear:
                sheets[str(sheet.path)] = _read_sheet(sheet.path, {**options, "header": False}, named, usual)
                traits.append(NO_HEADER)
        elif unclear:
            warn_of_unclear_header(unclear[0].path, unclear[0].names)
    for sheet in sheets.values():
        warn_of_skipped_row(sheet)
    for sheet in {tuple(sheet.notes): sheet for sheet in sheets.values()}.values():
        sheet.report()  # files that were parsed in the same way are reported once
    return {split: _make_datasets([sheets[str(Path(name))] for name in names]) for split, names in local.splits.items()}


def _read_first_row(file: Path, separator: str) -> tuple[str, ...]:
    """Return the header as `datasets` would read it; it is empty if the file cannot be decoded."""
    return tuple(next(csv.reader(read_head(file)[:1], delimiter=separator), ()))


def _judge_head(file: Path, separator: str, named: Collection[str], usual: Collection[str]) -> FirstRow:
    """Return what the first row is, judging only by the start of the file as `datasets` would read it."""
    try:
        header, *rows = list(csv.reader(read_head(file, SAMPLED), delimiter=separator)) or [[]]
    except csv.Error:  # a cell is longer than this parser allows, which `datasets` can read
        return FirstRow.HEADER
    columns = zip(*(map(str.strip, row) for row in rows if len(row) == len(header)))
    return judge_row(header, columns, named, usual)


def _is_plain(
    file: Path,
    header: Sequence[str],
    separator: str,
    named: Collection[str],
    usual: Collection[str],
    targets: Collection[str],
) -> bool:
    """Return whether a file can be left to the CSV reader of `datasets`."""
    if file.suffix.lower() in (".zip", ".zst", ".lz4"):  # only `datasets` unpacks these
        return True
    if len(header) > 1 and separator == "," and file.stat().st_size > LARGE:
        return _judge_head(file, separator, named, usual) is not FirstRow.DATA
    is_one_column = len(header) == 1 and not any(mark in header[0] for mark in ",\t;|")
    try:
        sheet = _read_sheet(file, {}, named, usual)
    except ValueError:  # `datasets` may still read it, and otherwise reports the reason
        return len(header) > 1 or is_one_column
    if sheet.encoding != "UTF-8":
        return False
    if any(_would_lose_class(sheet.column(k)) for k, name in enumerate(sheet.names) if name in targets):
        return False
    if is_one_column and (sheet.separator == " " or header[0] in (*named, *usual)):
        return True
    return tuple(sheet.names) == header and not sheet.stray_quotes


def _would_lose_class(cells: Sequence[str]) -> bool:
    """Return whether `datasets` would read a class name as a missing value, such as None among None, Mild and Severe."""
    labels = set(cells) - {""}
    return bool(labels & READ_AS_MISSING) and not all(map(is_number, labels - READ_AS_MISSING))


def _read_sheet(
    file: Path,
    options: Mapping[str, Any],
    named: Collection[str],
    usual: Collection[str],
    traits: list[str] | None = None,
) -> delimited.Sheet:
    sheet = delimited.read(file, table=True, prefix="task.", **options)
    if not sheet.lines:
        raise ValueError(f"{file} has no rows. It may be truncated. Copy or write it again.")
    if options.get("header") is not None:
        return sheet
    recurs = _has_recurring_name(sheet, named, usual)
    if not recurs and judge_header(sheet, named, usual) is not FirstRow.DATA:
        return sheet
    log_other_reading(sheet, named)
    if traits is not None and (not recurs or file.stat().st_size > LARGE):
        traits.append(NO_HEADER)
    return _read_sheet(file, {**options, "header": False}, named, usual)


def _has_recurring_name(sheet: delimited.Sheet, named: Collection[str], usual: Collection[str]) -> bool:
    """Return whether a cell of the supposed header recurs in its column, as a class does, and no name selects a column."""
    known = {delimited.fold(name) for name in (*named, *usual) if not is_number(name)}
    if known & set(map(delimited.fold, sheet.names)) or (named and set(named) <= set(sheet.names)):
        return False
    return sheet.named and any(name.strip() in sheet.column(k) for k, name in enumerate(sheet.names) if name.strip())


def _make_datasets(sheets: Sequence[delimited.Sheet]) -> list[Any]:
    """Return a data set for each sheet. A column has the same type in all of them."""
    import pandas

    frames = [
        notation.frame(sheet, texts=[*map(str.strip, sheet.names), *map(str, range(sheet.width))]) for sheet in sheets
    ]
    for sheet, frame in zip(sheets, frames):
        if set(frame.columns) != set(frames[0].columns):
            raise ValueError(
                f"The files of a split must have the same columns, but {sheets[0].path} has {', '.join(frames[0].columns)} "
                f"and {sheet.path} has {', '.join(frame.columns)}."
            )
        for k, name in enumerate(frame.columns):
            columns = [other[name].dropna() for other in frames if name in other]
            if all(column.dtype.kind in "iuf" for column in columns):
                if all(((column % 1 == 0) & (column.abs() < 2**53)).all() for column in columns):
                    frame[name] = frame[name].astype("Int64")
            elif not all(column.dtype.kind == "b" for column in columns):
                # Unlike the categories of task=csv, texts keep their Unicode forms.
                frame[name] = pandas.array([cell or None for cell in sheet.column(k)], dtype="string")
    dataset = libraries.imported("datasets", EXTRA).Dataset
    return [dataset.from_pandas(frame, preserve_index=False) for frame in frames]
