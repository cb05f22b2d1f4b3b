"""Reads delimited text into columns that know their lines, and reports how it was read."""

import contextlib
import csv
import math
import re
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import cached_property
from itertools import chain, islice
from pathlib import Path

import numpy as np

from graphs.delimited import layout, notation
from graphs.delimited.decoding import decode
from graphs.delimited.layout import Row, filled, fold

INDEX = re.compile(r"|id|idx|index|level0|no|nr|unnamed\d+|(row|edge|link|record|sample)(id|no|number|names?)|row")
_REPORTS: ContextVar[list[str]] = ContextVar("reports")


@contextlib.contextmanager
def reports() -> Iterator[list[str]]:
    """Collect the report of each file that is read inside this block."""
    token = _REPORTS.set([])
    try:
        yield _REPORTS.get()
    finally:
        _REPORTS.reset(token)


@dataclass
class Sheet:
    """The cells of a file by column.

    Attributes:
        path: the file.
        separator: between cells.
        decimal: the decimal mark, if the user has given it.
        prefix: what stands before the names of options in errors, such as "task.".
        names, units: the cells of the header and of a row of units; empty without one.
        header_line: the line number of the header.
        lines: the line number of each row.
        packed: the cells of each column, joined by NUL; a string per cell would take ten times the memory.
        notes: how the file was read.
    """

    path: Path
    separator: str = ","
    decimal: str | None = None
    prefix: str = ""
    names: Row = field(default_factory=list)
    units: Row = field(default_factory=list)
    header_line: int = 0
    lines: list[int] = field(default_factory=list)
    packed: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)

    @property
    def width(self) -> int:
        """The number of columns."""
        return len(self.packed)

    def column(self, k: int) -> list[str]:
        """The cells of a column, without spaces at their ends."""
        return list(map(str.strip, self.packed[k].split("\0"))) if self.lines else []

    def name(self, k: int) -> str:
        """The name of a column, or its position from 1."""
        return (self.names and self.names[k].strip()) or str(k + 1)

    def where(self, row: int) -> str:
        """The file and the line of a row, for errors."""
        return f"{self.path}, line {self.lines[row]}"

    def locate(self, roles: Mapping[str, str]) -> dict[str, int]:
        """The column of each role, from {role: pattern of folded names}.

        Roles that no name matches take their position among the columns that are no index, unless the named ones show that the
        file has another order. Roles without a column are left out.
        """
        folded = [fold(name) for name in self.names]
        found = {}
        for role, pattern in roles.items():
            matches = [k for k, name in enumerate(folded) if re.fullmatch(pattern, name)]
            matches = [k for k in matches if folded[k] in (role, f"{role}id")] or matches
            if len(matches) > 1:
                raise ValueError(
                    f"{self.path}, line {self.header_line}: the {role} may be column {self.name(matches[0])} or "
                    f"{self.name(matches[1])}. Name exactly one of them {role}."
                )
            if matches:
                found[role] = matches[0]
        columns = [k for k in range(self.width) if not (folded and self.width > 2 and INDEX.fullmatch(folded[k]))]
        placed = dict(zip(roles, columns))
        return placed if len(columns) <= len(roles) and found.items() <= placed.items() else found

    def numbers(self, k: int) -> np.ndarray | None:
        """A column as int64, or as float64 with NaN for missing values; None if it holds text.

        Raises `ValueError` if a value such as 1,250 has two meanings and the other columns do not settle it.
        """
        cells = self.packed[k].split("\0") if self.lines else []
        if "_" not in self.packed[k]:  # Python reads 1_0 as 10
            with contextlib.suppress(ValueError, OverflowError):
                return np.array(cells, dtype=np.int64)
            if (plain := self._plain(self.packed[k], cells)) is not None:
                return plain
        readings = notation.readings(cells, self.decimal or ".,")
        if not readings:
            return None
        mark = self._settle(k, cells, readings) if len(readings) > 1 else next(iter(readings))
        values = readings[mark]
        if len({notation.unit(cell) for cell, value in values.items() if value and not math.isnan(value)}) > 1:
            return None
        self._note_mark(mark)
        return np.array([values[cell] for cell in cells], dtype=np.float64)

    def quantity(self, k: int, what: str, units: Mapping[str, float] | None = None) -> np.ndarray:
        """A column that must have a number in every row, as float64.

        `units` has the factor of each unit that may follow the column's name, or stand below it or beside its values.
        """
        cells, values = self.column(k), self.numbers(k)
        if values is None or np.isnan(values).any():
            row = next((row for row, cell in enumerate(cells) if not notation.is_number(cell)), None)
            if row is None:
                raise ValueError(f"{self.path}: column {self.name(k)} mixes decimal marks or units. Write all alike.")
            raise ValueError(
                f"{self.where(row)}: the {what} {cells[row]!r:.60} is no number. Correct or remove the line."
            )
        return values * (self._factor(k, cells, units) if units else 1.0)

    def report(self) -> str:
        """A line on how the file was read, which also goes to `reports`."""
        text = f"{self.path}: {len(self.lines)} rows; {'; '.join(self.notes)}"
        if text not in (collected := _REPORTS.get([])):
            collected.append(text)
        return text

    def _plain(self, packed: str, cells: list[str]) -> np.ndarray | None:
        """The fast path: bare numbers and missing values, whose decimal mark is given or shows in the first rows."""
        mark, other = ",." if "," in packed else ".,"
        if mark in packed:
            evident = self.decimal == mark or any(notation.parse(cell, other) is None for cell in cells[: layout.HEAD])
            if not evident or self.decimal == other or other in packed:
                return None
        try:
            values = notation.floats(cells, mark)
        except ValueError:
            return None
        self._note_mark(mark)
        return values

    def _note_mark(self, mark: str) -> None:
        if mark == "," and "decimal comma" not in self.notes:
            self.notes.append("decimal comma")

    def _factor(self, k: int, cells: Sequence[str], units: Mapping[str, float]) -> float:
        name = notation.clean(self.name(k))
        bracketed, last = re.search(r"[(\[](.+)[)\]]", name), re.split("[ _]|(?<=[a-z])(?=[A-Z][a-z])", name)[-1]
        below = notation.clean(self.units[k]).strip("()[]-") if self.units else ""
        unit = (notation.unit(cells[0]) if cells else "") or below or (bracketed[1] if bracketed else "")
        for candidate in (unit or last, (unit or last).lower()):
            if candidate in units:
                self.notes.append(f"{name} is in {candidate}")
                return units[candidate]
        if unit:
            raise ValueError(
                f"{self.path}: column {name} has the unknown unit {unit}. Convert it to {next(iter(units))}."
            )
        return 1.0

    @cached_property
    def _marks(self) -> set[str]:
        """The decimal marks of the columns that can be read in one way only."""
        found = (notation.readings(column.split("\0", layout.HEAD)[: layout.HEAD]) for column in self.packed)
        return {mark for readings in found if len(readings) == 1 for mark in readings}

    def _settle(self, k: int, cells: list[str], readings: Mapping[str, Mapping[str, float]]) -> str:
        """The decimal mark of a column that can be read with both."""
        point, comma = readings["."], readings[","]
        cell = next((cell for cell in point if abs(point[cell] - comma[cell]) > 0), None)
        if cell is None or self._marks == {"."}:
            return "."
        if "," not in self.packed[k]:
            grouped = self.separator == ";" and any(abs(point[c]) > 0 and "." not in c for c in point)  # 400 and 1.251
            if not (self._marks or grouped) or (self.separator == "," and "." in self._marks):
                return "."
        if self._marks == {","} and (self.separator != "," or "," in cell):
            return ","
        raise ValueError(
            f"{self.where(cells.index(cell))}: column {self.name(k)} holds {cell}, which may be {point[cell]:g} or "
            f"{comma[cell]:g}. The other columns do not settle it. Set {self.prefix}decimal=point or {self.prefix}decimal=comma."
        )


def read(
    path: Path,
    is_header: layout.HeaderTest | None = None,
    *,
    table: bool = False,
    prefix: str = "",
    separator: str | None = None,
    decimal: str | None = None,
    header: bool | None = None,
    encoding: str | None = None,
) -> Sheet:
    """Read delimited text with Python's `csv` parser. Options that are None are found from the file.

    Args:
        path: a text file, which may be compressed (.gz, .bz2, .xz).
        is_header: recognises the header by its names; what stands above it is skipped.
        table: whether the file is a table, which has a header and free text. Else it is a list, in which # starts a comment.
        prefix: what stands before the names of options in errors.
        separator: comma, semicolon, tab, space, bar, or the characters themselves.
        decimal: point or comma.
        header: whether the first row below the titles names the columns.
        encoding: a name that Python knows, such as cp1251.

    >>> import tempfile
    >>> with tempfile.TemporaryDirectory() as folder:
    ...     _ = Path(folder, "a.csv").write_text("Our links\\n\\nfrom;to;km\\n0;1;12,5\\n")
    ...     sheet = read(Path(folder, "a.csv"))
    >>> sheet.names, sheet.lines, sheet.numbers(2).tolist()
    (['from', 'to', 'km'], [4], [12.5])
    """
    marks = {None: None, "point": ".", "comma": ",", ".": ".", ",": ","}
    if decimal not in marks:
        raise ValueError(f"{prefix}decimal={decimal!r} is no decimal mark. Give point or comma.")
    text, encoding = decode(path, encoding, prefix)
    raw = text.split("\n")
    del text
    if hint := re.match(r'"?sep=(.)', raw[0], re.IGNORECASE):  # Excel's
        raw[0], separator = "", separator or hint[1]
    lines = raw if table else [layout.uncommented(line) for line in raw]
    separator = separator or layout.find_separator(lines)
    separator = {"comma": ",", "semicolon": ";", "tab": "\t", "\\t": "\t", "space": " ", "bar": "|"}.get(
        separator, separator
    )
    sheet = Sheet(path, separator, marks[decimal], prefix)
    sheet.notes.append(f"{encoding}, separated by {layout.SEPARATORS.get(separator, separator)}")
    if not table and sheet.decimal != ",":
        lines = [layout.respaced(line, separator) for line in lines]
    if not table and is_header and header is not False:
        _restore_header(raw, lines, separator, is_header)
    try:
        _fill(sheet, layout.rows(lines, separator), is_header, header, table)
    except csv.Error as error:
        raise ValueError(f'{path}, {error}. Close it, and write "" for a quote inside quoted text.') from None
    return sheet


def _restore_header(raw: list[str], lines: list[str], separator: str, is_header: layout.HeaderTest) -> None:
    """Put back a header that is written as a comment right above the data, as `numpy.savetxt` does."""
    first = next((k for k, line in enumerate(lines) if line.strip()), 0)
    if first:
        comment = raw[first - 1].lstrip("#% ")
        names, cells = (line.split(None if separator == " " else separator) for line in (comment, lines[first]))
        if len(names) == len(cells) and is_header(names, [cells]) and not is_header(cells, []):
            lines[first - 1] = comment


def _fill(
    sheet: Sheet, rows: Iterator[tuple[int, Row]], is_header: layout.HeaderTest | None, header: bool | None, table: bool
) -> None:
    """Find the header in the first rows, and pack the data below it."""
    head: list[tuple[int, Row]] = []
    room = layout.HEAD
    while room and (row := next(rows, None)):
        head.append(row)
        room -= not row[1][0].startswith(("# ", "% ", "##"))
    if not head:
        return
    cells = [row for _, row in head]
    start, named = layout.find_start(cells, None if header is False else is_header, table)
    remarks: dict[str, list[int]] = defaultdict(list)
    remarks["title skipped"] = [number for number, _ in head[:start]]
    if named if header is None else header:
        sheet.header_line, sheet.names = head[start]
        start += 1
        if start < len(head) and layout.is_units(cells[start], cells[start + 1 :]):
            sheet.units, remarks["units"] = cells[start], [head[start][0]]
            start += 1
    sheet.notes.append(f"header in line {sheet.header_line}" if sheet.names else "no header")
    width = len(sheet.names) or max(map(len, cells[start:]), default=0)
    data = _data(chain(head[start:], rows), sheet.names, width, table, remarks)
    first = list(islice(data, layout.HEAD))
    if table and sheet.names and _has_row_names([row for _, row in first], width):
        sheet.names, width = ["", *sheet.names], width + 1
    _pack(sheet, chain(first, data), width, remarks)
    for remark, numbers in remarks.items():
        if numbers:
            more = f" and {len(numbers) - 3} more" if len(numbers) > 3 else ""
            sheet.notes.append(f"{remark} in line {', '.join(map(str, numbers[:3]))}{more}")


def _has_row_names(body: Sequence[Row], width: int) -> bool:
    """Whether each row starts with a name of its own for which the header has no cell, as R writes tables."""
    longer = all(len(row) == width + 1 for row in body) and 2 * sum(filled(row) > width for row in body) > len(body)
    return longer and len({row[0] for row in body}) == len(body)


def _data(
    rows: Iterator[tuple[int, Row]], names: Row, width: int, table: bool, remarks: dict[str, list[int]]
) -> Iterator[tuple[int, Row]]:
    """The rows without comments, rules, repeated headers, and the totals and footnotes at the end."""
    repeated = names if any(map(notation.is_word, names)) else None
    last: list[tuple[int, Row]] = []  # held back, as they may be the footer
    seen: set[str] = set()

    def fits(row: Row) -> bool:
        return len(row) >= (filled(names) or width) and filled(row) <= width

    for number, row in rows:
        if row == repeated:
            remarks["repeated header skipped"].append(number)
        elif table and row[0].startswith(layout.COMMENTS) and (row[0].startswith("# ") or not fits(row)):
            remarks["comment skipped"].append(number)
        elif "---" not in row[len(row) // 2] or "".join(row).strip("-:+ "):
            last.append((number, row))
            if len(last) > 8:
                if len(seen) < 100_000:
                    seen.update(last[0][1])
                yield last.pop(0)
    while len(last) > 1:
        number, row = last[-1]
        word = next(filter(notation.is_word, row), None)
        is_value = word is None or word in seen or any(word in other for _, other in last[:-1])
        if is_value or not (layout.is_total(row) or (table and filled(row) == 1 and (width > 2 or len(row) < width))):
            break
        remarks[f"footer {word!r:.30} skipped"].append(number)
        last.pop()
    yield from last


def _pack(sheet: Sheet, rows: Iterator[tuple[int, Row]], width: int, remarks: dict[str, list[int]]) -> None:
    """Store the rows by column, without the columns that have neither a name nor a value."""
    parts: list[list[str]] = [[] for _ in range(width)]
    while block := list(islice(rows, layout.HEAD)):
        for number, row in block:
            if len(row) > width and filled(row) > width:
                raise ValueError(
                    f"{sheet.path}, line {number} has {filled(row)} cells, and the file has {width} columns. Put text that "
                    f"contains {sheet.separator!r} in quotes, or set {sheet.prefix}separator or {sheet.prefix}header."
                )
            if len(row) < width:
                if len(row) < filled(sheet.names):
                    remarks["cells missing at the end"].append(number)
                row.extend([""] * (width - len(row)))
            sheet.lines.append(number)
        for part, cells in zip(parts, zip(*(row for _, row in block))):
            part.append("\0".join(cells))
    packed = ["\0".join(part) for part in parts]
    used = [k for k in range(width) if (sheet.names and sheet.names[k].strip()) or packed[k].strip("\0 \t")]
    used = list(range(used[0], used[-1] + 1)) if used and not sheet.names else used  # positions matter without names
    sheet.packed = [packed[k] for k in used]
    sheet.names = [sheet.names[k] for k in used if sheet.names]
    sheet.units = [sheet.units[k] if k < len(sheet.units) else "" for k in used if sheet.units]
