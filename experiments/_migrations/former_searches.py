"""Lets a search that an earlier release began continue with its stored trials. `trials` are their parsed names.

0.9.0 wrote format 2 of trials.jsonl, and earlier releases none. Before 0.6.0, a name ended with the digests of the user's code.
Format 3 added "caveats", and its stress tests confirm a breakdown. Format 4 added "maximize".
"""

import contextlib
import json
import logging
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, NamedTuple, Protocol

from experiments._migrations import former_defaults
from experiments._migrations.corrections import _find_possible_corrections, describe_corrections
from experiments._migrations.former_precedence import IN_ORDER, NAME_RESETS_MODEL, reset_model
from experiments._migrations.upgrade import FORMER_EAGER_BYTES
from experiments.config.cli import precedence
from experiments.config.options import compose_cached, raise_as_value_error
from experiments.record.evaluation.metric_names import is_accuracy_like
from experiments.record.provenance.data_traits import Traits
from experiments.record.provenance.effective import is_simulated_live

log = logging.getLogger(__name__)
Methods = dict[str, list[str]]
UNCONFIRMED = "the search began before 0.10.0, so only stress_confirm=true checks this by full runs"
FORMER_HANDSHAKE = f"clock.eager_bytes={FORMER_EAGER_BYTES}"  # the default of format 2, whose trials do not list it


def list_clustered_places(count: int, dimensions: int) -> list[list[float]]:
    """Return the points used before 0.7.0, an additive recurrence (Roberts 2018). The first few dozen cluster along axes."""
    root = 2.0
    for _ in range(60):  # the root of x^(d + 1) = x + 1
        root = (1 + root) ** (1 / (dimensions + 1))
    return [[(0.5 + (k + 1) * root ** -(i + 1)) % 1 for i in range(dimensions)] for k in range(count)]


class Key(Protocol):
    """The fields of a `TrialKey` by which an earlier release's trial is found."""

    @property
    def arguments(self) -> Sequence[Any]: ...
    @property
    def configs(self) -> Sequence[Mapping[str, Any]]: ...
    @property
    def former_identities(self) -> Sequence[tuple[int, str]]: ...


class Found(NamedTuple):
    """An earlier release's trial. `objection` says why its result no longer holds, and is "" if it does."""

    result: Any
    objection: str
    identity: str | None = None


def find_revised[K: Key](key: K, results: Mapping[str, Any], find_traits: Callable[[K], Traits]) -> Found | None:
    """Find a trial among the `results` by the identity that it had before a correction."""
    for revision, identity in key.former_identities:
        if identity in results:
            return Found(results[identity], _explain_corrections(key, revision, find_traits), identity)
    return None


def find_unidentified[K: Key](
    key: K, stored: Sequence[tuple[list[Any], Any]], code: Collection[str], find_traits: Callable[[K], Traits]
) -> Found | None:
    """Find the first of the trials without an identity that has the key's arguments, and only these digests of code."""
    wanted = json.loads(json.dumps(key.arguments))
    for items, result in stored:
        arguments, digests = items[: len(wanted)], items[len(wanted) :]
        if arguments == wanted and all(isinstance(each, str) and each in code for each in digests):
            return Found(result, _explain_corrections(key, 0, find_traits) or _explain_defaults(key.configs))
    return None


def _explain_corrections[K: Key](key: K, since: int, find_traits: Callable[[K], Traits]) -> str:
    """Name the corrections after a revision that affect a trial, or return "" if there are none."""
    corrections = [each for config in key.configs for each in _find_possible_corrections(config, since)]
    corrections = [each for each in corrections if each.metric is None or each.metric in key.arguments]
    if any(each.trait for each in corrections):
        traits = find_traits(key)
        corrections = [each for each in corrections if not each.spares(traits)]
    return describe_corrections(corrections)


def _explain_defaults(configs: Sequence[Mapping[str, Any]]) -> str:
    """Return why the options of a trial may have given another result in an earlier release, or "" if they did not."""
    if any(map(former_defaults.may_have_differed, configs)):
        return "they come from an earlier release, in which these options may have had another meaning"
    return ""


def predates_objective(trial: list[Any]) -> bool:
    """Return whether a trial is from a release with another default objective."""
    return _read_format(trial) < 2


def predates_confirming(trial: list[Any]) -> bool:
    """Return whether a trial is from a release whose stress tests confirmed no breakdown."""
    return _read_format(trial) < 3


def _read_format(trial: list[Any]) -> int:
    match trial:
        case [*_, {"format": int(stored)}]:
            return stored
    return 1


def add_unlisted(options: Sequence[Any]) -> set[str]:
    """Return a stored trial's options, with the one that `keep_former_handshake` adds to a method and that it may not list."""
    return {*map(str, options), FORMER_HANDSHAKE}


def read_direction(details: Mapping[str, Any], metric: str) -> bool:
    """Return whether a trial's search maximized. Before format 4, the end of the metric's name decided."""
    return bool(details.get("maximize", is_accuracy_like(metric)))


def choose_methods(current: Methods, trials: Sequence[list[Any]], expand: Callable[[str], Methods]) -> Methods:
    """Return the methods under the rules of precedence with which a search began. `expand` gives those of any rules."""
    stored: dict[str, list[list[str]]] = {IN_ORDER: [], NAME_RESETS_MODEL: []}
    for overrides, *rest in trials:
        if any(isinstance(item, dict) and "format" in item for item in rest):  # since 0.9.0
            stored[IN_ORDER].append(overrides)
        else:
            stored[NAME_RESETS_MODEL].append(reset_model(list(map(str, overrides))))
    # Trials do not name their rules, so those that explain most of the stored methods apply.
    chosen = current
    most = _count_begun(current, [*stored[IN_ORDER], *stored[NAME_RESETS_MODEL]])
    for rules in filter(stored.get, stored):
        with contextlib.suppress(ValueError):  # the command was not valid then
            former = expand(rules)
            if (count := _count_begun(former, stored[rules])) > most:
                chosen, most = former, count
    return chosen


def keep_former_handshake(methods: Methods, trials: Sequence[list[Any]]) -> Methods:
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


def _count_begun(methods: Methods, trials: Sequence[Sequence[str]]) -> int:
    """Count the methods that have a trial. Its options are the method's, followed by its point, and its budget may differ."""

    def without_budget(options: Sequence[str]) -> list[str]:
        return [option for option in options if not str(option).startswith("budget=")]

    stored = list(map(without_budget, trials))
    return sum(
        any(trial[: len(method)] == method for trial in stored) for method in map(without_budget, methods.values())
    )
