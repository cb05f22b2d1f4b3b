"""Expands the options of `tune` into its methods, under the rules of precedence with which the search began."""

import contextlib
import itertools
import logging
import math
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from hydra.core.override_parser.overrides_parser import OverridesParser

from experiments._overrides import read_key
from experiments.config import limits
from experiments.config.cli import command_line, precedence
from experiments.config.cli.precedence import CURRENT, IN_ORDER, NAME_RESETS_MODEL, Arranged
from experiments.config.options import compose_cached, raise_as_value_error
from experiments.config.validation.schema import CONF
from experiments.record.provenance.effective import GRAPH, drop_unused_parts, is_simulated_live
from experiments.record.provenance.settings import dump
from experiments.tuning.trials import FORMER_HANDSHAKE, _parse_name, read_trials

log = logging.getLogger(__name__)
ONLY_METHOD = "all"  # the method's name, in the table and in file names, if no option has several values
_MAY_BE_UNUSED = {"compressor", *GRAPH}
_DECIDE_USE = {"algorithm", "recipe", "study", "cost", "buffers", "attack", "faults"}
Methods = dict[str, list[str]]


def list_methods(options: Sequence[str], memory: Path | None = None) -> Methods:
    """Return each method's overrides by its name. `memory` is the file of trials, which an earlier release may have begun."""
    current, messages = _expand(options, CURRENT)
    trials = [_parse_name(name) for name in read_trials(memory)] if memory else []
    trials = [trial for trial in trials if isinstance(trial[0], list)]
    stored: dict[str, list[list[str]]] = {IN_ORDER: [], NAME_RESETS_MODEL: []}
    for overrides, *rest in trials:
        if any(isinstance(item, dict) and "format" in item for item in rest):  # since 0.9.0
            stored[IN_ORDER].append(overrides)
        else:
            stored[NAME_RESETS_MODEL].append(precedence.reset_model(list(map(str, overrides))))
    # Trials do not name their rules, so those that explain most of the stored methods apply.
    chosen = current
    most = _count_begun(current, [*stored[IN_ORDER], *stored[NAME_RESETS_MODEL]])
    for rules in filter(stored.get, stored):
        with contextlib.suppress(ValueError):  # the command was not valid then
            former, _ = _expand(options, rules)
            if (count := _count_begun(former, stored[rules])) > most:
                chosen, most = former, count
    if chosen == current:
        precedence.report(messages)
    else:
        precedence.report_former_rules("search", "out")
    return _keep_former_handshake(chosen, trials)


def _keep_former_handshake(methods: Methods, trials: Sequence[list[Any]]) -> Methods:
    """Give a search of 0.9.0 under the simulated live clock its default, unless it has been continued with today's."""
    former: list[list[str]] = []
    later: list[list[str]] = []
    for options, *rest in trials:
        match rest:
            case [*_, {"format": 2}]:
                former.append(options)
            case [*_, {"format": _}] if FORMER_HANDSHAKE not in options:
                later.append(options)
    if not former:
        return methods
    live = {name: options for name, options in methods.items() if _has_default_handshake(options)}
    if not _count_begun(live, former) or _count_begun(live, later):
        return methods
    log.warning(
        "This search keeps %s, the default of the release that began it. For today's, pass clock.eager_bytes=null.",
        FORMER_HANDSHAKE,
    )
    return methods | {name: [*options, FORMER_HANDSHAKE] for name, options in live.items()}


def _has_default_handshake(options: Sequence[str]) -> bool:
    if any(precedence.Option(text).key == "clock.eager_bytes" for text in options):
        return False
    with raise_as_value_error():
        config: Any = compose_cached(tuple(options))
    return is_simulated_live(config) and config.clock.get("eager_bytes", 0) is None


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


def _count_begun(methods: Methods, trials: Sequence[Sequence[str]]) -> int:
    """Count the methods that have a trial. Its options are the method's, followed by its point, and its budget may differ."""

    def without_budget(options: Sequence[str]) -> list[str]:
        return [option for option in options if not str(option).startswith("budget=")]

    stored = list(map(without_budget, trials))
    return sum(
        any(trial[: len(method)] == method for trial in stored) for method in map(without_budget, methods.values())
    )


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
