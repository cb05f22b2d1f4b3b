"""Reads from a config which penalties belong to a run's objective. Runs with other penalties minimize other functions."""

from collections.abc import Iterable, Mapping
from typing import Any

from experiments.record.evaluation.keys import OF_OPTIMUM
from experiments.record.evaluation.metric_names import strip_statistic
from experiments.record.provenance.effective import class_of
from experiments.record.provenance.settings import dump
from experiments.record.provenance.user_code import is_user_code


def read_l1(config: Mapping[str, Any]) -> float:
    """Return the weight of ‖x‖₁ of the task, or else of the algorithm. In a user's own class, `l1` may mean anything."""
    parts = map(config.get, ("task", "algorithm"))
    weights = (part.get("l1") for part in parts if isinstance(part, Mapping) and not is_user_code(part))
    return next((weight for weight in weights if weight and isinstance(weight, int | float)), 0.0)


def name_l2(config: Mapping[str, Any]) -> str:
    """Return a text that is equal for runs with the same L2 penalty in their task and the same coupled weight decay."""
    penalty = [_get_part(config, "task").get("l2")]
    if decay := _get_coupled_optimizer(config).get("weight_decay"):
        penalty += [decay, *map(config.get, ("decay_norms", "decay_biases", "decay_also"))]
    return dump(penalty)


def refuse_tuned_penalty(keys: Iterable[str], metric: str, config: Mapping[str, Any], knows_optimum: bool) -> None:
    """Raise ValueError if one of the tuned `keys` changes the function that the metric measures."""
    if strip_statistic(metric) not in ("objective", "penalized_loss", *(OF_OPTIMUM if knows_optimum else ())):
        return
    for key in keys:
        is_decay = key.endswith("optimizer.weight_decay") and _get_coupled_optimizer(config)
        if is_decay or key in ("task.l2", "task.l1", "algorithm.l1"):
            raise ValueError(
                f"{key} changes the objective, so tuning it by {metric} would only pick the easiest problem. Fix its "
                "value, or tune by a test metric, with metric= in tune or y= in compare."
            )


def _get_part(config: Mapping[str, Any], key: str) -> Mapping[str, Any]:
    part = config.get(key)
    return part if isinstance(part, Mapping) else {}


def _get_coupled_optimizer(config: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the options of the optimizer, or {} if its weight decay is decoupled."""
    optimizer = _get_part(_get_part(config, "algorithm"), "optimizer") or _get_part(config, "optimizer")
    name = class_of(optimizer).lower()
    return {} if "adamw" in name or "muon" in name or optimizer.get("decoupled_weight_decay") else optimizer
