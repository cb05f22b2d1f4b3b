"""Detects the separator of delimited text, and the rows that are not data: comments, titles, header, units and totals."""

import re
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from itertools import islice

from graphs.delimited.notation import ERRORS, clean, is_number, is_word

Row = list[str]
# (row, other rows) -> whether the row has the column names that the caller expects
HeaderTest = Callable[[Row, Sequence[Row]], bool]

_ERROR_CELL = rf"(?<=[,;\t])(?:{'|'.join(map(re.escape, ERRORS))})(?=[,;\t])"  # a missing value, and no comment
_BEFORE_COMMENT = re.compile(rf'((?:[^"#{{]|"[^"]*"|{_ERROR_CELL})*+)[#{{]')
HEAD = 200  # the number of leading rows from which the layout is detected
SEPARATORS = {"\t": "tabs", "::": "::", ";": "semicolons", "|": "bars", ",": "commas", " ": "spaces"}  # first wins ties
COMMENTS = ("#", "%", "//", "```")
_TOTAL = re.compile(r"((grand)?totals?|sum|summe|gesamt|mean|average|合计|合計)")
_PLAIN = r"[+-]?(?:(?:\d+(?:\.\d*)?|\.\d+)(?:[eE][+-]?\d+)?|inf)"
_NUMBERS = re.compile(rf"{_PLAIN}(?:(?:\s*,\s*|\s+){_PLAIN})+", re.ASCII)


def fold(name: str) -> str:
    """Normalise a column name for comparisons, keeping only its letters and digits, in lower case.

    >>> fold(" User_ID ")
    'userid'
    """
    return re.sub(r"[\W_]", "", clean(name).casefold())


def uncommented(line: str) -> str:
    """Strip the comment from a line, and the attributes {…} that networkx writes."""
    if line.startswith(tuple(ERRORS)):
        return line
    if line.lstrip().startswith(COMMENTS):
        return ""
    match = _BEFORE_COMMENT.match(line) if "#" in line or "{" in line else None
    return match[1] if match else line


def respaced(line: str, separator: str) -> str:
    """Rewrite a line of plain numbers, which may mix commas, tabs and spaces, to use `separator`. Other lines are unchanged."""
    has_decimal_commas = separator == "\t" and "\t" in line and "," in line
    if has_decimal_commas or line.startswith("\t") or not _NUMBERS.fullmatch(line.strip()):
        return line
    return separator.join(line.replace(",", " ").split())


def find_separator(lines: Iterable[str]) -> str:
    """Return the separator that gives the most rows of equal width, or a space if no other one splits most rows.

    >>> find_separator(["mass, kg;label", "0,25;a"]), find_separator(["A ring, small", "0 1", "1 2"])
    (';', ' ')
    """
    content = (line for line in lines if line.strip() and not re.match(r"\s*([#%]+\s|```)", line))
    text = "\n".join(islice(content, HEAD))
    text = re.sub(r'(?<!\w)"[^"]*"', "x", text)  # quoted text may contain any separator
    text = re.sub(r"(?<=[,;])\t+", "", text)  # these tabs only align the columns
    sample = text.split("\n")

    def score(separator: str) -> int:
        counts = [line.strip().count(separator) and line.count(separator) for line in sample]
        split = [count for count in counts if count]
        below_titles = len(split) > 1 and all(counts[-len(split) :])
        if not (2 * len(split) >= len(counts) or below_titles):
            return 0
        return len(split) + max(Counter(split).values())

    best = max((separator for separator in SEPARATORS if separator != " "), key=score)
    if best == "," and _has_commas_in_names(sample):
        return " "
    if not score(best) or (best == "\t" and _mixes_tabs_and_spaces(sample)):
        return " "
    return best


def _has_commas_in_names(lines: Sequence[str]) -> bool:
    """Return whether each line is two names followed by numbers, separated by spaces, with commas only inside the names.

    >>> _has_commas_in_names(["Lyon,+France Graz,+Austria 4"]), _has_commas_in_names(["rack 1,rack 2"])
    (True, False)
    """
    rows = [line.split() for line in lines]
    if len({len(row) for row in rows}) > 1 or len(rows[0]) < 3:
        return False
    if "," not in lines[0] and all(map(is_word, rows[0])):  # a header
        rows = rows[1:]
    parts = (part for row in rows for name in row[:2] for part in name.split(","))
    has_numbers = all(re.fullmatch(_PLAIN, cell) for row in rows for cell in row[2:])
    return has_numbers and all(map(is_word, parts)) and any("," in row[0] and "," in row[1] for row in rows)


def _mixes_tabs_and_spaces(lines: Sequence[str]) -> bool:
    """Return whether spaces separate cells in addition to tabs.

    They do if all lines have equally many fields, and splitting at tabs alone would leave several numbers in one cell.
    """
    if len({len(line.split()) for line in lines}) > 1:
        return False
    cells = (cell.strip() for line in lines for cell in line.split("\t"))
    return any(" " in cell and is_word(cell) and not any(map(is_word, cell.split())) for cell in cells)


def filled(row: Row) -> int:
    """Return the number of cells in a row, not counting trailing empty ones."""
    return next((k for k in range(len(row), 0, -1) if row[k - 1].strip()), 0)


def usual_width(head: Sequence[Row]) -> int:
    """Return the most common row width in the second half of `head`, where no titles are expected."""
    return Counter(map(filled, head[len(head) // 2 :])).most_common(1)[0][0]


def find_start(head: Sequence[Row], is_header: HeaderTest | None, table: bool) -> tuple[int, bool]:
    """Return the index of the first row below any title lines, and whether that row is a header."""
    width = usual_width(head)
    header_rows = [
        k
        for k, row in enumerate(head)
        if is_header and len(row) >= max(2, width - 1) and is_header(row, _other_rows(head, k, table))
    ]
    if header_rows and not any(filled(row) >= width and not any(map(is_word, row)) for row in head[: header_rows[0]]):
        return header_rows[0], True
    if table:
        full = (k for k, row in enumerate(head) if filled(row) >= max(2, width - 1))
        return next(full, 0), True
    numeric = [not any(map(is_word, row[:2])) for row in head]
    first = numeric.index(True) if any(numeric) else 0
    if first and sum(numeric) >= 0.7 * (len(head) - first):  # words above a list of numbers
        words = Counter(cell for row in {tuple(row[:2]) for row in head} for cell in set(row) if is_word(cell))
        if max(words.values()) == 1:  # else they are the names of workers
            while first and filled(head[first - 1]) == width and any(map(is_number, head[first - 1][:2])):
                first -= 1
            has_names = first > 0 and filled(head[first - 1]) == width
            if has_names:
                return first - 1, True
            return first, False
    start = next((k for k, row in enumerate(head) if filled(row) > 1 or not is_word(row[0])), 0)
    above = _above_numbers(head[start], head[start + 1 :])
    has_names = any(is_word(cell) for k, cell in above.items() if k > 1) and not any(map(is_number, head[start]))
    return start, has_names


def _other_rows(head: Sequence[Row], k: int, table: bool) -> list[Row]:
    """Return the rows to compare header candidate `k` with: those below it, and unless `table`, equally wide ones above."""
    above = [] if table else [row for row in head[:k] if len(row) == len(head[k])]
    return [*head[k + 1 :], *above]


def is_units(row: Row, below: Sequence[Row]) -> bool:
    """Return whether the row under the header holds units: it has text above numeric columns, and no text that recurs below."""
    if any(re.search(r"(?<![\w^])\d", cell) for cell in row):
        return False
    if not "".join(row).strip("-[]() "):
        return True
    recurs = any(a == b and is_word(a) for other in below for a, b in zip(row, other))
    return not recurs and any(map(is_word, _above_numbers(row, below).values()))


def is_total(row: Row) -> bool:
    """Return whether a row is a summary, whose only text is a label such as Total."""
    words = [cell for cell in row if is_word(cell)]
    return len(words) == 1 and bool(_TOTAL.fullmatch(fold(words[0])))


def _above_numbers(row: Row, below: Sequence[Row]) -> dict[int, str]:
    """Return {column: cell of `row`} for the columns that are numeric in the next rows."""
    columns = ([other[k] for other in below[:10] if k < len(other)] for k in range(len(row)))
    return {k: row[k] for k, cells in enumerate(columns) if any(map(is_number, cells)) and not any(map(is_word, cells))}
