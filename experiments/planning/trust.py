"""The options of a stored plan that may run code. A folder may come from anybody, so `check` takes them from its user only."""

import ast
import hashlib
import json
import re
import shlex
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

from hydra.core.override_parser.overrides_parser import OverridesParser
from hydra.errors import HydraException

from experiments.config import own_files, schema
from experiments.planning.sources import NETWORKS
from experiments.train import CONF
from gossip.cache_folder import cache_folder, keep

# No part of a key begins with an underscore, as Hydra's `_target_` does. Without "$" a value has no interpolation.
OPTION = re.compile(r"(\+{0,2})([a-z]\w*(?:[./][a-zA-Z]\w*)*)=[^$]+", re.ASCII)
KNOWN_NETWORKS = {f"cost.links.topology._target_=graphs.{name}" for name in NETWORKS}
# These choices import a file, or hand a name to a library that may load code for it.
LOADERS = {"task": {"python", "hf"}, "task/model": {"transformers", "timm", "torchvision"}}


def with_code(options: Iterable[str]) -> list[str]:
    """The options that may run code: all but numbers, built-in choices, and text for keys that read it as data.

    If there is one, all other text and all added keys count too, because that code may do anything with them.

    >>> with_code(["task=csv", "task.path=data.csv", "task.model=mlp", "task.model.hidden=[64,32]", "optimizer.lr=0.1"])
    []
    >>> with_code(["task=python", "task.path=mine", "n=4", "+hydra.searchpath=[file://x]"])
    ['task=python', 'task.path=mine', '+hydra.searchpath=[file://x]']
    """
    kinds = {word: _kind(word) for word in options}
    return [word for word, kind in kinds.items() if kind != "plain"] if "code" in kinds.values() else []


def _kind(word: str) -> str:
    """One of "plain" (numbers and built-in choices), "text" (data for the toolkit's own code) and "code"."""
    if word in KNOWN_NETWORKS:
        return "plain"
    match = OPTION.fullmatch(word)
    if match is None or re.split("[./]", match[2])[0] not in set(schema.KEYS) - {"resume"}:
        return "code"
    added, group, text = match[1], match[2].replace(".", "/"), word.partition("=")[2]
    if "/" in match[2] or (len(group) < 100 and (CONF / group).is_dir()):
        shipped = {path.relative_to(CONF).as_posix() for path in CONF.rglob("*.yaml")}
        built_in = not added and f"{group}/{text}.yaml" in shipped and text not in LOADERS.get(group, ())
        return "plain" if built_in else "code"
    if re.fullmatch(r"[\d.,\[\]]+", text):  # Hydra takes seconds to parse the edges of a large graph
        return "plain"
    try:
        value = OverridesParser.create().parse_override(word).value()
    except (HydraException, RecursionError):
        return "code"
    if _is_numeric(value):
        return "text" if added else "plain"
    return "text" if isinstance(value, str) and not added and ".py" not in value else "code"


def _is_numeric(value: Any) -> bool:
    return all(map(_is_numeric, value)) if isinstance(value, list) else isinstance(value, int | float | None)


def remember(options: Iterable[str]) -> None:
    """Note in the user's cache that a plan with these options was made in the current folder."""
    if words := with_code(options):
        keep(_note(words), Path.touch)


def refuse_code(folder: Path, options: Sequence[str], confirmed: Sequence[str]) -> None:
    """Raise ValueError if a plan's options may run code, unless the user has planned with them here, or repeats them.

    Plans from before 0.3.0 were not noted. So a plan also runs if all its code is in the user's own files, see `_is_own_file`.
    """
    if strange := [word for word in confirmed if word not in options]:
        raise ValueError(
            f"{strange[0]} is no option of the plan in {folder}. check runs a plan as it stands, and options after the folder "
            "only confirm its own. Leave it out, or plan again with it."
        )
    words = with_code(options)
    if not (set(words) <= set(confirmed) or _note(words).exists() or _names_own_files_only(words, folder)):
        raise ValueError(
            f"The plan in {folder} has options that may run code, and there is no record that you made it in this folder. "
            "Such options are taken from the command line only. "
            f"If you trust them, run: gossip-sgd plan check {shlex.join([str(folder), *words])}"
        )


def _names_own_files_only(words: Sequence[str], folder: Path) -> bool:
    """Whether all options that run code name something that a file of the user defines."""
    for word in words:
        if word == "task=python":
            paths = [each for each in words if each.lstrip("+").startswith("task.path=")]
            if not paths or not all(_defines(_value(each), {"train", "test"}, folder) for each in paths):
                return False
        elif _kind(word) == "code" and not _names_own_code(word, words, folder):
            return False
    return True


def _names_own_code(word: str, words: Sequence[str], folder: Path) -> bool:
    key = word.partition("=")[0]
    if key == "task.path":
        return "task=python" in words  # with which it is checked
    file, _, name = _value(word).rpartition(":")
    return key in (*own_files.LINKED, "task.model") and _defines(file, {name}, folder, assigned=False)


def _value(word: str) -> str:
    """The text that an option sets; empty if it is none, or has an interpolation."""
    try:
        value = OverridesParser.create().parse_override(word).value() if OPTION.fullmatch(word) else ""
    except (HydraException, RecursionError):
        return ""
    return value if isinstance(value, str) else ""


def _defines(path: str, names: set[str], folder: Path, assigned: bool = True) -> bool:
    """Whether an own file defines these names, and does not only import them. It is not run.

    Args:
        assigned: whether an assignment counts, or only a class or a function.
    """
    try:
        if not _is_own_file(Path(path), folder):
            return False
        body = ast.parse(Path(path).read_bytes()).body
    except (OSError, SyntaxError, ValueError):
        return False
    found = {node.name for node in body if isinstance(node, ast.FunctionDef | ast.ClassDef)}
    if assigned:
        nodes = (node for statement in body for node in ast.walk(statement))
        found |= {node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}
    return names <= found


def _is_own_file(path: Path, folder: Path) -> bool:
    """Whether a Python file is in the working directory, and neither an installed one nor one that came with the plan.

    What came with it is anything in its folder, or in the same entry of the working directory, as in an unpacked archive.
    """
    here, file, plan = Path.cwd().resolve(), path.resolve(), folder.resolve()
    if path.suffix != ".py" or not file.is_file() or not file.is_relative_to(here) or file.is_relative_to(plan):
        return False
    parts = file.relative_to(here).parts
    if any(part.startswith((".", "~")) or part == "site-packages" for part in parts):
        return False
    return not any(place.is_relative_to(here / parts[0]) for place in (plan, folder.absolute()))


def _note(words: Sequence[str]) -> Path:
    """The current folder is a part of it, because it decides which file or module a name stands for."""
    told = json.dumps([str(Path.cwd()), sorted(words)])
    return cache_folder() / "plans" / hashlib.sha256(told.encode()).hexdigest()
