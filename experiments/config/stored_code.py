"""Finds the options of a stored config that would run code. A checkpoint may be untrusted, so only the user may name code."""

import re
from collections.abc import Iterator, Mapping
from functools import cache
from typing import Any

from experiments.record.provenance.conf_files import CONF
from experiments.record.provenance.settings import flatten_config, format_override
from experiments.record.provenance.user_code import _FUNCTION_KEYS


def find_stored_code(config: Mapping[str, Any], trusted: Mapping[str, Any]) -> Iterator[str]:
    """Yield the options that would run code from outside this package, except those in `trusted`."""
    flat = flatten_config(config)
    if (file := flat.get("task.model._file_")) and trusted.get("task.model._file_") != file:
        yield format_override("task.model", file)
        flat = {key: value for key, value in flat.items() if key not in ("task.model._file_", "task.model._target_")}
    runs_file = flat.get("task._target_") == "experiments.data.tasks.own.python"
    for key, value in flat.items():
        name = key.rpartition(".")[2]
        text = str(value)
        if value is None or (key in trusted and trusted[key] == value):
            continue
        if name == "_target_":
            is_code = text not in _list_built_in_targets(key.partition(".")[0])
        elif key == "task.model":
            is_code = not re.fullmatch(r"\w+|(torchvision|timm|transformers):.+", text)
        elif name == "loss":
            is_code = ".py:" in text
        elif name == "trust_remote_code" or name.endswith("_implementation"):  # the latter may name a kernel on the Hub
            is_code = value not in (False, "eager", "sdpa")
        else:
            is_code = name in ("_args_", "_file_", *_FUNCTION_KEYS) or (runs_file and key == "task.path")
        if is_code or "${" in text or (isinstance(value, list | tuple) and "_target_" in text):
            yield format_override(key, value)


@cache
def _list_built_in_targets(group: str) -> frozenset[str]:
    folders = ("task", "partition") if group == "task" else (group,)
    files = [file for folder in folders for file in (CONF / folder).rglob("*.yaml")]
    texts = (file.read_text(encoding="utf-8") for file in files)
    return frozenset(target for text in texts for target in re.findall(r"^ *_target_: (\S+)", text, re.MULTILINE))
