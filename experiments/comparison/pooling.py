"""Joins the runs that differ only in the keys of `pool=`.

As for `tuned=`, the runs get a placeholder for each such key. This happens after copies are dropped, so that runs with one seed
and different values all count.
"""

import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any

from experiments.comparison.best_of_grid import MaskedRun, find_copies, list_derived_keys, unmask
from experiments.comparison.custom_keys import find_equal_nodes, read_graph_options
from experiments.comparison.hyperparameters import read_value
from experiments.comparison.selection import implied, labels
from experiments.comparison.selection.object_settings import get_added_keys
from experiments.comparison.selection.sweep_cells import get_axis
from experiments.record.files import printable
from experiments.record.provenance.effective import GRAPH
from experiments.record.provenance.settings import HASHED, LABEL, dump, extract_part
from experiments.record.records import Run

_PLACEHOLDER = "pooled"


def pool_runs(runs: Sequence[Run], keys: Sequence[str], shown: Collection[str] = ()) -> list[Run]:
    """Return the runs with a placeholder for `keys` and for all that repeats them, except for the `shown` keys of the table."""
    keys = [*keys, *implied.list_synonyms(runs[0], keys)]
    components = [key for key in keys if any(isinstance(labels.get(run.config, key), Mapping) for run in runs)]
    for key in shown:
        if owner := next((each for each in components if key.startswith(f"{each}.")), None):
            raise ValueError(
                f"pool={owner} includes {key}, which the table shows. Name single options of {owner} in pool=."
            )
    options = [key for key in keys if key not in components and key.rpartition(".")[2] != "seed"]
    pooled: list[Run] = []
    for run, paths in zip(runs, find_copies(runs, options)):
        values: dict[str, Any] = dict.fromkeys(paths, _PLACEHOLDER)
        for key in components:
            sources = GRAPH[: GRAPH.index(key)] if key in GRAPH else ()  # default weights are a copy of the topology
            copies = [path for path in find_equal_nodes(run, key) if path.rpartition(".")[2] not in sources]
            values |= {path: {"kind": _PLACEHOLDER} for path in (key, *copies)}
        choices = run.header.get("choices", {})
        choices = {group: name for group, name in choices.items() if group.replace("/", ".") not in values}
        masked = MaskedRun(
            run.folder, run.header | {"choices": choices}, run.columns, run.status, original=run, masked=values
        )
        derived = [key for key in list_derived_keys(masked) if key not in get_added_keys(run)]
        values = dict.fromkeys(derived, _PLACEHOLDER) | values
        values = {key: value for key, value in values.items() if key not in shown}
        pooled.append(replace(masked, masked=_reduce_graph(run, keys, shown) | values))
    return pooled


def _reduce_graph(run: Run, keys: Collection[str], shown: Collection[str]) -> dict[str, Any]:
    """Return path → node for a graph object that depends on `keys`. Its name without these options replaces its hash."""
    graph = run.config.get("topology")
    options = [option for option in read_graph_options(run) if f"topology.{option}" in keys]
    if not labels.is_named_graph("topology", graph) or not (options or "n" in keys):
        return {}
    name = labels.get(run.config, f"topology.{LABEL}")
    if "seed" in options or "graph" in get_axis(run):
        name = re.sub(r" seed=\d+", "", name)
    for option in options:
        name = re.sub(rf" {option}=[^\s()]+", "", name, count=1)
    kept = {key.removeprefix("topology."): labels.get(run.config, key) for key in shown if key.startswith("topology.")}
    node = {key: value for key, value in kept.items() if value is not None} | {"kind": _PLACEHOLDER, LABEL: name}
    return dict.fromkeys(find_equal_nodes(run, "topology"), node)


def describe_pooled_keys(runs: Sequence[Run], keys: Sequence[str], chosen: labels.Choices) -> list[str]:
    """Return the caveat of a row whose runs differ in some of the `keys`."""
    facts = []
    for key in keys:
        if len({dump(extract_part(labels.get(unmask(run).effective, key))) for run in runs}) > 1:
            text = read_value(runs, key, chosen).text
            is_readable = "," in text and not labels.is_unreadable(key) and HASHED not in text
            facts.append(printable(key) + (f" ({text})" if is_readable else ""))
    return [f"pool= joins runs that differ in {', '.join(facts)}"] if facts else []
