"""The columns of delimited text, which know their lines, and the report of how the file was read."""

import contextlib
import math
import re
import warnings
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path

import numpy as np

from graphs.delimited import layout, notation
from graphs.delimited.layout import Row, fold
from graphs.delimited.units import Dimension, parse_name, split_cell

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


def is_reporting() -> bool:
    """Whether a block of `reports` is open."""
    return _REPORTS.get(None) is not None


def add_report(text: str) -> None:
    """Add a line on how a file was read to those that `reports` collects."""
    if text not in (collected := _REPORTS.get([])):
        collected.append(text)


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
        attributes: in a list, the text {…} at the end of a line, by row.
        titles: the line number and the cells of each row that was skipped above the header or the data.
        cut: in a list, the kept and the removed part of each line that was cut at # or {, by line number.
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
    attributes: dict[int, str] = field(default_factory=dict)
    titles: list[tuple[int, Row]] = field(default_factory=list)
    cut: dict[int, tuple[str, str]] = field(default_factory=dict)

    @property
    def width(self) -> int:
        """The number of columns."""
        return len(self.packed)

    def column(self, k: int) -> list[str]:
        """The cells of a column, without spaces at their ends."""
        return list(map(str.strip, self.packed[k].split("\0"))) if self.lines else []

    def cell(self, k: int, row: int) -> str:
        """One of the first cells of a column."""
        return self.packed[k].split("\0", row + 1)[row].strip()

    def name(self, k: int) -> str:
        """The name of a column, or its position from 1."""
        return (self.names and self.names[k].strip()) or str(k + 1)

    def where(self, row: int) -> str:
        """The file and the line of a row, for errors."""
        return f"{self.path}, line {self.lines[row]}"

    def warn(self, place: str, text: str) -> None:
        """Warn of a guess at a place such as "line 3"."""
        warnings.warn(f"{self.path}, {place}: {text}", stacklevel=2)

    def rename(self, columns: Sequence[str] | None) -> None:
        """Give the columns these names, if there are any."""
        if columns is None or not self.lines:
            return
        if isinstance(columns, str) or len(columns) != self.width:
            raise ValueError(
                f"{self.prefix}columns={columns}, and {self.path} has {self.width} columns. Give a list with a name for each."
            )
        self.names = [str(name) for name in columns]

    def drop_first_row(self) -> None:
        """Remove the first row, and the columns at the end that only this row fills."""
        self.lines, self.packed = self.lines[1:], [column.partition("\0")[2] for column in self.packed]
        self.attributes = {row - 1: text for row, text in self.attributes.items() if row}
        while self.packed and not self.packed[-1].strip("\0 "):
            self.packed.pop()

    @property
    def named(self) -> bool:
        """Whether the columns have names. The numbers 0, 1, … that pandas writes in their place are none."""
        names = [name.strip() for name in self.names if name.strip()]
        return names != [str(k) for k in range(len(names))]

    def remaining(self, taken: Collection[int] = ()) -> list[int]:
        """The columns that are not taken and do not number the rows."""
        indexed = self.names and self.width > 2
        return [
            k for k in range(self.width) if k not in taken and not (indexed and INDEX.fullmatch(fold(self.names[k])))
        ]

    def locate(self, roles: Mapping[str, str]) -> dict[str, int]:
        """The column of each role, from {role: pattern of folded names}. Roles without a column are left out.

        Only in a file without names do the roles take the columns in their order.
        """
        if not self.named:
            return dict(zip(roles, self.remaining())) if len(self.remaining()) <= len(roles) else {}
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
        return found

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

    def quantity(self, k: int, what: str, units: Dimension | None = None) -> np.ndarray:
        """A column that must have a number in every row, as float64.

        With `units`, the values are converted from the unit that stands beside them, below the column's name or in it.
        """
        if units is not None:
            return self._converted(k, what, units)
        cells, values = self.column(k), self.numbers(k)
        if values is None or np.isnan(values).any():
            row = next((row for row, cell in enumerate(cells) if not notation.is_number(cell)), None)
            if row is None:
                raise ValueError(f"{self.path}: column {self.name(k)} mixes decimal marks or units. Write all alike.")
            raise ValueError(
                f"{self.where(row)}: the {what} {cells[row]!r:.60} is no number. Correct or remove the line."
                + f" If it holds two cells, set {self.prefix}separator." * bool(re.search(r"\S\s+[\d.]+$", cells[row]))
            )
        return values.astype(np.float64)

    def unit(self, k: int, units: Dimension) -> str:
        """The unit beside the first value of a column, below its name or in it; an empty string if there is none."""
        return split_cell(self.cell(k, 0))[1] or self._declared_unit(k, units)

    def report(self) -> str:
        """A line on how the file was read, which also goes to `reports`."""
        text = f"{self.path}: {len(self.lines)} rows; {'; '.join(self.notes)}"
        add_report(text)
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

    def _declared_unit(self, k: int, units: Dimension) -> str:
        below = notation.clean(self.units[k]).strip("()[]-") if self.units else ""
        return below or (parse_name(self.names[k], units).unit if self.names else "")

    def _converted(self, k: int, what: str, units: Dimension) -> np.ndarray:
        """A column in the base unit. Its cells may have different units."""
        declared = self._declared_unit(k, units)
        sheet, written = self, [declared]
        if re.search(r"\d[^\d\0]*[^\d\0\s.,)-]\s*(\0|$)", self.packed[k]):
            numbers, beside = zip(*map(split_cell, self.column(k)))
            sheet = replace(self, packed=[*self.packed[:k], "\0".join(numbers), *self.packed[k + 1 :]])
            written = [unit or declared for unit in beside]
        values, factors = sheet.quantity(k, what), {unit: units.get(unit) if unit else 1.0 for unit in written}
        if unknown := next((unit for unit, factor in factors.items() if factor is None), None):
            line = self.header_line if unknown == declared and self.header_line else self.lines[written.index(unknown)]
            raise ValueError(
                f"{self.path}, line {line}: column {self.name(k)} has the unknown unit {unknown:.40}. The {what} may be in "
                f"{units.examples}. Write one of these."
            )
        bare = (row for row, unit in enumerate(written) if not unit and 0 < values[row] < math.inf)
        if len(factors) > 1 and (row := next(bare, None)) is not None:
            raise ValueError(f"{self.where(row)}: the {what} has no unit, unlike that of other lines. Add it.")
        if any(factors):
            self.notes.append(f"column {self.name(k)} is in {' and '.join(filter(None, factors))}")
        return values * np.array([factors[unit] for unit in written])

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
