"""Keeps runs apart that differ in a masked option, and says so where their records cannot tell."""

from collections import defaultdict
from collections.abc import Sequence

from experiments.comparison.note import Note
from experiments.comparison.selection.versions import with_options
from experiments.comparison.stats.significance import join_labels
from experiments.record.files import printable
from experiments.record.provenance.credentials import MASK, _find
from experiments.record.provenance.masked_values import MASKED_VALUES
from experiments.record.records import Run


def number_masked_values(runs: list[Run]) -> list[Run]:
    """Return the runs with ***1, ***2, … in each masked option that has had several values."""
    seen = defaultdict(dict)  # option → its pairs of key and hash, in order
    for run in runs:
        for path, pair in _read_hashes(run).items():
            seen[path][pair] = None
    # Only the hashes under one key can show that values differ.
    numbers = {path: list(pairs) for path, pairs in seen.items() if len(pairs) > len({key for key, _ in pairs})}

    def number(run: Run) -> Run:
        hashes = {path: digest for path, digest in _read_hashes(run).items() if path in numbers}
        return with_options(run, {path: f"{MASK}{numbers[path].index(each) + 1}" for path, each in hashes.items()})

    return list(map(number, runs))


def describe_unknown_values(runs: Sequence[Run]) -> list[str]:
    """Return a note if runs share a row although their masked options cannot be compared, as after runs on two machines."""
    hashes = defaultdict(set)
    for run in runs:
        for path, _ in _find(run.config):
            hashes[run.setting, path].add(_read_hashes(run).get(path, run.folder))
    paths = list(dict.fromkeys(printable(path) for (_, path), known in hashes.items() if len(known) > 1))
    if not paths:
        return []
    fact = f"runs that share a row may differ in {join_labels(paths)}, which is masked as a credential"
    return [Note(fact, "by=seed keeps them apart")]


def _read_hashes(run: Run) -> dict[str, tuple[str, str]]:
    match run.header.get(MASKED_VALUES):
        case {"key": str(key), "hashes": dict(hashes)}:
            return {path: (key, str(digest)) for path, digest in hashes.items()}
    return {}
