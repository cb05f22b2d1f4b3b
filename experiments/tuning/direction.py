"""Decides whether a search maximizes or minimizes its objective."""

from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

from experiments._migrations import former_searches
from experiments.record.evaluation.directions import HIGHER, LOWER, Directions, get_base_name, is_of_extreme_worker
from experiments.record.provenance.settings import format_override
from experiments.tuning.trials import _parse_name
from gossip.utils.caveat import Caveat


class Direction(NamedTuple):
    """Whether a search maximizes, the reasons to doubt that, and the overrides with which its trials must run."""

    maximize: bool
    warnings: Sequence[str] = ()
    overrides: Sequence[str] = ()


def choose_direction(
    metric: str, configs: Collection[Mapping[str, Any]], methods: Collection[Sequence[str]], trials: Collection[str]
) -> Direction:
    """Return the direction that the configs declare, else that of the stored `trials`, else that of the metric's name.

    Raises ValueError if only a guess is left.
    """
    name = get_base_name(metric)
    declared = {each.grows(metric) for each in map(Directions.read, configs) if each.get_declared(metric) is not None}
    if len(declared) > 1:
        raise ValueError(f"Some methods have {HIGHER}={name} and others {LOWER}={name}. A search needs one direction.")
    if declared:
        return Direction(declared.pop())
    by_name = Directions().grows(metric)
    stored = _find_stored_direction(metric, methods, trials)
    if stored is None or stored == by_name:
        return Direction(Directions().require(metric))
    kept, other = (HIGHER, LOWER) if stored else (LOWER, HIGHER)
    fact = f"the search {'maximizes' if stored else 'minimizes'} {name}, as it did when it began"
    if Directions().is_known(metric):
        fact += ", but the name suggests that this direction is wrong"
    warning = Caveat(f"{fact}. To reverse it, pass {other}={name}", fact)
    return Direction(stored, [warning], [format_override(kept, name)] if is_of_extreme_worker(metric) else [])


def _find_stored_direction(metric: str, methods: Collection[Sequence[str]], trials: Collection[str]) -> bool | None:
    """Return the direction of the methods' latest trial, or None if they have none."""
    for name in reversed(list(trials)):
        match _parse_name(name):
            case [list(options), _, _, str(measured), *rest] if measured == metric:
                if any(set(method) <= set(map(str, options)) for method in methods):
                    details = rest[-1] if rest and isinstance(rest[-1], dict) else {}
                    return former_searches.read_direction(details, metric)
    return None
