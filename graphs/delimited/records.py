"""Splits lines into rows of cells, and tells CSV quoting from quote characters that are part of the text."""

import csv
import re
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property
from itertools import chain, islice

from graphs.delimited.layout import HEAD, Row
from graphs.delimited.notation import is_word

Remarks = dict[str, list[int]]  # {remark for the report: line numbers}
QUOTE_AS_TEXT = "quote read as text"
_END = "\x1f"  # a sentinel after the last line, which ends up inside a cell if a quote is never closed
_NULLS = frozenset({"NA", "NaN", "nan", "NULL", "null", "None", "N/A", "."})


def split_rows(lines: Sequence[str], separator: str, remarks: Remarks, table: bool) -> Iterator[tuple[int, Row]]:
    """Yield the line number and the cells of each non-blank row. Raises `csv.Error` for a quote that is never closed.

    A quote that would join lines which are complete rows is read as text. So are all quotes of a file that has equally many tabs
    in each line, if they would join cells and do not follow the rules of CSV. In a table that quotes all text of a column,
    as R and databases do, a bare NA or NULL in that column is an empty cell.

    >>> from collections import defaultdict
    >>> lines = ["y,text", "0,fine", '1,"so it began', "0,bad", '1,it ended"']
    >>> [row[1] for _, row in split_rows(lines, ",", defaultdict(list), True)]
    ['text', 'fine', '"so it began', 'bad', 'it ended"']
    """
    if separator == " ":
        lines = [line.replace("\t", " ").replace("\xa0", " ").strip() for line in lines]
    elif len(separator) > 1:
        lines = [line.replace(separator, "\t") for line in lines]
    csv.field_size_limit(max(csv.field_size_limit(), 2**31 - 1))  # cells may hold whole documents
    text = _Text(lines, separator if len(separator) == 1 else "\t")
    if separator == "\t" and (stray := text.find_unquoted_tsv()):
        remarks[QUOTE_AS_TEXT] += stray
        yield from ((number, line.split("\t")) for number, line in enumerate(lines, 1) if line.strip())
        return
    start = 0
    quoted = text.quoted_columns if table else ()
    while start < len(lines):
        for first, end, row in text.records(start):
            start = end
            unclosed = bool(row) and row[-1].endswith(_END)
            if (unclosed or end > first + 1) and text.are_rows(first, end, unclosed):
                remarks[QUOTE_AS_TEXT].append(first + 1)
                yield first + 1, text.cells(lines[first])
                start = first + 1
                break  # a new parser begins at the next line
            if unclosed:
                raise csv.Error(f"line {first + 1}: a quote is never closed")
            if end > first + 1:
                remarks["multi-line cell"].append(first + 1)
            if quoted and not _NULLS.isdisjoint(row):
                raw = text.raw_cells("\n".join(lines[first:end]))
                for k, (cell, raw_cell) in enumerate(zip(row, raw)):
                    if k in quoted and raw_cell == cell and cell in _NULLS:  # an unquoted NA among quoted text
                        row[k] = ""
            if any(map(str.strip, row)):
                yield first + 1, row


class _Text:
    """The lines of a file, with the row width, column types and quoting style inferred from its first rows."""

    def __init__(self, lines: Sequence[str], delimiter: str) -> None:
        self.lines = lines
        self.delimiter = delimiter

    def records(self, start: int) -> Iterator[tuple[int, int, Row]]:
        """Yield (first, end, cells) for each CSV record from line index `start` on. The record spans `lines[first:end]`."""
        rest = (self.lines[k] + "\n" for k in range(start, len(self.lines)))
        reader = csv.reader(chain(rest, [_END]), delimiter=self.delimiter, skipinitialspace=True)
        first = start
        for row in reader:
            if first < len(self.lines):
                yield first, min(start + reader.line_num, len(self.lines)), row
            first = start + reader.line_num

    def cells(self, line: str) -> Row:
        """Split a single line into cells. If it has an unclosed quote, treat its quotes as text."""
        row = next(csv.reader([line + "\n"], delimiter=self.delimiter, skipinitialspace=True))
        return line.split(self.delimiter) if row and row[-1].endswith("\n") else row

    def raw_cells(self, record: str) -> Row:
        """Split a record into cells, keeping their quotes."""
        mark = re.escape(self.delimiter)
        return [cell.strip() for cell in re.findall(rf'(?:^|{mark}) *("(?:[^"]|"")*+"|[^{mark}]*)', record)]

    def find_unquoted_tsv(self) -> list[int]:
        """Detect a TSV file that uses no quoting, as in GLUE, and return the numbers of its lines with a stray quote.

        Returns an empty list for any other file.
        """
        tabs = {line.count("\t") for line in self.lines if line.strip()}
        if len(tabs) > 1 or not any(tabs):
            return []
        width = tabs.pop() + 1
        stray = []
        for number, line in enumerate(self.lines, 1):
            if '"' in line and line.strip():
                row = next(csv.reader([line + "\n"], delimiter="\t", skipinitialspace=True))
                if len(row) != width or row[-1].endswith("\n"):
                    stray.append(number)
        if not stray:
            return []
        try:
            rows = csv.reader((line + "\n" for line in self.lines if line.strip()), delimiter="\t", strict=True)
            is_valid = all(len(row) == width for row in rows)
        except csv.Error:
            is_valid = False
        return [] if is_valid else stray

    def are_rows(self, first: int, end: int, unclosed: bool) -> bool:
        """Return whether lines joined by a quote are really separate rows, because they have the usual width and values."""
        width, tests = self._pattern
        opening = self.cells(self.lines[first])
        tests = {k: test for k, test in tests.items() if '"' not in "".join(opening[k : k + 1])}
        if width < 2 or len(opening) != width:
            return False
        if self.delimiter != "\t" and (unclosed or not tests):  # commas are common in text, tabs are not
            return False
        rows = (self.cells(line) for line in self.lines[first : min(end, first + HEAD)] if line.strip())
        fits = [len(row) == width and all(test(row[k]) for k, test in tests.items()) for row in rows]
        return fits[0] and sum(fits[1:]) >= 0.8 * len(fits[1:]) and (len(fits) > 1 or unclosed)

    @cached_property
    def _pattern(self) -> tuple[int, dict[int, Callable[[str], bool]]]:
        """The usual width of a row, and a test for the cells of each column that holds numbers or few different words."""
        head = [(end - first, row) for first, end, row in islice(self.records(0), HEAD) if row]
        widths = Counter(len(row) for _, row in head)
        width = max(widths, key=lambda width: (widths[width], width))
        rows = [row for lines, row in head if lines == 1 and len(row) == width][1:]
        tests: dict[int, Callable[[str], bool]] = {}
        for k, column in enumerate(zip(*rows)):
            if not any(map(is_word, column)):
                tests[k] = lambda cell: not is_word(cell)
            elif 2 * len(set(column)) <= len(column):
                tests[k] = set(column).__contains__
        return width, tests

    @cached_property
    def quoted_columns(self) -> frozenset[int]:
        """The columns in which all text is quoted, even where CSV does not require it."""
        if not any('"' in line for line in self.lines[:HEAD]):
            return frozenset()
        records = ["\n".join(self.lines[first:end]) for first, end, row in islice(self.records(0), HEAD) if row]
        rows = [self.raw_cells(record) for record in records]
        width = Counter(map(len, rows)).most_common(1)[0][0]
        needlessly_quoted = re.compile(rf'"[^"\n{re.escape(self.delimiter.strip(" "))}]+"')
        data_rows = [row for row in rows if len(row) == width][1:]
        quoted = set()
        for k, column in enumerate(zip(*data_rows)):
            all_text_is_quoted = all(cell.startswith('"') or cell in _NULLS or not cell for cell in column)
            if all_text_is_quoted and any(map(needlessly_quoted.fullmatch, column)):
                quoted.add(k)
        return frozenset(quoted)
