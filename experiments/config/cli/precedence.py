"""Decides between the options that the user has typed and those of `recipe=FILE.yaml`. Hydra applies the last of two overrides.

- A typed option wins over a file of keys and values, wherever it stands. If it stands before the file, a note says so.
- A list of overrides replaces the typed options before it, with a warning, but no swept one.
- A file's options for one model do not reach another model that is named later. Typed options do.

A stored run, sweep or search keeps the rules with which it began, see `experiments._migrations.former_precedence`.
"""

import itertools
import logging
import re
import warnings
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from hydra.core.override_parser.overrides_parser import OverridesParser
from hydra.errors import HydraException
from omegaconf import DictConfig, OmegaConf

from experiments._migrations import former_precedence
from experiments._overrides import is_override, read_path, read_value, split_grids, strip_plus
from experiments.config import epochs
from experiments.run_config import GROUPS

log = logging.getLogger(__name__)
CURRENT = "command_line_wins"  # the name of these rules in sweep.json
_MODEL = "task.model"
_MAPPING = re.compile(r"(\w+\()*\{")  # also in choice(…)
_LENGTHS = (*epochs.ALTERNATIVES, ("budget", "tokens", "epochs", "rounds"))


class Option(NamedTuple):
    """An override, and the recipe file that it comes from. The file is "" if the user has typed it."""

    text: str
    file: str = ""
    from_mapping: bool = False

    @property
    def key(self) -> str:
        """The dotted key, without a prefix such as +."""
        return read_path(self.text)

    @property
    def value(self) -> str:
        """The value, without quotes and escapes."""
        return read_value(self.text).strip("'\"").replace("\\", "")


class Arranged(NamedTuple):
    """The overrides for Hydra, with messages on the typed options that are `replaced`, and a file's that are `unused`.

    `from_files` are the options of recipe files whose keys the user has not typed.
    """

    overrides: list[str]
    replaced: Sequence[str] = ()
    unused: Sequence[str] = ()
    from_files: Sequence[Option] = ()


def report(results: Sequence[Arranged]) -> None:
    """Give each message once."""
    for text in dict.fromkeys(text for each in results for text in each.replaced):
        warnings.warn(text, stacklevel=1)
    for text in dict.fromkeys(text for each in results for text in each.unused):
        log.warning(text)


def arrange(options: Sequence[Option], rules: str = CURRENT, sweep: Sequence[str] = ()) -> Arranged:
    """Order the options so that each one follows those over which it wins. `sweep` has the overrides of a job's whole sweep.

    >>> arrange([Option("n=4,8"), Option("seed=1"), Option("n=2", "list.yaml")]).overrides
    ['seed=1', 'n=2', 'n=4,8']
    """
    if rules != CURRENT or not any(option.file for option in options):
        return Arranged([option.text for option in options])
    swept = _find_swept_keys([*sweep, *(option.text for option in options if not option.file)])
    ordered: list[Option] = []
    unused: list[str] = []
    for _, group in itertools.groupby(options, key=lambda option: option.file):
        later = list(group)
        protected = [each for each in ordered if later[0].from_mapping or each.key in swept]
        winners = [each for each in protected if any(_competes(each, option) for option in later)]
        unused += _describe_overruled(later, [each for each in winners if each.key not in swept])
        ordered = [each for each in ordered if each not in winners]
        ordered += [*later, *map(_allow_existing_key, winners)]
    foreign = _find_options_of_other_model(ordered)
    ordered = [option for option in ordered if option not in foreign]
    unused += [describe_unused(each, "another model is named after it") for each in foreign if each.key != _MODEL]
    typed = {option.key for option in ordered if not option.file}
    from_files = [option for option in ordered if option.key not in typed]
    return Arranged([option.text for option in ordered], _describe_replaced(ordered), unused, from_files)


def arrange_job(definition: Mapping[str, Any], overrides: Sequence[str]) -> Arranged:
    """Replace a swept recipe file in a job's overrides by its options, and arrange them. `definition` is as in sweep.json."""
    recipes: Any = definition.get("recipes")
    options = []
    for text in overrides:
        may_be_file = recipes and isinstance(recipes, dict) and text.startswith("recipe=")
        if may_be_file and (file := str(OverridesParser.create().parse_override(text).value())) in recipes:
            options += [Option(each, file, file in definition.get("mappings", ())) for each in recipes[file]]
        else:
            options.append(Option(text))
    rules = former_precedence.read_rules(definition)
    sweep, grids = split_grids(definition.get("overrides", ()))
    sweep += [text for choice in grids if choice in overrides for text in grids[choice]]
    arranged = arrange(options, rules, sweep)
    return arranged._replace(overrides=former_precedence.list_applied(arranged.overrides, rules))


def read_grid(config: DictConfig) -> dict[str, Any]:
    """Return the values of each axis of a config's grid, unresolved."""
    sweeper: Any = OmegaConf.to_container(config.hydra.sweeper)
    return sweeper.get("params") or {}


def replaces_axis(overrides: Iterable[str], key: str, values: object) -> bool:
    """Return whether an override sets the option of a grid's axis in some spelling. Mappings do not, as Hydra merges them.

    >>> [replaces_axis([text], "task/model", "mlp,cnn") for text in ("++task.model=mlp", "task.model={hidden:8}")]
    [True, False]
    """
    rivals = [read_value(text) for text in overrides if read_path(text) == read_path(key)]
    return not _MAPPING.match(str(values)) and any(not _MAPPING.match(value) for value in rivals)


def describe_unused(option: Option, reason: str) -> str:
    """Say that an option of a recipe file is left out."""
    return f"{strip_plus(option.text)} of recipe={option.file} is not used, because {reason}."


def _find_swept_keys(overrides: Iterable[str]) -> Collection[str]:
    keys = set()
    for text in overrides:
        try:
            if re.search("[,(]", text) and OverridesParser.create().parse_override(text).is_sweep_override():
                keys.add(Option(text).key)
        except HydraException:  # a sweeper's own syntax, or an error that Hydra reports
            keys.add(Option(text).key)
    return keys


def _competes(typed: Option, later: Option) -> bool:
    """Return whether a file's option sets the same thing as an earlier, typed one, or a part of it, or what contains it."""
    is_flag_value = not is_override(typed.text)
    if typed.file or not later.file or is_flag_value or typed.key == "recipe":
        return False
    if typed.key == later.key or any({typed.key, later.key} <= set(keys) for keys in _LENGTHS):
        return True
    return _contains(typed, later) or _contains(later, typed)


def _contains(outer: Option, inner: Option) -> bool:
    """Return whether one option sets a node that holds another. Choices of files do not, as Hydra applies them first."""
    return inner.key.startswith(f"{outer.key}.") and outer.key not in (*GROUPS, _MODEL, "cost.work", "hydra.launcher")


def _allow_existing_key(option: Option) -> Option:
    """Turn +group.key into ++group.key, because a file has now added the key first."""
    return option._replace(text=re.sub(r"^\+(?=\w+\.)", "++", option.text))


def _describe_overruled(from_file: Sequence[Option], typed: Sequence[Option]) -> list[str]:
    """Name the values of a file that lose to typed options before it, as the order suggests the opposite."""
    messages = []
    for option, winner in itertools.product(from_file, typed):
        is_rival = any({option.key, winner.key} <= set(keys) for keys in epochs.ALTERNATIVES)
        if (option.key == winner.key or is_rival) and (option.key, option.value) != (winner.key, winner.value):
            messages.append(describe_unused(option, f"the command line has {winner.text}"))
    return messages


def _describe_replaced(options: Sequence[Option]) -> list[str]:
    messages = []
    for index, typed in enumerate(options):
        rivals: set[str] = set()
        if typed.value != "null":
            rivals.update(*(keys for keys in epochs.ALTERNATIVES if typed.key in keys))
        last = typed
        for each in options[index:]:
            if (
                each.key == typed.key
                or (each.key in rivals and each.value != "null")
                or (_contains(each, typed) and not each.value.startswith("{"))
            ):
                last = each
        if "=" in typed.text and not typed.file and last.file and (last.key, last.value) != (typed.key, typed.value):
            messages.append(
                f"{typed.text} is replaced by {last.text} of recipe={last.file}. To keep your value, "
                "write it after the recipe."
            )
    return messages


def _find_options_of_other_model(options: Sequence[Option]) -> list[Option]:
    """Return what recipe files say about the model before another one is named. Built-in models share their options."""
    names = [k for k, option in enumerate(options) if option.key == _MODEL and not option.value.startswith("{")]
    if not names:
        return []
    final = options[names[-1]]
    foreign = []
    for index, option in enumerate(options[: names[-1]]):
        if option.file in ("", final.file) or not f"{option.key}.".startswith(f"{_MODEL}."):
            continue
        in_file = [options[k].value for k in names if options[k].file == option.file]
        earlier = [options[k].value for k in names if k < index]
        meant = (in_file or earlier or [""])[-1]
        if meant != final.value and re.search("[.:]", meant + final.value):
            foreign.append(option)
    return foreign
