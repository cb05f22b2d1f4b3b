"""Fills in the arguments that a call of `experiments.run` leaves out when it resumes, as its defaults would count as given.

`experiments.config.resume.left_out` keeps all other options.
"""

import os
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from experiments._migrations.upgrade import upgrade_config
from experiments.api.keywords import translate_keywords
from experiments.api.python_call import Call, DefaultPartition
from experiments.config.resume.left_out import is_code_label, name_choice
from experiments.config.resume.resuming import read_resumed_config
from experiments.record.provenance.credentials import MASK


def read_stored_options(call: Call) -> Mapping[str, Any]:
    """Return the config of the run that a call resumes, or {} if there is none."""
    resume = call.options.get("resume")
    stored = read_resumed_config(os.fspath(resume)) if isinstance(resume, str | os.PathLike) else {}
    return upgrade_config(stored) if "task" in stored else {}


def with_stored_task(call: Call, stored: Mapping[str, Any]) -> Call:
    """Give a call without data or a task the stored one, if that has a name."""
    name = name_choice("task", stored)
    if name is None or call.model is not None or translate_keywords(call.options).keys() & {"task", "model"}:
        return call
    return replace(call, options={"task": name, **call.options})


def with_stored_arguments(call: Call, stored: Mapping[str, Any]) -> Call:
    """Give a call that has been read the stored choices, and the stored options of a function that makes its task."""
    if not stored or any(call.options.get(key, stored.get(key)) != stored.get(key) for key in ("recipe", "study")):
        return call
    options = dict(call.options)
    if stored.get("local_epochs") and "local_steps" not in options:
        options.setdefault("local_epochs", stored["local_epochs"])
    if is_code_label(stored.get("code")):
        options.setdefault("code", stored["code"])
    if not isinstance(call.graph, str | None) and name_choice("schedule", stored) not in (None, "static"):
        options.setdefault("schedule", name_choice("schedule", stored))
    if call.algorithm is None:
        call = replace(call, algorithm=name_choice("algorithm", stored))
    if call.graph is None and "topology" not in options:
        call = replace(call, graph=name_choice("topology", stored))
    if isinstance(call.partition, DefaultPartition):
        call = replace(call, partition=name_choice("partition", stored) or call.partition)
    if (maker := call.maker) is not None:
        task = stored.get("task") or {}
        kept = {name: task[name] for name, default in maker.defaults.items() if _may_keep(task.get(name), default)}
        kept.pop("seed", None)  # it follows the run's, as n does
        if kept.pop("n", None) and call.n is None and "n" not in maker.options and isinstance(call.graph, str):
            call = replace(call, n=stored["n"])
        call = replace(call, maker=maker._replace(options=kept | dict(maker.options)))
    return replace(call, options=options)


def _may_keep(value: object, default: object) -> bool:
    """Return whether a stored argument is the value itself. A text may also describe a path or an enum's member."""
    if isinstance(value, str):
        return type(default) is str and value != MASK
    return isinstance(value, int | float) and type(default) in (int, float, bool, type(None))


def list_fixed_groups(call: Call) -> list[str]:
    """Return the overrides `GROUP.*` for the groups that objects decide, so that no stored option is merged into these."""
    groups = set(call.nodes)
    groups.update(group for group in ("algorithm", "topology") if not isinstance(call.components[group], str))
    if not call.is_named:
        groups.add("task")
    return [f"{group}.*" for group in sorted(groups)]
