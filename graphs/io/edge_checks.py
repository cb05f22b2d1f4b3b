"""Checks that a file is unambiguously an edge list.

Almost any table can be read as edges between its first two columns. Each check raises a `ValueError` if that would ignore some
text, or if the file fits another kind of table equally well. It names the line, and the option that resolves the ambiguity.
"""

import re
from collections.abc import Callable, Sequence

from graphs.delimited import Sheet, fold, notation
from graphs.io.edge_ends import ENDS, locate_axes, parse_id

Check = Callable[[Sheet, dict[str, int], list[str]], None]  # takes the columns by role, and two labels for each row

_NUMBER = r"[+-]?(?:\d++\.?+\d*+|\.\d++)(?:[eE][+-]?\d++)?"
_NOT_AN_ID = re.compile(rf"(?=.*[.-]){_NUMBER}|-?\d+,\d+")
_SEVERAL_NUMBERS = re.compile(rf"[(\[{{]\s*{_NUMBER}(?:[\s,;|]+{_NUMBER})*,?\s*[)\]}}]|{_NUMBER}(?:[\s,;|]+{_NUMBER})+")
_ZERO = re.compile(r"(?i)0+([.,]0*)?(e\+0+)?|false")
_ONE = re.compile(r"(?i)1([.,]0*)?(e\+0+)?|true")
_GENERIC_NAME = re.compile(r"(var|col|column|field|unnamed|[a-z])?\d*")
_MATRIX_ENTRY_NAME = re.compile(
    r"val(ue)?s?|data|entry|freq|mask|exists?|present|[a-z]ij|(is|has|are)?(adj.*|connect(ed|ion)|edge|link(ed)?|neighbou?rs?)"
)
_ATTRIBUTES = re.compile(r"\{\s*(?:[^:=]*[:=].*)?\}[\s,;|]*(?:#.*)?")


def check_cut_text(sheet: Sheet) -> None:
    """Raise if text that the parser stripped from a line is not clearly a comment or a dict of edge attributes."""
    rows = set(sheet.lines)
    for number, (kept, cut) in sheet.cut.items():
        if cut.startswith("{") and (not kept.strip() or (number in rows and not _ATTRIBUTES.fullmatch(cut))):
            raise ValueError(
                f"{sheet.path}, line {number}: {cut!r:.60} is not understood. Braces may only hold the attributes at the end of "
                "an edge, as in 0 1 {'weight': 2}. Correct the line, or put # before it."
            )
        follows_name = (kept if sheet.separator == " " else kept.rstrip())[-1:].isalpha()
        if number in rows and follows_name and re.match(r"#\d+\s*(?:$|[,;|\t{])", cut):
            raise ValueError(
                f"{sheet.path}, line {number}: {cut!r:.60} may be a comment or the end of a name. Put the name in quotes, or a "
                "space after #."
            )


def check_titles(sheet: Sheet, columns: dict[str, int], labels: list[str]) -> None:
    """Raise if lines that were skipped as titles declare workers without edges, or if a header appears among the edges."""
    ids = set(map(parse_id, set(labels)))
    declared = [(number, row[0]) for number, row in sheet.titles if len(row) > 1 and parse_id(row[0]) is not None]
    if len(declared) > 1:
        for number, label in declared:
            if parse_id(label) not in ids:
                raise ValueError(
                    f"{sheet.path}, line {number} seems to declare a worker, but {label} occurs in no edge. Remove the "
                    "lines above the edges, and set n to the number of workers."
                )
    words = [k for k, label in enumerate(labels) if None in ids and parse_id(label) is None]
    # A misplaced header: the only two non-numeric labels are in the same row, and it is not the first.
    if len(words) == 2 and words[0] // 2 == words[1] // 2 > 0 and len(labels) > 4:
        raise ValueError(
            f"{sheet.where(words[0] // 2)} holds words, but all other lines hold numbers. Remove it if it is a header. "
            f"{_suggest_columns(sheet, columns)}."
        )


def check_no_node_table(sheet: Sheet, columns: dict[str, int], labels: list[str]) -> None:
    """Raise if the file seems to start with a table of node ids and names, followed by edges between the ids."""
    count = next((row for row, label in enumerate(labels[1::2]) if parse_id(label) is not None), 0)
    are_names = count > 1 and len(set(labels[: 2 * count])) == 2 * count
    if are_names and all(parse_id(label) is not None for label in labels[::2] + labels[2 * count :]):
        raise ValueError(
            f"{sheet.where(0)} may name a worker or be an edge, as the lines from {sheet.lines[count]} on hold only numbers. "
            f"If the first lines are a table of worker names, remove them. {_suggest_columns(sheet, columns)}."
        )


def check_not_all_pairs(sheet: Sheet, columns: dict[str, int], labels: list[str]) -> None:
    """Raise if the file is a matrix in long format (R's melt, pandas' stack), whose zero entries would become edges.

    A full mesh has the same lines. If the zeros may be those of a loss or a length, it is read with a warning.
    """
    others = sheet.remaining([columns[end] for end in ENDS])
    n = len(set(labels))
    if len(others) != 1 or n < 3 or len(sheet.lines) not in (n * n, n * (n - 1)):
        return
    k = others[0]
    pairs = list(zip(labels[::2], labels[1::2]))
    if len(set(pairs)) < len(pairs) or (sheet.named and columns.get("length") == k):
        return
    cells = dict(zip(pairs, sheet.column(k)))
    zeros = [(a, b) for (a, b), cell in cells.items() if a != b and _ZERO.fullmatch(cell)]
    if not zeros:
        return
    row = pairs.index(zeros[0])
    name = fold(sheet.name(k))
    text = (
        f"all pairs of workers have a line, and column {sheet.name(k)} is 0 in this one. "
        "If 0 means that there is no edge, remove such lines."
    )
    if columns.get("weight") == k:
        sheet.warn(f"line {sheet.lines[row]}", f"{text} They are read as edges of weight 0.")
    elif _MATRIX_ENTRY_NAME.fullmatch(name) or (
        _GENERIC_NAME.fullmatch(name) and not _may_be_lengths(cells, zeros, set(labels))
    ):
        raise ValueError(f"{sheet.where(row)}: {text} {_suggest_columns(sheet, columns)}.")
    else:
        sheet.warn(f"line {sheet.lines[row]}", f"{text} Every line is read as an edge.")


def _may_be_lengths(cells: dict[tuple[str, str], str], zeros: list[tuple[str, str]], workers: set[str]) -> bool:
    """Return whether the values may be distances, with 0 between co-located workers, rather than adjacency entries."""
    n = len(workers)
    if 2 * len(zeros) > n * (n - 1) or all(_ZERO.fullmatch(cell) or _ONE.fullmatch(cell) for cell in cells.values()):
        return False
    if len(cells) < n * n:  # a matrix would have its diagonal
        return 2 * len(zeros) < len(cells) or n < 5
    has_zero_diagonal = all(_ZERO.fullmatch(cells[worker, worker]) for worker in workers)
    are_weights = all((notation.parse(cell) or 0) <= 1 for cell in set(cells.values()))
    rows = {a: tuple(cells[a, b] for b in workers) for a in workers}
    return has_zero_diagonal and not are_weights and all(rows[a] == rows[b] for a, b in zeros)


def check_undirected(sheet: Sheet, columns: dict[str, int], labels: list[str]) -> None:
    """Raise if the file declares directed edges with an `*arcs` line, as Pajek files do."""
    for number, row in sheet.titles:
        if row[0].lower().startswith("*arcs") and number == sheet.titles[-1][0]:
            raise ValueError(f"{sheet.path}, line {number}: {row[0]:.20} declares directed edges. Set directed=True.")


def check_labels(sheet: Sheet, columns: dict[str, int], labels: list[str]) -> None:
    """Raise if a worker label looks like a fragment of a longer text, a list of workers, or a measured value."""
    distinct = list(dict.fromkeys(labels))
    names = [label for label in distinct if parse_id(label) is None]

    def reject(label: str, reason: str, remedy: str) -> None:
        raise ValueError(
            f"{sheet.where(labels.index(label) // 2)}: {label!r:.40} is not a valid worker label, because it {reason}. {remedy}."
        )

    for label in names:
        if any(label.count(left) != label.count(right) for left, right in ("()", "[]", "{}")) or label.endswith(":"):
            reject(
                label,
                "looks like a fragment of a longer text",
                f"Put names in quotes, or set separator. {_suggest_columns(sheet, columns)}",
            )
    lists = [label for label in names if _SEVERAL_NUMBERS.fullmatch(label)]
    are_coordinates = len(lists) == len(distinct) < len(labels) or len(lists) == len(labels) == 2
    if lists and not are_coordinates:
        reject(
            lists[0],
            "holds several numbers",
            f"Write one edge in each line, or set separator. {_suggest_columns(sheet, columns)}",
        )
    sources = set(labels[::2])
    for label in names:
        if label not in sources and _is_list_of(label, sources):
            reject(label, "lists other workers", f"Write one edge in each line. {_suggest_columns(sheet, columns)}")
    if all("=" in label for label in distinct) and sources.isdisjoint(labels[1::2]):
        reject(
            labels[0], "includes the name of its column", f"Move that to a header. {_suggest_columns(sheet, columns)}"
        )
    values = [label for label in names if _NOT_AN_ID.fullmatch(label)]
    are_dotted_names = all(re.fullmatch(r"\d+\.\d{1,2}", label) for label in distinct) and len(distinct) < len(labels)
    if values and not are_dotted_names and not _has_named_ends(sheet, columns):
        reject(
            values[0], "is negative or a fraction", f"For a matrix, set matrix=True. {_suggest_columns(sheet, columns)}"
        )


def check_not_matrix(sheet: Sheet, columns: dict[str, int], labels: list[str]) -> None:
    """Raise if the table looks like a malformed matrix: as an edge list, it has unused columns and loops or duplicates."""
    pairs = list(zip(labels[::2], labels[1::2]))
    if sheet.width < 3 or len(pairs) < 3 or _has_named_ends(sheet, columns):
        return
    unused = [k for k in sheet.remaining(columns.values()) if sheet.names]
    in_series = [k for k in unused if _continues_series(sheet.names, columns, k)]
    if sheet.names and set(sheet.column(0)) <= set(map(str.strip, sheet.names[1:])) and len(unused) > 1:
        raise ValueError(
            f"{sheet.where(0)}: the table is labelled like a matrix, but with {len(pairs)} rows and {sheet.width - 1} "
            "columns it is not square. Remove or add the columns that differ. If the file is an edge list, set "
            "matrix=False."
        )
    # A wide table may be a matrix that has lost a column. Three columns and more rows are an ordinary list with values.
    may_be_square = len(pairs) <= len(sheet.remaining()) + (len(in_series) > 1)
    if in_series and may_be_square and (row := _find_loop_or_repeat(pairs)) is not None:
        reason = f"column {sheet.name(in_series[0])} is not used"
    elif len(set(labels)) <= 2 and len(set(pairs)) < len(pairs):
        row = _find_loop_or_repeat(pairs) or 0
        reason = f"the {len(pairs)} rows name only {len(set(labels))} workers"
    else:
        return
    raise ValueError(
        f"{sheet.where(row)} would be a loop or a repeated edge in an edge list, and {reason}. If the file is a matrix, "
        "which must be square and numeric, set matrix=True. If it is an edge list, set matrix=False."
    )


def check_not_neighbours(sheet: Sheet, columns: dict[str, int], labels: list[str]) -> None:
    """Raise if the table may be an adjacency list, with one row per worker that lists its neighbours."""
    count = len(sheet.lines)
    if count < 4 or len(set(labels)) > count or _has_named_ends(sheet, columns):
        return
    if len({cell for k in sheet.remaining() for cell in sheet.column(k)}) < count - 1:  # more rows than workers
        return
    rows = [[_normalize(cell) for cell in row] for row in zip(*map(sheet.column, range(sheet.width)))]
    used = sheet.remaining()
    # A row may belong to the worker with its position, counted from 0 or 1, or to the worker in its first cell.
    neighbours = [[row[c] for c in used] for row in rows]
    candidates = []
    for first_id in (0, 1):
        candidates.append({str(worker): cells for worker, cells in enumerate(neighbours, first_id)})
    candidates.append({row[0]: row[1:] for row in rows})
    # In a directed graph the neighbours are not mutual, but a third column that names each worker once is hardly a length.
    is_directed = (
        not sheet.named
        and sheet.width == 3
        and all(len(set(row)) == 3 for row in rows)
        and all({row[k] for row in rows} == candidates[-1].keys() for k in (1, 2))
    )
    below_counts = {str(k): row for k, row in enumerate(rows) if k}  # METIS files start with a row of counts
    is_metis = rows[0][0] == str(count - 1) and _are_mutual(below_counts)
    if is_metis or any(len(table) == count and (is_directed or _are_mutual(table)) for table in candidates):
        raise ValueError(
            f"{sheet.where(0)} may be an edge, or the neighbours of the first worker. For lists of neighbours, start each line "
            f"with its worker, and give the file the suffix .adjlist. {_suggest_columns(sheet, columns)}."
        )


def check_no_index(sheet: Sheet, columns: dict[str, int], labels: list[str]) -> None:
    """Raise if the first of three unnamed columns may be a row index, as pandas and R write one."""
    if sheet.names or sheet.width != 3 or len(sheet.lines) < 3:
        return
    if parse_id(sheet.cell(0, 2)) not in (2, 3):  # a cheap exit for most long lists
        return
    first, second, third = ([parse_id(cell) for cell in sheet.column(k)] for k in range(3))
    pairs = list(zip(labels[::2], labels[1::2]))
    count = len(first)
    if first in (list(range(count)), list(range(1, count + 1))) and None not in second + third:
        is_graph = _find_loop_or_repeat(list(zip(sheet.column(1), sheet.column(2)))) is None
        is_poor_list = _find_loop_or_repeat(pairs) is not None or _has_gaps(first + second)
        is_path = second[:-1] == first[1:] and (count < 4 or third[:-1] != second[1:])  # only in columns 1 and 2
        if is_graph and (is_poor_list or not (is_path or _has_gaps(second + third))):
            raise ValueError(
                f"{sheet.where(0)}: column 1 may be a row index or the source worker. Set columns=[index,source,target] or "
                "columns=[source,target,length]."
            )


def check_no_header(sheet: Sheet, columns: dict[str, int], labels: list[str]) -> None:
    """Raise if a first row 0,1,2 does not fit the edges below it, and so may be the default header of pandas."""
    if sheet.names or len(sheet.lines) < 3 or [sheet.cell(k, 0) for k in range(sheet.width)] != ["0", "1", "2"]:
        return
    are_weights = all(re.fullmatch(r"0[.,]\d+|1[.,]0", cell) for cell in sheet.column(2)[1:])
    if are_weights or (0, 1) in zip(map(parse_id, labels[2::2]), map(parse_id, labels[3::2])):
        raise ValueError(
            f"{sheet.where(0)} may be a header of column numbers or an edge. Set header=True or header=False."
        )


def _continues_series(names: Sequence[str], columns: dict[str, int], k: int) -> bool:
    """Return whether column k is named in series with the source and target, such as V3 with V1 and V2, or c with a and b."""
    kinds = {
        re.sub(r"\d+|(?<![^\W_])[^\W\d_]$", "#", names[c].strip()) for c in (columns["source"], columns["target"], k)
    }
    return len(kinds) == 1 and "#" in kinds.pop()


def _has_named_ends(sheet: Sheet, columns: dict[str, int]) -> bool:
    """Return whether the header clearly names the source and target. Letters and numbered names could be workers instead."""
    if locate_axes(sheet) == {end: columns[end] for end in ENDS}:
        return True
    names = [fold(sheet.name(columns[end])) for end in ENDS]
    is_word = all(len(name) > 1 and not re.search(r"\d", name) for name in names)
    return is_word and all(re.fullmatch(pattern, name) for pattern, name in zip(ENDS.values(), names))


def _suggest_columns(sheet: Sheet, columns: dict[str, int]) -> str:
    roles = {k: role for role, k in columns.items()}
    return f"To read it as an edge list, set columns=[{','.join(roles.get(k, 'other') for k in range(sheet.width))}]"


def _is_list_of(label: str, workers: set[str]) -> bool:
    """Return whether `label` is a sequence of names from `workers`, each of up to four words."""
    words = re.findall(r"""[^\s,;|()\[\]{}'"]+""", label)
    ends = {0}  # the numbers of words after which a name ends
    for end in range(1, len(words) + 1):
        if any(start in ends and " ".join(words[start:end]) in workers for start in range(max(end - 4, 0), end)):
            ends.add(end)
    return len(words) > 1 and len(words) in ends


def _has_gaps(ids: list[int | None]) -> bool:
    """Return whether the ids fail to form a contiguous range that starts at 0 or 1."""
    distinct = {worker or 0 for worker in ids}
    return min(distinct) > 1 or len(distinct) <= max(distinct) - min(distinct)


def _normalize(cell: str) -> str:
    number = parse_id(cell)
    return cell if number is None else str(number)


def _find_loop_or_repeat(pairs: Sequence[tuple[str, str]]) -> int | None:
    seen = set()
    for row, (source, target) in enumerate(pairs):
        if source == target or (source, target) in seen:
            return row
        seen.add((source, target))
    return None


def _are_mutual(table: dict[str, list[str]]) -> bool:
    """Return whether `table` is an undirected adjacency list: each row has distinct other workers, which list it in turn."""
    rows = {worker: [cell for cell in row if cell] for worker, row in table.items()}
    if max(map(len, rows.values())) < 2 or any(len(set(row)) < len(row) for row in rows.values()):
        return False
    return all(other != worker and worker in rows.get(other, ()) for worker, row in rows.items() for other in row)
