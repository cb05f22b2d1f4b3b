"""Finds the separator of delimited text, and the rows that are no data: comments, titles, header, units and totals."""

import re
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from itertools import islice

from graphs.delimited.notation import ERRORS, clean, is_number, is_word

Row = list[str]
HeaderTest = Callable[
    [Row, Sequence[Row]], bool
]  # whether a row, among these others, has the names that a reader expects

HEAD = 200  # rows from which the layout is found
SEPARATORS = {"\t": "tabs", "::": "::", ";": "semicolons", "|": "bars", ",": "commas", " ": "spaces"}  # by preference
COMMENTS = ("#", "%", "//", "```")
_TOTAL = re.compile(r"((grand)?totals?|sum|summe|gesamt|mean|average|合计|合計)")
_PLAIN = r"[+-]?(?:(?:\d+(?:\.\d*)?|\.\d+)(?:[eE][+-]?\d+)?|inf)"
_NUMBERS = re.compile(rf"{_PLAIN}(?:(?:\s*,\s*|\s+){_PLAIN})+", re.ASCII)


def fold(name: str) -> str:
    """A column's name for comparisons: its letters and digits, in lower case.

    >>> fold(" User_ID ")
    'userid'
    """
    return re.sub(r"[\W_]", "", clean(name).casefold())


def uncommented(line: str) -> str:
    """A line of a list without its comment, and without the attributes {…} that networkx writes."""
    if line.startswith(tuple(ERRORS)):
        return line
    if line.lstrip().startswith(COMMENTS):
        return ""
    found = re.match(r'((?:[^"#{]|"[^"]*")*+)[#{]', line)
    return found[1] if found else line


def respaced(line: str, separator: str) -> str:
    """A line of a list with this separator. Lists of plain numbers may mix commas, tabs and spaces."""
    has_decimal_commas = separator == "\t" and "\t" in line and "," in line
    if has_decimal_commas or line.startswith("\t") or not _NUMBERS.fullmatch(line.strip()):
        return line
    return separator.join(line.replace(",", " ").split())


def find_separator(lines: Iterable[str]) -> str:
    """The separator that gives the most rows of equal width; spaces if no other splits most rows.

    >>> find_separator(["mass, kg;label", "0,25;a"]), find_separator(["A ring, small", "0 1", "1 2"])
    (';', ' ')
    """
    content = (line for line in lines if line.strip() and not re.match(r"\s*([#%]+\s|```)", line))
    # without quoted text, and without tabs that only align the columns
    text = re.sub(r"(?<=[,;])\t+", "", re.sub(r'(?<!\w)"[^"]*"', "x", "\n".join(islice(content, HEAD))))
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
    return best if score(best) and not (best == "\t" and _is_spaced(sample)) else " "


def _has_commas_in_names(lines: Sequence[str]) -> bool:
    """Whether each line has two names and then numbers, all separated by spaces, and its commas stand inside the names.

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


def _is_spaced(lines: Sequence[str]) -> bool:
    """Whether spaces separate cells as tabs do: all lines have equally many words, and tabs alone leave numbers together."""
    if len({len(line.split()) for line in lines}) > 1:
        return False
    cells = (cell.strip() for line in lines for cell in line.split("\t"))
    return any(" " in cell and is_word(cell) and not any(map(is_word, cell.split())) for cell in cells)


def filled(row: Row) -> int:
    """The width of a row without the empty cells at its end."""
    return next((k for k in range(len(row), 0, -1) if row[k - 1].strip()), 0)


def usual_width(head: Sequence[Row]) -> int:
    """The most common width of the lower half of these rows, which has no titles."""
    return Counter(map(filled, head[len(head) // 2 :])).most_common(1)[0][0]


def find_start(head: Sequence[Row], is_header: HeaderTest | None, table: bool) -> tuple[int, bool]:
    """The index of the first row below the titles, and whether that row names the columns."""
    width = usual_width(head)
    named = [
        k
        for k, row in enumerate(head)
        if is_header and len(row) >= max(2, width - 1) and is_header(row, _other_rows(head, k, table))
    ]
    if named and not any(filled(row) >= width and not any(map(is_word, row)) for row in head[: named[0]]):
        return named[0], True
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
            return first - has_names, has_names
    start = next((k for k, row in enumerate(head) if filled(row) > 1 or not is_word(row[0])), 0)
    above = _above_numbers(head[start], head[start + 1 :])
    return start, any(is_word(cell) for k, cell in above.items() if k > 1) and not any(map(is_number, head[start]))


def _other_rows(head: Sequence[Row], k: int, table: bool) -> list[Row]:
    """The rows that would be data if row k were no header. In a list, those above it count, too, if they are as wide."""
    above = [] if table else [row for row in head[:k] if len(row) == len(head[k])]
    return [*head[k + 1 :], *above]


def is_units(row: Row, below: Sequence[Row]) -> bool:
    """Whether the row under the header holds units: words above the columns of numbers, and no value of another column."""
    if any(re.search(r"(?<![\w^])\d", cell) for cell in row):
        return False
    if not "".join(row).strip("-[]() "):
        return True
    recurs = any(a == b and is_word(a) for other in below for a, b in zip(row, other))
    return not recurs and any(map(is_word, _above_numbers(row, below).values()))


def is_total(row: Row) -> bool:
    """Whether a row has a word such as Total, and besides it only numbers."""
    words = [cell for cell in row if is_word(cell)]
    return len(words) == 1 and bool(_TOTAL.fullmatch(fold(words[0])))


def _above_numbers(row: Row, below: Sequence[Row]) -> dict[int, str]:
    """The cells of a row in those columns that hold numbers in the next rows."""
    columns = ([other[k] for other in below[:10] if k < len(other)] for k in range(len(row)))
    return {k: row[k] for k, cells in enumerate(columns) if any(map(is_number, cells)) and not any(map(is_word, cells))}
