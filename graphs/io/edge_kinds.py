"""Edge lists with a column for the link type between or before the endpoints, as in Cytoscape's `0 pp 1`.

Three such cells may also be a worker, a named worker and a length, as in `0 hub 12`. Whole columns are inspected to decide.
"""

import re

from graphs.delimited import Sheet, fold, notation
from graphs.io.edge_ends import ENDS, names_other_thing

_KIND = re.compile(r"pp|pd|pr|rc|cr|gl|pm|mp|(interact|connect|link)(s|ed)?(to|with)?")
_KIND_COLUMN = re.compile(r".*(kind|type|relation|interaction|predicate).*|rel|link|edge")
_WORKER = re.compile(r"(hub|server|ps|master|root|cent(er|re)|switch|router|gateway|coordinator|node|host|worker)\d*")


def locate_ends_beside_kind(sheet: Sheet) -> dict[str, int]:
    """Find the source and target among three columns if the remaining one holds link types. Otherwise return {}."""
    used = sheet.remaining()
    if len(used) != 3 or (sheet.named and (sheet.locate(ENDS) or names_other_thing(sheet.name(used[2])))):
        return {}
    for k in (used[1], used[0]):
        if not notation.is_word(sheet.cell(k, 0)):
            continue
        ends = [column for column in used if column != k]
        kinds, sources, targets = (sheet.column(column) for column in (k, *ends))
        distinct_kinds = set(kinds)
        workers = {*sources, *targets}
        if not all(map(notation.is_word, distinct_kinds)) or not distinct_kinds.isdisjoint(workers):
            continue
        are_numbered = all(worker.isdecimal() for worker in workers)
        are_alike = are_numbered or all(worker[:1].isalpha() and notation.is_word(worker) for worker in workers)
        if all(_KIND.fullmatch(fold(kind)) for kind in distinct_kinds) and (
            are_alike or not set(sources).isdisjoint(targets)
        ):
            return dict(zip(ENDS, ends))
        if not are_alike:
            continue
        if all(_WORKER.fullmatch(fold(kind)) for kind in distinct_kinds) or not _names_allow_kind(sheet, k, ends):
            continue
        role_of = dict(zip(ends, ENDS))
        roles = ",".join(role_of.get(column, "other") for column in range(sheet.width))
        place = f"line {sheet.lines[0]}"
        kind = f"{kinds[0]!r:.40}"
        if _are_edges(sources, targets) or (are_numbered and _has_two_lengths(kinds, sources, targets)):
            sheet.warn(
                place,
                f"{kind} is read as a link type, and the other two cells as workers. Set columns=[{roles}] to confirm this, "
                "or name the columns differently if it is a worker.",
            )
            return dict(zip(ENDS, ends))
        if are_numbered and len(distinct_kinds) < len(kinds):
            sheet.warn(place, f"{kind} is read as a worker. If it is a link type, set columns=[{roles}].")
    return {}


def _names_allow_kind(sheet: Sheet, k: int, ends: list[int]) -> bool:
    """Return whether the header, if there is one, is consistent with column k holding link types.

    It is if k has a name such as type, or if the other two have matching names: gene1 and gene2, but not user and rating.
    """
    if not sheet.named or _KIND_COLUMN.fullmatch(fold(sheet.name(k))):
        return True
    source, target = (fold(sheet.name(end)) for end in ends)
    return source[:-1] == target[:-1]


def _are_edges(sources: list[str], targets: list[str]) -> bool:
    """Return whether two columns look like edges: a third of the workers in common, no loops, and at least n − 1 pairs."""
    pairs = set(zip(sources, targets))
    workers = {*sources, *targets}
    if 3 * len(set(sources) & set(targets)) < len(workers) or any(source == target for source, target in pairs):
        return False
    return len(pairs) >= len(workers) - 1


def _has_two_lengths(kinds: list[str], sources: list[str], targets: list[str]) -> bool:
    """Return whether reading `kinds` as workers and `targets` as lengths would give some edge two different lengths."""
    return len(set(zip(kinds, sources, targets))) > len(set(zip(kinds, sources)))
