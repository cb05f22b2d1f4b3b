"""Finds the source and target columns of edge lists and link tables, and maps their labels to worker ids."""

import re
from collections.abc import Collection, Sequence
from itertools import pairwise

from graphs.delimited import Sheet, fold, notation
from graphs.io.convert import whole_number
from graphs.numbers import MOST_WORKERS, worker_count

_NODE = "(node|vertex|worker|host|rank|peer|city|site|router|endpoint|id|name)"
ENDS = {  # patterns for the names of the source and target columns, after `fold`
    "source": rf"{_NODE}?(source|src|from|sender|origin|start){_NODE}*|{_NODE}+[1a]|u|i",
    "target": rf"{_NODE}?(target|tgt|dst|dest|destination|to|receiver|end){_NODE}*|{_NODE}+[2b]|v|j",
}
# These columns may also describe the workers that other columns name.
_AREAS = {"source": "(source|src|from)(region|zone)", "target": "(target|dst|dest|destination|to)(region|zone)"}
_PAIR = re.compile(
    r"(.*)(a|x|1|0|left|head|parent|row|first|von|de) \1(b|y|2|1|right|tail|child|col|column|second|nach|vers)|"
    rf"{_NODE} (neighbou?r|peer)"
)
_POSITION = "(s|id|idx|ind|index|indices|no|nr|num|number|name)?s?"
_AXES = (re.compile(f"row{_POSITION}"), re.compile(f"col(umn)?{_POSITION}"))
_INDEX_OR_WORKER = re.compile(f"id|idx|index|no|nr|row{_POSITION}")
_OTHER = re.compile(
    r"(weight|cost|price|length|distance|loss|jitter|std|stddev|error|hop|count|timestamp|date|year|type|label)s?"
)
_DATE = re.compile(r"\d{4}-\d\d-\d\d\b")


def names_ends(row: list[str], below: Sequence[list[str]]) -> bool:
    """Return whether `row` is a header that names the source and target columns.

    Names such as node1 and node2 count as workers instead if they recur in the rows `below`.
    """
    if len(row) > 2 and row == ["", *map(str, range(len(row) - 1))]:  # the default header of a pandas DataFrame
        return True
    if len(row) > 3 and any(map(notation.is_number, row)):  # decided early, as the rows of a matrix are long
        return False
    folded = [fold(cell) for cell in row]
    if sorted(folded) in (["length", "source"], ["length", "target"]):  # so that the missing end is reported
        return True
    if folded[2:] == ["weight"] and _PAIR.fullmatch(" ".join(folded[:2])):
        return True
    ends = [next((cell for cell in row if re.fullmatch(pattern, fold(cell))), "") for pattern in ENDS.values()]
    if not all(ends) or any(map(notation.is_number, row)):
        return False
    if [fold(end) for end in ends] == [*ENDS]:
        return True
    return not any(end in other for other in below if other != row for end in ends)


def names_other_thing(name: str) -> bool:
    """Return whether a column name, such as loss_rate, is known not to mean a source, target, latency or bandwidth."""
    words = re.split(r"[\W_]+|(?<=[a-z])(?=[A-Z])", name)
    return fold(name) in ("time", "km", "w") or any(_OTHER.fullmatch(word.lower()) for word in words)


def locate_ends(sheet: Sheet, taken: Collection[int], most: int) -> dict[str, int]:
    """Find the source and target columns by their names, skipping the `taken` ones. A role that is not found is omitted.

    Names that are not known are accepted if they are the only ones left, or a pair such as a and b. Otherwise, among `most`
    columns or fewer, the first two are the ends, with a warning. A column such as row or id may number the rows or be an end.
    """
    named_ends = sheet.locate(ENDS)
    left = sheet.remaining([*taken, *named_ends.values()])
    missing = [end for end in ENDS if end not in named_ends]
    pairs = [pair for pair in pairwise(left) if _PAIR.fullmatch(" ".join(fold(sheet.names[k]) for k in pair))]
    if len(pairs) == 1 and not named_ends:
        return dict(zip(ENDS, pairs[0]))
    candidates = [k for k in left if not (names_other_thing(sheet.names[k]) or _DATE.match(sheet.cell(k, 0)))]
    if missing and (ends := locate_axes(sheet) or _locate_ends_with_index(sheet, named_ends, candidates)):
        return ends
    if not named_ends and len(candidates) > 2 and len(areas := sheet.locate(_AREAS)) == 2:
        return areas
    if len(candidates) <= len(missing) or not missing:
        return named_ends | dict(zip(missing, candidates))
    guess = dict(zip(ENDS, sheet.remaining()))
    if len(sheet.remaining()) > most or guess != named_ends | dict(zip(missing, candidates)):
        return named_ends
    _warn_of_guess(sheet, guess)
    return guess


def locate_axes(sheet: Sheet) -> dict[str, int]:
    """Return the row and col columns of a sparse matrix as source and target, in file order, or {} if there are none."""
    rows, columns = ([k for k, name in enumerate(sheet.names) if axis.fullmatch(fold(name))] for axis in _AXES)
    if len(rows) != 1 or len(columns) != 1:
        return {}
    return dict(zip(ENDS, sorted(rows + columns)))


def _locate_ends_with_index(sheet: Sheet, named_ends: dict[str, int], candidates: list[int]) -> dict[str, int]:
    """Find source and target if one is named like a row index, such as id, but holds workers. Otherwise return {}."""
    used = sheet.remaining()
    others = [*named_ends.values(), *candidates]
    indices = [k for k, name in enumerate(sheet.names) if k not in used and _INDEX_OR_WORKER.fullmatch(fold(name))]
    if not indices or not others:
        return {}
    k = indices[-1]
    partner = others[0]
    ends = dict(zip(ENDS, (partner, k) if "source" in named_ends else (k, partner)))
    cells = sheet.column(k)
    workers = set(sheet.column(partner))

    def has_same_workers(column: int) -> bool:
        labels = set(sheet.column(column))
        return 2 * len(labels & workers) > len(labels | workers)

    if any(map(has_same_workers, others[1:])):
        return {}
    is_pair = _PAIR.fullmatch(f"{fold(sheet.names[k])} {fold(sheet.names[partner])}")
    if not ((is_pair or len(set(cells)) < len(cells)) and has_same_workers(k)):
        return {}
    if not is_pair:
        _warn_of_guess(sheet, ends)
    return ends


def _warn_of_guess(sheet: Sheet, ends: dict[str, int]) -> None:
    sheet.warn(
        f"line {sheet.header_line}",
        f"the columns {sheet.name(ends['source'])} and {sheet.name(ends['target'])} are assumed to be source and target, as "
        "no others have these names. To confirm, rename them in the header or with the option columns.",
    )


def read_labels(sheet: Sheet, columns: dict[str, int]) -> tuple[list[str], list[int | None]]:
    """Return the source and target labels of all rows, interleaved, and each label parsed as an integer id or None."""
    source, target = ([notation.clean(cell) for cell in sheet.column(columns[end])] for end in ENDS)
    labels = [label for pair in zip(source, target) for label in pair]
    ids = [parse_id(label) for label in labels]
    numbered = 2 * ids.count(None) < len(ids)
    for k, label in enumerate(labels):
        if ids[k] is None and (label in notation.BLANK or (numbered and notation.is_missing(label))):
            raise ValueError(f"{sheet.where(k // 2)} is missing a source or target. Complete or remove the line.")
    return labels, ids


def parse_id(label: str) -> int | None:
    """Parse a label as a non-negative integer, also in a spreadsheet's notation 1E+02. Return None for other labels."""
    return whole_number(label if label.isdecimal() else re.sub(r"^(\d)e", r"\1.0e", label.lower()))


def worker_numbers(
    sheet: Sheet, ids: list[int], n: int | None, renumber: bool
) -> tuple[list[int], int, list[int] | None]:
    """Map the ids in a file to worker ids. Return these, the number of workers, and the sorted original ids if renumbered.

    `ids` has two entries per row, followed by any other ids that the file declares.
    """
    distinct = sorted(set(ids))
    largest = distinct[-1]
    if largest >= len(distinct) and (renumber or n == len(distinct)):
        if n not in (None, len(distinct)):
            raise ValueError(f"n is {n}, but {sheet.path} names {len(distinct)} workers. Set n={len(distinct)}.")
        sheet.notes.append(f"ids {distinct[0]} to {largest} are workers 0 to {len(distinct) - 1}")
        numbers = {label: number for number, label in enumerate(distinct)}
        return [numbers[label] for label in ids], len(distinct), distinct
    remedy = f"To number the file's ids from 0, set n={len(distinct)} or renumber=True"
    if largest >= (MOST_WORKERS if n is None else worker_count(n)):
        limit = f"the limit of {MOST_WORKERS:,}" if n is None else f"n={n}"
        row = ids.index(largest) // 2
        place = sheet.where(row) if row < len(sheet.lines) else sheet.path
        raise ValueError(f"{place}: worker ids must be below {limit}, got {largest}. {remedy}.")
    if n is None and largest >= len(distinct):
        absent = next(number for number, label in enumerate(distinct) if number != label)
        raise ValueError(
            f"Worker {absent} has no edge in {sheet.path}, which names {len(distinct)} of {largest + 1} workers. Workers count "
            f"from 0. {remedy}; n={largest + 1} keeps the isolated ones."
        )
    return ids, n or largest + 1, None
