"""Expands the options of `tune` into its methods, under the rules of precedence with which the search began."""

import itertools
import logging
import math
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from hydra.core.override_parser.overrides_parser import OverridesParser

from experiments._migrations import former_precedence, former_searches
from experiments._overrides import read_key
from experiments.config import limits
from experiments.config.cli import command_line, precedence
from experiments.config.cli.precedence import CURRENT, Arranged
from experiments.config.options import raise_as_value_error
from experiments.config.validation.schema import CONF
from experiments.record.provenance.effective import GRAPH, drop_unused_parts
from experiments.record.provenance.settings import dump
from experiments.tuning.trials import _parse_name, read_trials

log = logging.getLogger(__name__)
ONLY_METHOD = "all"  # the method's name, in the table and in file names, if no option has several values
_MAY_BE_UNUSED = {"compressor", *GRAPH}
_DECIDE_USE = {"algorithm", "recipe", "study", "cost", "buffers", "attack", "faults"}
Methods = dict[str, list[str]]


def list_methods(options: Sequence[str], memory: Path | None = None) -> Methods:
    """Return each method's overrides by its name. `memory` is the file of trials."""
    current, messages = _expand(options, CURRENT)
    trials = [_parse_name(name) for name in read_trials(memory)] if memory else []
    trials = [trial for trial in trials if isinstance(trial[0], list)]
    chosen = former_searches.choose_methods(current, trials, lambda rules: _expand(options, rules)[0])
    if chosen == current:
        precedence.report(messages)
    else:
        former_precedence.report_former_rules("search", "out")
    return former_searches.keep_former_handshake(chosen, trials)


def find_repeats(configs: Mapping[str, Mapping[str, Any]], spaces: Mapping[str, Mapping[str, Any]]) -> dict[str, str]:
    """Map each method that differs from an earlier one only in an unused compressor or graph to that method.

    `configs` has one trial of each method, which speaks for all unless the search varies what a run uses.
    """
    first: dict[str, str] = {}
    repeats = {}
    for name, config in configs.items():
        if set(map(_get_group, spaces[name])) & (_MAY_BE_UNUSED | _DECIDE_USE):
            continue
        others = [option for option in name.split() if _get_group(option) not in _MAY_BE_UNUSED]
        original = first.setdefault(dump([others, drop_unused_parts(config), list(spaces[name])]), name)
        if original != name:
            repeats[name] = original
    return repeats


def _get_group(option: str) -> str:
    return re.split("[./]", read_key(option))[0]


def _expand(options: Sequence[str], rules: str) -> tuple[Methods, list[Arranged]]:
    """Return the methods, and the messages on their options. Recipe files are expanded, so that a tuned recipe lists them."""
    alternatives = []
    parser = OverridesParser.create()
    with raise_as_value_error():
        command = command_line._translate(options, CONF, rules)
        arguments = [each for each in command.overrides if each not in ("-m", "--multirun")]  # tune needs neither
        definition: dict[str, Any] = {"overrides": arguments, "recipes": {}, "mappings": [], "precedence": rules}
        for argument in arguments:
            if argument.startswith("-"):
                raise ValueError(
                    f"{argument} is a flag of train only. tune takes --config-dir, --config-path and --config-name."
                )
            override = parser.parse_override(argument)
            limits.check_runs(math.prod(map(len, alternatives)) * limits.count_values(override))
            values = override.sweep_string_iterator() if override.is_sweep_override() else ()
            values = [value.replace("\\:", ":") for value in values]  # Hydra escapes it needlessly
            alternatives.append([f"{override.get_key_element()}={value}" for value in values] or [argument])
            for choice in alternatives[-1] if argument.startswith("recipe=") else ():
                if command_line.is_recipe_file(file := str(parser.parse_override(choice).value())):
                    command_line._add_recipe(definition, file)
    swept = [k for k, values in enumerate(alternatives) if len(values) > 1]
    methods = {}
    for chosen in itertools.product(*alternatives):
        name = " ".join(chosen[k] for k in swept) or ONLY_METHOD
        methods[name] = precedence.arrange_job(definition, chosen)
    return {name: method.overrides for name, method in methods.items()}, [command, *methods.values()]
