"""Reads delimited text into a `Sheet`, detecting the header and skipping rows that are not data."""

import csv
import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import chain, islice
from pathlib import Path

from graphs.delimited import _grid, layout, notation, ragged
from graphs.delimited.decoding import decode
from graphs.delimited.layout import Row, filled
from graphs.delimited.records import QUOTE_AS_TEXT, Remarks, split_rows
from graphs.delimited.sheet import Sheet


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
    columns: Sequence[str] | None = None,
) -> Sheet:
    """Read delimited text with Python's `csv` parser. Options that are None are detected from the file.

    The encoding is UTF-8, unless a byte-order mark picks another. Other bytes raise ValueError. The decimal mark is found
    for each column. Blank lines, comments (#, %), titles above the header, a row of units, repeated headers and a final row
    named Total are skipped.

    Numbers may have thousands separators and a common unit (12 kg, 7 %, $5), and a negative one may be written (12) or 12-.
    Empty cells, question marks, the NULL of database dumps and the error codes of spreadsheets are missing values. Among
    numbers, so are NA, null and a dash.

    A row with too many cells raises ValueError. A row with too few cells is assumed to lack its last ones, or is skipped with
    a warning if that is doubtful.

    A stray quotation mark does not join rows. If every line has the same number of tabs and the quotes break the rules of CSV,
    as in GLUE's files, all quotes are read as text.

    Args:
        path: a text file, which may be compressed (.gz, .bz2, .xz).
        is_header: recognises the header by its names. Lines above the header are skipped.
        table: whether the file is a table, which has a header and free text. Else it is a list, in which # starts a comment.
        prefix: prepended to option names in errors, such as "task.".
        separator: comma, semicolon, tab, space, bar, or the characters themselves.
        decimal: point or comma.
        header: whether the first row below the titles names the columns.
        encoding: a name that Python knows, such as cp1251.
        columns: a name for each column. They replace those of the header, if the file has one.

    >>> import tempfile
    >>> with tempfile.TemporaryDirectory() as folder:
    ...     _ = Path(folder, "a.csv").write_text("Our links\\n\\nfrom;to;km\\n0;1;12,5\\n")
    ...     sheet = read(Path(folder, "a.csv"))
    >>> sheet.names, sheet.lines, sheet.numbers(2).tolist()
    (['from', 'to', 'km'], [4], [12.5])
    """
    marks = {None: None, "point": ".", "comma": ",", ".": ".", ",": ","}
    if decimal not in marks:
        raise ValueError(f"{prefix}decimal must be point or comma, got {decimal!r}")
    text, encoding = decode(path, encoding, prefix)
    raw = text.split("\n")
    del text
    if hint := re.match(r'"?sep=(.)', raw[0], re.IGNORECASE):  # Excel's way to declare the separator
        raw[0] = ""
        separator = separator or hint[1]
    lines = raw if table else [layout.uncommented(line) for line in raw]
    separator = separator or layout.find_separator(lines)
    aliases = {"comma": ",", "semicolon": ";", "tab": "\t", "\\t": "\t", "space": " ", "bar": "|"}
    separator = aliases.get(separator, separator)
    sheet = Sheet(path, separator, marks[decimal], prefix, encoding=encoding)
    sheet.notes.append(f"{encoding}, separated by {layout.SEPARATORS.get(separator, separator)}")
    if not table:
        for number, (content, raw_line) in enumerate(zip(lines, raw), 1):
            if content != raw_line:
                sheet.cut[number] = (content, raw_line[len(content) :])
        _grid.complete_triangle(lines, separator)
    is_grid = not table and _grid.is_grid(lines, separator)
    if not table and sheet.decimal != ",":
        lines = [line if is_grid and 2 * separator in line else layout.respaced(line, separator) for line in lines]
    if not table and is_header and header is not False:
        _restore_header(raw, lines, separator, is_header)
    remarks: Remarks = defaultdict(list)
    try:
        rows = split_rows(lines, separator, remarks, table)
        _fill_sheet(sheet, rows, is_header, header, table, remarks, _is_numbered_by_r(lines), is_grid)
    except csv.Error as error:
        raise ValueError(f'{path}, {error}. Close it, and write "" for a quote inside quoted text.') from None
    # Rows that were appended in bytes have neither line breaks nor separators in UTF-16, and would pass for a footnote.
    if encoding.startswith("UTF-16") and sheet.width > 1 and min(raw[-1], default="") > "\xff":
        raise ValueError(
            f"{path} is in UTF-16, but line {len(raw)} has no separator or line break, as if rows were appended in another "
            "encoding. Write all rows in one encoding. If that line is a footnote, end it with a line break."
        )
    sheet.stray_quotes = tuple(remarks.get(QUOTE_AS_TEXT, ()))
    _report_remarks(sheet, remarks)
    if not table:
        sheet.attributes = {row: raw[k - 1].partition("{")[2] for row, k in enumerate(sheet.lines) if "{" in raw[k - 1]}
    sheet.rename(columns)
    return sheet


def _report_remarks(sheet: Sheet, remarks: Remarks) -> None:
    """Add the remarks to the sheet's notes, and warn about short rows that were skipped."""
    for remark, numbers in remarks.items():
        more = f" and {len(numbers) - 3} more" if len(numbers) > 3 else ""
        lines = f"line {', '.join(map(str, numbers[:3]))}{more}"
        if numbers:
            sheet.notes.append(f"{remark} in {lines}")
        if remark == ragged.UNPLACED:
            sheet.warn(
                lines,
                f"a row with fewer than {sheet.width} cells is left out, because it is unclear which cell is missing. Write ? "
                f"for a missing value, or set {sheet.prefix}separator.",
            )


def _restore_header(raw: list[str], lines: list[str], separator: str, is_header: layout.HeaderTest) -> None:
    """Restore a header that is written as a comment right above the data, as `numpy.savetxt` does."""
    first = next((k for k, line in enumerate(lines) if line.strip()), 0)
    if first:
        comment = raw[first - 1].lstrip("#% ")
        names, cells = (line.split(None if separator == " " else separator) for line in (comment, lines[first]))
        if len(names) == len(cells) and is_header(names, [cells]) and not is_header(cells, []):
            lines[first - 1] = comment


def _fill_sheet(
    sheet: Sheet,
    rows: Iterator[tuple[int, Row]],
    is_header: layout.HeaderTest | None,
    header: bool | None,
    table: bool,
    remarks: Remarks,
    numbered_by_r: bool,
    is_grid: bool,
) -> None:
    """Find the header in the first rows, and store the data below it in `sheet`."""
    head: list[tuple[int, Row]] = []
    room = layout.HEAD
    while room and (row := next(rows, None)):
        head.append(row)
        if not row[1][0].startswith(("# ", "% ", "##")):  # comments do not count towards the limit
            room -= 1
    if not head:
        return
    cells = [row for _, row in head]
    start, has_header = layout.find_start(cells, None if header is False else is_header, table)
    if sheet.separator == "\t" and not is_grid and ragged.is_aligned_by_tabs(cells[start:]):
        sheet.notes.append("repeated tabs read as one")
        head = [(number, ragged.without_gaps(row)) for number, row in head]
        cells = [ragged.without_gaps(row) for row in cells]
        rows = ((number, ragged.without_gaps(row)) for number, row in rows)
    sheet.titles = head[:start]
    remarks["title skipped"] = [number for number, _ in sheet.titles]
    if header is not None:
        has_header = header
    if has_header:
        sheet.header_line, sheet.names = head[start]
        start += 1
        if start < len(head) and layout.is_units(cells[start], cells[start + 1 :]):
            sheet.units = cells[start]
            remarks["units"] = [head[start][0]]
            start += 1
    sheet.notes.append(f"header in line {sheet.header_line}" if sheet.names else "no header")
    if sheet.names:
        width = len(sheet.names)
    elif table:
        width = ragged.common_width(cells[start:])
    else:
        width = max(map(len, cells[start:]), default=0)  # in a list, the last cell of a line is optional
    data = _data_rows(chain(head[start:], rows), sheet.names, width, table, remarks)
    first = list(islice(data, layout.HEAD))
    # In a list, an extra cell may be an edge length. So row names are assumed only for a square matrix or R's row numbers.
    is_matrix = width > 2 and len(first) == min(width, layout.HEAD) and not (is_header and is_header(sheet.names, []))
    if (table or is_matrix or numbered_by_r) and sheet.names and _has_row_names([row for _, row in first], width):
        sheet.names = ["", *sheet.names]
        width += 1
    body = [row for _, row in first]
    _store_columns(sheet, ragged.straighten(chain(first, data), body, width, sheet.separator, table, remarks), width)


def _is_numbered_by_r(lines: Sequence[str]) -> bool:
    """Return whether the lines below the first start with "1", "2", … and white space, as R's write.table writes them."""
    rows = [line for line in lines[1 : layout.HEAD] if line.strip()]
    return len(rows) > 1 and all(line.split()[0] == f'"{number}"' for number, line in enumerate(rows, 1))


def _has_row_names(body: Sequence[Row], width: int) -> bool:
    """Return whether each row starts with a unique name that has no header cell, as in tables written by R."""
    longer = all(len(row) == width + 1 for row in body) and 2 * sum(filled(row) > width for row in body) > len(body)
    return longer and len({row[0] for row in body}) == len(body)


def _data_rows(
    rows: Iterator[tuple[int, Row]], names: Row, width: int, table: bool, remarks: Remarks
) -> Iterator[tuple[int, Row]]:
    """Yield the data rows, skipping comments, horizontal rules, repeated headers, and trailing totals and footnotes."""
    repeated = names if any(map(notation.is_word, names)) else None
    pending: list[tuple[int, Row]] = []  # held back, as they may be the footer
    seen: set[str] = set()

    def fits(row: Row) -> bool:
        return len(row) >= (filled(names) or width) and filled(row) <= width

    for number, row in rows:
        if row == repeated:
            remarks["repeated header skipped"].append(number)
        elif table and row[0].startswith(layout.COMMENTS) and (row[0].startswith("# ") or not fits(row)):
            remarks["comment skipped"].append(number)
        elif "---" not in row[len(row) // 2] or "".join(row).strip("-:+ "):  # not a horizontal rule
            pending.append((number, row))
            if len(pending) > 8:
                if len(seen) < 100_000:
                    seen.update(pending[0][1])
                yield pending.pop(0)
    while len(pending) > 1:
        number, row = pending[-1]
        label = next(filter(notation.is_word, row), None)
        is_value = label is None or label in seen or any(label in other for _, other in pending[:-1])
        is_footnote = table and filled(row) == 1 and (width > 2 or len(row) < width)
        if is_value or not (layout.is_total(row) or is_footnote):
            break
        remarks[f"footer {label!r:.30} skipped"].append(number)
        pending.pop()
    yield from pending


def _store_columns(sheet: Sheet, rows: Iterator[tuple[int, Row]], width: int) -> None:
    """Store the rows by column, without the columns that have neither a name nor a value."""
    parts: list[list[str]] = [[] for _ in range(width)]
    while block := list(islice(rows, layout.HEAD)):
        for number, row in block:
            if len(row) > width and filled(row) > width:
                raise ValueError(
                    f"{sheet.path}, line {number} has {filled(row)} cells, but the file has {width} columns. Put text that "
                    f"contains {sheet.separator!r} in quotes, or set {sheet.prefix}separator or {sheet.prefix}header."
                )
            if len(row) < width:
                row.extend([""] * (width - len(row)))
            sheet.lines.append(number)
        for part, cells in zip(parts, zip(*(row for _, row in block))):
            part.append("\0".join(cells))
    packed = ["\0".join(part) for part in parts]
    used = [k for k in range(width) if (sheet.names and sheet.names[k].strip()) or packed[k].strip("\0 \t")]
    if used and not sheet.names:  # unnamed columns are identified by position, so keep empty ones in the middle
        used = list(range(used[0], used[-1] + 1))
    sheet.packed = [packed[k] for k in used]
    sheet.names = [sheet.names[k] for k in used if sheet.names]
    sheet.units = [sheet.units[k] if k < len(sheet.units) else "" for k in used if sheet.units]
