"""Finds the runs of a comparison, selects them by their config, removes duplicates, and groups them under short names.

Of runs that differ only in something that they do not use, such as an all-reduce's graph, the newest counts, without a note.
"""

import difflib
import math
import os
import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from experiments.comparison import labels, remote, versions
from experiments.comparison.marks import join_labels
from experiments.record import cache, records
from experiments.record.effective import GRAPH, OWN_MIXING, class_of, is_derived
from experiments.record.files import printable, resolve_latest
from experiments.record.records import Run
from experiments.record.settings import dump, extract_setting, find_seeds

OPTIONS = (
    "x",
    "y",
    "by",
    "columns",
    "names",
    "percent",
    "target",
    "at",
    "baseline",
    "interval",
    "best",
    "last",
    "plot",
    "out",
    "width",
    "format",
    "html",
    "workspace",
    "xscale",
    "yscale",
)


def find(runs: str | Path | Sequence[str | Path]) -> tuple[list[Run], list[str]]:
    """All runs under some folders or W&B projects (`wandb:entity/project`), each once, in the order of their paths.

    Also returns a note for each unusable run.
    """
    folders = [runs] if isinstance(runs, (str, os.PathLike)) else list(runs)
    found, notes = dict[Path, Run](), list[str]()
    for source in folders:
        if str(source).startswith(remote.PREFIX):
            for run in remote.read(str(source)):
                if isinstance(run, str) or not run.columns:
                    notes.append(run if isinstance(run, str) else f"{run.folder}: left out: no evaluation on record")
                else:
                    found[run.folder] = run
            continue
        folder = resolve_latest(source)
        if folder.name.startswith("offline-run-") and folder.parent.name == "wandb":
            folder = folder.parent.parent  # the record is beside W&B's folder
        if not folder.exists():
            raise ValueError(f"{folder} does not exist. Give folders that hold runs, such as runs/latest.")
        inside = {path.resolve(): path for path in records.find(folder)}
        for resolved, path in sorted(inside.items(), key=lambda item: _natural(item[0])):
            try:
                run = cache.read(path)
            except (ValueError, OSError) as error:
                notes.append(f"{path}: left out: {error}")
                continue
            if run.columns and run.config:
                found[resolved] = run
            else:
                notes.append(f"{path}: {run.status['status']}, left out: {run.reason or 'no evaluation on record'}")
    notes = [printable(note) for note in notes]
    if not found:
        names = ", ".join(map(str, folders))
        raise ValueError(
            f"There are no runs in {names}. A run's folder has a {records.METRICS} with evaluations."
            + "".join(f" {note}." for note in notes[:5])
        )
    return versions.reconcile(list(found.values())), notes


def _natural(path: Path) -> list[tuple[bool, int, str]]:
    """A sort key that orders the numbers in a path by their value."""
    return [
        (part.isdecimal(), int(part[:18]) if part.isdecimal() else 0, part) for part in re.split(r"(\d+)", str(path))
    ]


def selected(runs: list[Run], where: Mapping[str, Any], chosen: labels.Choices) -> tuple[list[Run], list[str]]:
    """The runs whose config has, for each key in `where`, one of the wanted values; and a note on values that no run has."""
    notes = []
    for key, wanted in where.items():
        check_config_key(key, runs, options=True)
        texts = [str(wanted)] if str(wanted).startswith("[") else str(wanted).split(",")  # a list is one value
        values = [extract_setting(labels.get(r.config, key)) for r in runs]
        names = [(labels.name_of(key, v, chosen), labels.text_of(v)) for v in values]
        same = [{*map(_number, name), _number(str(v))} for name, v in zip(names, values)]
        for each, run in zip(same, runs) if key == "topology" else ():  # also by the name in its label
            each.add(_number(labels.name_of(key, extract_setting(run.effective.get(key)), chosen)))
        missing = [v.strip() for v in texts if not any(_number(v) in each for each in same)]
        runs = [r for r, each in zip(runs, same) if not each.isdisjoint(map(_number, texts))]
        if not runs:
            raise ValueError(
                f"No run has {key}={wanted}. The runs have {key}={', '.join(dict.fromkeys(name for name, _ in names))}."
            )
        notes += [f"no run has {key}={','.join(missing)}"] if missing else []
    return runs, notes


def _number(text: str) -> float | str:
    """A number, so that 1e-2 selects 0.01; other text without capitals and spaces."""
    try:
        return float(text)
    except ValueError:
        name = text.replace(" ", "").casefold()
        return "none" if name == "null" else name


def with_used_graphs(runs: list[Run]) -> tuple[list[Run], list[str]]:
    """The runs, with their graph again where the header predicted that it is unused, and equal seeds show that it is not."""
    first_of: dict[tuple[str, str], Run] = {}
    refuted = set()
    for run in runs:
        if run.header.get(OWN_MIXING) and run.complete:
            first = first_of.setdefault((run.setting, dump(find_seeds(run.effective))), run)
            other_graph = any(run.config.get(key) != first.config.get(key) for key in GRAPH)
            if other_graph and _end_differently(run, first):
                refuted.add(class_of(run.config.get("algorithm")))
    names, whose = join_labels(sorted(map(printable, refuted))), "its" if len(refuted) == 1 else "their"
    notes = [f"{names} seemed to use no graph, but {whose} results depend on it"] if refuted else []
    return [
        replace(run, header=run.header | {OWN_MIXING: False})
        if refuted and class_of(run.config.get("algorithm")) in refuted
        else run
        for run in runs
    ], notes


def _end_differently(run: Run, other: Run) -> bool:
    ends = [
        (run.columns.last(key), other.columns.last(key)) for key in ("bits", "consensus/distance", "consensus/norm")
    ]
    return any(not math.isclose(a, b, rel_tol=1e-6) for a, b in ends if a is not None and b is not None)


def without_duplicates(runs: list[Run]) -> tuple[list[Run], list[str]]:
    """Only the newest of runs with the same config and seed, as the others are no repetitions; and a note on those left out.

    Runs that differ only in a part that they do not use get no note: every sweep over graphs repeats an all-reduce.
    """
    copies: dict[tuple[str, str], list[Run]] = defaultdict(list)
    for run in sorted(runs, key=lambda r: (r.complete, str(r.header.get("started", "")))):
        copies[run.setting, dump(find_seeds(run.effective))].append(run)
    repeated, count = [], 0
    for same in (same for same in copies.values() if len(same) > 1):
        configs = {dump([run.config.get(key) for key in (*GRAPH, "compressor")]) for run in same}
        if len(configs) < len(same):
            repeated.append(str(same[-1].folder))
            count += len(same) - len(configs)
    older = f"{count} older {'runs' if count > 1 else 'run'}"
    notes = [f"{join_labels(repeated)}: {older} with the same config and seed left out"] if repeated else []
    newest = {id(same[-1]) for same in copies.values()}
    return [r for r in runs if id(r) in newest], notes


def distinguishing(runs: list[Run]) -> list[str]:
    """The algorithm, and the further config keys that are needed so that runs in a group differ only in their seed."""
    settings = {run.setting: run for run in runs}.values()
    configs = [extract_setting(run.effective) for run in settings]
    present = dict.fromkeys(key for config in configs for key in config)
    # Keys of which others hold copies come first, so that these are the ones that are kept: the topology before the schedule.
    plain = [key for key in present if not any(isinstance(config.get(key), Mapping) for config in configs)]
    order = ["algorithm", *plain, "topology", "weights", "partition", *present]
    # A graph that differs only through the schedule or the algorithm is named by these.
    fixed = {key for key in GRAPH if len({dump(extract_setting(run.config.get(key))) for run in settings}) == 1}
    keys = [key for key in dict.fromkeys(order) if key in present and key not in fixed]
    values = {key: [dump(config.get(key)) for config in configs] for key in keys}
    chosen, count = keys[:1], len(set(values[keys[0]])) if keys else 0
    for key in keys[1:]:
        if (more := len(set(zip(*(values[k] for k in (*chosen, key)))))) > count:
            chosen, count = [*chosen, key], more
    return chosen or ["algorithm"]


def groups(runs: list[Run], by: Sequence[str], chosen: labels.Choices) -> dict[tuple[str, ...], list[Run]]:
    """Groups of runs with equal values of the `by` keys, each under a unique name: a tuple with a word for each key.

    Values are those that ran (`Run.effective`). The word of a part that a run does not use is empty.
    """
    settings = list({run.setting: run for run in runs}.values())
    texts, parts = [], []
    for key in by:
        values = [extract_setting(labels.get(r.effective, key)) for r in runs]
        texts.append([dump(v) for v in values])
        distinct = dict(zip(texts[-1], values))
        # other keys in `by`, inside this one or copied into it, such as n in a topology, are no differences of this one
        copies = [
            k.removeprefix(f"{key}.")
            for k in by
            if k.startswith(f"{key}.")
            or all(labels.get(r.effective, f"{key}.{k}") in (None, labels.get(r.effective, k)) for r in settings)
        ]
        names = dict(zip(distinct, labels.describe(list(distinct.values()), key, chosen, copies)))
        clear = all(isinstance(v, (Mapping, str)) or v is None and key in GRAPH for v in distinct.values())
        parts.append([names[text] if clear else f"{key}={names[text]}" for text in texts[-1]])
        if key in GRAPH:
            parts[-1] = [_graph_word(key, word, run, by, chosen) for word, run in zip(parts[-1], runs)]
    members: dict[tuple[str, ...], list[Run]] = {}
    namesakes: dict[str, list[tuple[str, ...]]] = defaultdict(list)  # name → the different values that have it
    for run, name, value in zip(runs, zip(*parts), zip(*texts)):
        same = namesakes[labels.joined(name)]
        if value not in same:
            same.append(value)
        if index := same.index(value):
            name = (*name[:-1], f"{name[-1]} ({index + 1})".lstrip())
        members.setdefault(name, []).append(run)
    return members


def _graph_word(key: str, word: str, run: Run, by: Sequence[str], chosen: labels.Choices) -> str:
    """The word of a topology, weights or a schedule in a label: empty if it is unused, or another word says the same."""
    used = run.effective
    if used.get(key) is None:
        if run.config.get(key) is None:
            return word
        if {"algorithm", "recipe"} & set(by) or key != next(k for k in GRAPH if k in by):
            return ""
        return "no graph" if used["topology"] is None else f"no {key}"
    if key != "topology":
        return word
    if used[key] != run.config[key] and any(used[key] == used[k] for k in GRAPH[1:] if k in by):
        return ""
    if is_derived(used) and "schedule" not in by:
        return f"{labels.name_of('schedule', extract_setting(used['schedule']), chosen)}({word})"
    return word


def name_seeds(groups: Mapping[str, Sequence[Run]]) -> dict[str, list[str]]:
    """For each run of each group a name of its seed, by which runs are paired.

    It is the config's `seed`, followed by any other seed that was swept by itself, such as `partition.seed`.
    """
    swept = set()
    for runs in groups.values():
        first_with_seed: dict[tuple[str, str], Run] = {}
        for run in runs:
            first = first_with_seed.setdefault((run.setting, str(run.config.get("seed"))), run)
            if first is not run:
                first_seeds = find_seeds(first.effective)
                swept |= {key for key, value in find_seeds(run.effective).items() if value != first_seeds.get(key)}
    keys = ["seed", *sorted(swept)]
    return {
        label: [",".join(str(labels.get(run.config, key)) for key in keys) for run in runs]
        for label, runs in groups.items()
    }


def complete(members: list[Run]) -> list[Run]:
    """The complete runs, or all if none is complete. A mean with incomplete runs would hide that they are fewer at its end."""
    return [r for r in members if r.complete] or members


def available(runs: Sequence[Run]) -> list[str]:
    """All axes and metrics of some runs."""
    return list(dict.fromkeys(k for r in runs for k in r.columns))


def metric(key: str, finished: list[Run], runs: list[Run]) -> str:
    """The key itself, or `eval/average/<name>` for `eval/<name>`; ValueError with similar keys if no finished run has it."""
    keys = available(finished)
    if key not in keys and key.startswith("eval/") and f"eval/average/{key[5:]}" in keys:
        return f"eval/average/{key[5:]}"
    if key not in keys:
        others = sorted({run.status["status"] for run in runs if key in run.columns})
        hint = f" Only runs that are {', '.join(others)} have it." if others else _suggestion(key, keys)
        raise ValueError(f"No {'finished ' if others else ''}run has {key!r}.{hint} The runs have: {', '.join(keys)}.")
    return key


def check_config_key(key: str, runs: list[Run], options: bool = False) -> None:
    """Refuse a key that no run's config has; the error names similar ones."""
    if any(labels.has(r.config, key) for r in runs):
        return
    keys = list(dict.fromkeys(k for r in runs for k in labels.paths(r.config)))
    fact = f"{key!r} is neither an option nor a config key" if options else f"no run's config has the key {key!r}"
    top = ", ".join(k for k in keys if "." not in k)
    raise ValueError(f"{fact}.{_suggestion(key, [*keys, *OPTIONS] if options else keys)} Keys: {top}.")


def _suggestion(key: str, keys: Sequence[str]) -> str:
    similar = difflib.get_close_matches(key, keys, n=3, cutoff=0.5)
    similar += [k for k in keys if k not in similar and k.endswith(key.rsplit("/", 1)[-1])][: 4 - len(similar)]
    return f" Did you mean {', '.join(similar)}?" if similar else ""
