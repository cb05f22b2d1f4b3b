"""A built-in recipe's learning rate holds only for the recipe's kind of optimizer."""

from collections.abc import Mapping, Sequence
from typing import Any

from omegaconf import DictConfig, OmegaConf, flag_override

from experiments._overrides import read_key
from experiments.record.provenance.conf_files import _list_choices, _load_file, list_overridden_groups


def _name_kind(optimizer: Mapping[str, Any]) -> str:
    """Return a name that optimizers share if their rates mean the same."""
    if "matrices" in optimizer:  # the rate is a factor for both parts
        return "matrices"
    return str(optimizer.get("_target_")).replace("AdamW", "Adam")


def _has_foreign_rate(recipe: Any, optimizer: Any, given: Sequence[str]) -> bool:
    """Return whether the overrides `given` have replaced the recipe's optimizer by another kind, and left it the rate."""
    keys = {read_key(each) for each in given if "lr" not in each.partition("={")[2]}
    if "optimizer.lr" in keys or keys.isdisjoint(("optimizer", "optimizer._target_")):
        return False
    return has_rate_of_other_kind(recipe, optimizer)


def has_rate_of_other_kind(recipe: Any, optimizer: Any) -> bool:
    """Return whether an optimizer has the rate that a built-in recipe sets for another kind."""
    if recipe not in _list_choices("recipe") or not isinstance(optimizer, Mapping):
        return False
    rate = _load_file("recipe", recipe).get("optimizer", {}).get("lr")
    tuned = _load_file("optimizer", list_overridden_groups(recipe).get("optimizer", "sgd"))
    return rate is not None and optimizer.get("lr") == rate and _name_kind(optimizer) != _name_kind(tuned)


def use_own_rate(config: DictConfig, given: Sequence[str]) -> None:
    """Give a built-in optimizer its default rate in place, if it has that of a recipe for another kind."""
    optimizer: Any = config.get("optimizer") and OmegaConf.to_container(config.optimizer)
    if not _has_foreign_rate(config.get("recipe"), optimizer, given):
        return
    files = [_load_file("optimizer", name) for name in _list_choices("optimizer")]
    if alike := [file for file in files if _name_kind(file) == _name_kind(optimizer)]:
        with flag_override(config, "readonly", False):
            config.optimizer.lr = min(alike, key=lambda file: len(file.keys() ^ optimizer.keys()))["lr"]


def refuse_foreign_rate(config: Mapping[str, Any], given: Sequence[str]) -> None:
    """Raise `ValueError` if a new run would give a recipe's rate to a user's optimizer, whose own rate the recipe hides."""
    if config["resume"] is None and _has_foreign_rate(config["recipe"], config["optimizer"], given):
        raise ValueError(
            f"recipe={config['recipe']} sets optimizer.lr={config['optimizer']['lr']:g} for another optimizer. Pass the rate of "
            "yours as optimizer.lr."
        )
