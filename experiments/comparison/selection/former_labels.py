"""Lets programs use the labels of 0.18.0: "make_task" for `task=FILE.py:NAME`, and "dpsgd dpsgd" for a recipe."""

import re
from collections.abc import Collection, Mapping, Sequence
from typing import TypeVar

from experiments.comparison.selection import labels
from experiments.comparison.selection.graph_names import with_component_name
from experiments.record.records import Run

V = TypeVar("V")
_FORMER_TASK = "make_task"


class _ByLabel(dict[str, V]):
    renamed: Mapping[str, str] = {}  # former label → present one

    def __missing__(self, label: str) -> V:
        return self[self.renamed[label]]


def keep_former_task(runs: list[Run], spelt: Collection[str]) -> list[Run]:
    """Label the tasks of users' files as before, if the user has `spelt` one so in `names=`, `baseline=` or `where=`."""
    if not any(re.search(rf"\b{_FORMER_TASK}\b", text, re.IGNORECASE) for text in spelt):
        return runs
    return [with_component_name(run, "task", _FORMER_TASK if _get_file(run) else None) for run in runs]


def accept_former_labels(values: dict[str, V], members: Mapping[str, Sequence[Run]]) -> dict[str, V]:
    """Return a dict by label that can also be indexed by the labels that these `members` had before."""
    renamed = {}
    for label, (run, *_) in members.items():
        replacements = []
        if file := _get_file(run):
            name = labels.text_of(run.config["task"])
            replacements += [(name, _FORMER_TASK), (name, f"{_FORMER_TASK} _file_={file}")]
        if recipe := run.config.get("recipe"):
            replacements.append((recipe, f"{recipe} {recipe}"))
        for word, former in replacements:
            renamed["".join(former if each == word else each for each in re.split("([ ,])", label))] = label
    if renamed.keys() <= members.keys():
        return values
    result = _ByLabel(values)
    result.renamed = {former: label for former, label in renamed.items() if label in values}
    return result


def _get_file(run: Run) -> str | None:
    return labels.get(run.config, "task._file_")
