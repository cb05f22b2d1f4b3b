"""Adds to the errors of `experiments.run` how to do what the caller seems to want: many runs, or a name for one."""

import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from experiments._overrides import strip_plus

_SINGLE = ("model", "algorithm", "graph", "topology", "partition", "optimizer", "lr", "loss", "compressor", "scheduler")
_NAMING = ("label", "labels", "name", "run_name", "tag", "tags", "title", "dataset")
_UNKNOWN_KEY = re.compile("there is no key|does not take|has its own data|is not a valid choice")


@contextmanager
def hint_on_errors(keywords: Mapping[str, Any]) -> Iterator[None]:
    """Extend the message of an error that one of the call's `keywords` explains. No list is refused, as some options take one."""
    try:
        yield
    except (ValueError, TypeError) as error:
        if len(error.args) == 1 and (hint := _find_hint(keywords, str(error))):
            error.args = (f"{str(error).removesuffix('.')}. {hint}",)
        raise


def _find_hint(keywords: Mapping[str, Any], message: str) -> str:
    if many := [key for key, value in keywords.items() if _holds_many(key, value, message)]:
        axes = ", ".join(f'"{key}": […]' for key in many)
        return f"For a run with each value of a list, call experiments.sweep(…, over={{{axes}}})."
    for key, value in keywords.items():
        is_named = f"{key}=" in message or (key == "dataset" and isinstance(value, str) and value in message)
        if is_named and (key in _NAMING or key.startswith("+")) and _UNKNOWN_KEY.search(message):
            word = "name" if key in _NAMING[:-1] else strip_plus(key)
            if word.isidentifier():
                return f'To name a run in tables, pass labels={{"{word}": …}}.'
    return ""


def _holds_many(key: str, value: Any, message: str) -> bool:
    if key == "graph" and isinstance(value, Mapping):
        return True
    is_sequence = isinstance(value, list | tuple | range) or getattr(value, "ndim", None) == 1
    if not is_sequence or key in (*_NAMING, "train", "test") or not len(value):
        return False
    if key == "graph" and not isinstance(value[0], str) and not re.search("graph|schedule|matri|mixing", message):
        return False  # such a list is a schedule, and the error has another cause
    if key in _SINGLE:
        return not isinstance(value[0], list | tuple) and getattr(value[0], "ndim", 0) != 1  # the rows of a matrix
    name = re.escape(key.rpartition(".")[2])
    is_refused = re.search(rf"\b{name}(=\S+.* has the wrong type| must be an? (number|integer))|as {name}=…", message)
    return "ListConfig" in message or bool(is_refused)
