"""Writes the identity of runs into their configs, as a comparison groups and names runs by these.

Runs on copies of one file get one path. Runs whose configs hide a difference get a further key: `files` if a data file was edited
between them, and `release` if a correction of results lies between them. Other runs stay as they are.
"""

import re
from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import replace
from pathlib import PurePath

from experiments.comparison.marks import join_labels
from experiments.record.corrections import RELEASES, Correction, describe_corrections, find_corrections
from experiments.record.files import printable
from experiments.record.identity import get_option, read_origin
from experiments.record.records import SAME_FILES, Run

KEYS = ("code", "files", "release")


def reconcile(runs: list[Run]) -> list[Run]:
    """The runs, with equal settings exactly if they repeat one run with different seeds."""
    return _mark_releases(_mark_files(runs))


def _list_files(run: Run) -> dict[str, tuple[str, str]]:
    """The path and the digest of each data file that a run has used, by the key of its option."""
    paths = {key: get_option(run.effective, key) for key in read_origin(run.header).files}
    return {key: (path, run.header["files"][key]) for key, path in paths.items() if isinstance(path, str)}


def _mark_files(runs: list[Run]) -> list[Run]:
    files = [_list_files(run) for run in runs]
    contents: dict[str, set[str]] = defaultdict(set)  # path → its digests
    first_paths: dict[str, str] = {}  # digest → the path under which it is shown
    for each in files:
        for path, digest in each.values():
            contents[path].add(digest)
            first_paths.setdefault(digest, path)
    if not contents:
        return runs
    keys = dict.fromkeys(key for each in files for key in each)
    edited = {digest for digests in contents.values() if len(digests) > 1 for digest in digests}
    edited_keys = dict.fromkeys(key for each in files for key, (_, digest) in each.items() if digest in edited)
    marked = []
    for run, each in zip(runs, files):
        for key in keys if "files" not in run.header else ():  # without a digest, a path stands for its only content
            path = get_option(run.effective, key)
            if isinstance(path, str) and len(contents.get(path, ())) == 1:
                each[key] = path, min(contents[path])
        moved = {key: first_paths[digest] for key, (path, digest) in each.items() if first_paths[digest] != path}
        if moved:
            run = replace(run, header=run.header | {SAME_FILES: moved})
        if edited:
            digests = dict.fromkeys(each[key][1] for key in edited_keys if key in each)
            names = (f"{PurePath(first_paths[digest]).name}@{digest[:6]}" for digest in digests)
            run = with_key(run, "files", " ".join(names))
        marked.append(run)
    return marked


def _find_divisive(runs: list[Run]) -> list[Correction]:
    """The corrections that some of the runs which they concern have, and others lack."""
    revisions = [read_origin(run.header).revisions for run in runs]
    if len({revision for each in revisions for revision in each}) < 2:
        return []
    states: dict[Correction, set[tuple[bool, bool]]] = defaultdict(set)
    for run, each in zip(runs, revisions):
        for correction in find_corrections(run.config):
            states[correction].add((correction.revision <= min(each), correction.is_in(each)))
    return [correction for correction, found in states.items() if len(found) > 1]


def _mark_releases(runs: list[Run]) -> list[Run]:
    divisive = _find_divisive(runs)
    if not divisive:
        return runs
    marked = []
    for run in runs:
        revisions, text = read_origin(run.header).revisions, ""
        lacking = [each for each in find_corrections(run.config, min(revisions)) if each in divisive]
        if lacking:
            is_mixed = any(each.is_in(revisions) for each in lacking)
            text = f"{'begun ' if is_mixed else ''}before {RELEASES[min(each.revision for each in lacking)]}"
        marked.append(with_key(run, "release", text))
    return marked


def with_key(run: Run, key: str, value: object) -> Run:
    """Return a copy of the run whose config has a further key."""
    return replace(run, header=run.header | {"config": run.header["config"] | {key: value}})


def find_mixed_keys(groups: Collection[Sequence[Run]]) -> list[str]:
    """Those of `KEYS` in which the runs of some group differ. No choice of `by` may average such runs."""
    return [key for key in KEYS if any(_is_mixed(runs, key) for runs in groups)]


def _is_mixed(runs: Sequence[Run], key: str) -> bool:
    versions = {str(run.effective[key]) for run in runs if run.effective.get(key) is not None}
    if key == "files":  # `by` may pool different files, but not the versions of one
        return len(versions) > len({re.sub(r"@\w+", "", version) for version in versions})
    return len(versions) > 1


def describe_versions(runs: list[Run]) -> list[str]:
    """Notes on the edited files and the corrections that keep some of the runs apart."""
    contents: dict[str, set[str]] = defaultdict(set)
    for run in runs:
        for path, digest in _list_files(run).values():
            contents[path].add(digest)
    notes = []
    if edited := [printable(path) for path, digests in contents.items() if len(digests) > 1]:
        notes.append(
            f"the content of {join_labels(edited)} differs between runs, so each version has its own row, labelled with its hash"
        )
    if divisive := _find_divisive(runs):
        notes.append(
            f"{describe_corrections(divisive)}, so earlier runs have their own rows. Repeat them in a new folder"
        )
    return notes
