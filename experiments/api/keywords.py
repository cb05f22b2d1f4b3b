"""Translates the keywords and names that `experiments.run` accepts from other libraries and papers into the config's spelling."""

import contextlib
from collections.abc import Collection, Mapping
from typing import Any

from omegaconf import OmegaConf

import graphs
from experiments._signatures import read_signature
from experiments._words import ALIASES, MAIN_KEYWORDS, UNCLEAR_KEYWORDS
from experiments.config.choice_names import find_choice, suggest_method
from experiments.config.cli.diagnosis import find_missing_choice
from experiments.config.composition import hints
from experiments.config.options import compose_cached
from experiments.config.validation.schema import KEYS
from experiments.record.provenance.settings import format_override
from experiments.record.provenance.user_code import is_user_code
from experiments.run_config import GROUPS
from gossip.run.penalty import HasProx

# The choice that None stands for.
_NO_CHOICE = {"compressor": "identity", "scheduler": "constant", "cost": "none", "faults": "none", "attack": "none"}


def translate_keywords(keywords: Mapping[str, Any]) -> dict[str, Any]:
    """Return the given arguments and options, in their order, with our words for aliases and for the names of choices.

    >>> translate_keywords({"method": "CHOCO-SGD", "batch_size": 8, "optimizer": "AdamW"})
    {'algorithm': 'choco', 'batch': 8, 'optimizer': 'adamw'}
    """
    keywords = _respell_choices(keywords)
    aliases = _exclude_user_keys([key for key in keywords if key in ALIASES], keywords)
    for word in aliases:
        paths = _find_dotted_options(word, keywords)  # of a user's component
        if ALIASES[word] == "clip":  # a private algorithm has its own bound, which Opacus calls max_grad_norm
            paths += _find_dotted_options("clip", keywords)
        if paths:
            raise ValueError(f"{word}=… may mean {ALIASES[word]} or {paths[0]}. Write one of these.")
    renamed = {word: ALIASES[word] for word in aliases}
    if "dataset" in renamed and not isinstance(keywords["dataset"], str):
        renamed["dataset"] = "train"
    if _is_object(keywords.get("topology")):
        renamed["topology"] = "graph"
    if isinstance(keywords.get("schedule"), graphs.Schedule):
        renamed["schedule"] = "graph"
    return _respell_choices(_rename(keywords, renamed))


def expand_short_keys(options: Mapping[str, Any], components: Mapping[str, Any]) -> dict[str, Any]:
    """Replace each keyword that is the last part of exactly one dotted option by that option.

    `components` has the name or the object of each config group that is not among the `options`.

    >>> expand_short_keys({"momentum": 0.9, "alpha": 0.3}, {"partition": "dirichlet"})
    {'optimizer.momentum': 0.9, 'partition.alpha': 0.3}
    """
    chosen = {**components, **options}
    words = _exclude_user_keys([key for key in options if key.isidentifier() and key not in (*KEYS, "hydra")], chosen)
    renamed = {}
    for word in words:
        if word in UNCLEAR_KEYWORDS:
            raise ValueError(f"experiments.run does not take {word}=…. {UNCLEAR_KEYWORDS[word]}")
        paths = _find_dotted_options(word, chosen)
        if len(paths) > 1:
            raise ValueError(
                f'{word}=… may mean {" or ".join(paths)}. Write the full key, as in **{{"{paths[0]}": …}}.'
            )
        if paths:
            renamed[word] = paths[0]
        elif not hints.suggest_option(word, _compose(chosen)):  # otherwise the command's hint follows
            raise ValueError(f"experiments.run does not take {word}=…. {MAIN_KEYWORDS}")
    return _rename(options, renamed)


def names_option(word: str, chosen: Mapping[str, Any]) -> bool:
    """Return whether a keyword is a key of the user's config files, or ends an option of a component that is chosen by name."""
    chosen = {key: value for key, value in chosen.items() if not (key in GROUPS and _is_object(value))}
    return not _exclude_user_keys([word], chosen) or bool(_find_dotted_options(word, chosen))


def _rename(keywords: Mapping[str, Any], names: Mapping[str, str]) -> dict[str, Any]:
    spellings: dict[str, str] = {}
    for key in keywords:
        name = names.get(key, key)
        if name == "test" and name in spellings:
            raise ValueError(
                f"A run evaluates on one data set, so keep {spellings[name]}=… or {key}=…. To validate too, pass those samples "
                "as validation=…, or hold out training samples with validation=0.1."
            )
        if name in spellings:
            raise ValueError(f"{spellings[name]}=… and {key}=… mean the same. Keep one of them.")
        spellings[name] = key
    return {name: keywords[key] for name, key in spellings.items()}


def _find_dotted_options(word: str, chosen: Mapping[str, Any]) -> list[str]:
    """Return the options of the chosen components that end in `word`. Those of an object are its parameters."""
    objects = {group: chosen[group] for group in GROUPS if _is_object(chosen.get(group))}
    if "algorithm" in objects and chosen.get("optimizer") is None:
        objects["optimizer"] = getattr(objects["algorithm"], "optimizer", None)
    config = _compose(chosen)
    named = {group: config[group] for group in GROUPS if group not in objects}
    if "task" not in chosen:
        del named["task"]
    paths = hints.find_same_name(word, named)
    paths += [f"{group}.{word}" for group, each in objects.items() if word in list_parameters(each)]
    if "task.l1" in paths:
        if "task.l1" in str(named.get("algorithm", {}).get("l1")):  # a proximal method follows the task
            paths.remove("algorithm.l1")
        elif isinstance(objects.get("algorithm"), HasProx):  # it has its own l1 already
            paths = [path for path in paths if path != "algorithm.l1"]
        elif "algorithm" in objects and "algorithm.l1" in paths:
            return paths
        elif len(paths) > 1 and not is_user_code(named.get("task", {})):  # a user's component keeps its word
            paths.remove("task.l1")
    return paths


def _compose(chosen: Mapping[str, Any]) -> Any:
    return OmegaConf.to_container(compose_cached(_list_sources(chosen)))


def _is_object(value: Any) -> bool:
    return not isinstance(value, str | Mapping | None)


def list_parameters(component: Any) -> Collection[str]:
    """Return the names of the arguments with which an object was made, or with which a factory makes one."""
    if not _is_object(component):
        return ()
    if fields := getattr(component, "__dataclass_fields__", None):
        return fields
    with contextlib.suppress(TypeError, ValueError):  # it has no signature
        return read_signature(component).parameters
    return ()


def _list_sources(keywords: Mapping[str, Any], user_keys: Collection[str] = ()) -> tuple[str, ...]:
    """Return the overrides that decide which keys the config has."""
    overrides = []
    for key, value in keywords.items():
        is_choice = isinstance(value, str) and (key in (*GROUPS, "graph", "task.model") or "/" in key)
        is_reference = isinstance(value, str) and "${" in value  # it makes a helper key valid
        if is_choice or is_reference or key.startswith(("hydra.", "+")) or key in user_keys:
            with contextlib.suppress(TypeError):  # the run reports an object in the wrong place
                overrides.append(format_override("topology" if key == "graph" else key, value))
    return tuple(sorted(overrides, key=lambda override: not override.startswith("recipe=")))


def _exclude_user_keys(words: list[str], keywords: Mapping[str, Any]) -> list[str]:
    """Return the `words` that the user's config files do not define, as a key or as a config group."""
    user_keys: set[str] = set()
    while words:
        try:
            config = compose_cached(_list_sources(keywords, user_keys), True)
        except ValueError:
            if not any(key.startswith(("hydra.", "+")) for key in keywords):
                raise
            return []  # the user's files may need one of the words, as the choice of a group
        defined = {*config, *config.hydra.runtime.choices} - {*KEYS, "hydra"}
        if not (found := defined & keywords.keys() - user_keys):
            break
        user_keys |= found  # the choice of a group may define further keys
    return [word for word in words if word not in user_keys]


def _has_own_algorithm(name: str, search_path: Mapping[str, Any]) -> bool:
    chosen = {**search_path, "algorithm": name}
    if find_missing_choice(_list_sources(chosen)):
        return False
    return _compose(chosen)["algorithm"] != _compose({"algorithm": find_choice("algorithm", name)[1]})["algorithm"]


def _respell_choices(keywords: Mapping[str, Any]) -> dict[str, Any]:
    """Replace a name such as "AD-PSGD" by the built-in choice, and an algorithm that is only a recipe by that recipe."""
    search_path = {key: value for key, value in keywords.items() if key.startswith("hydra.")}
    respelt = {}
    for key, value in keywords.items():
        group = "topology" if key == "graph" else key
        if value is None and key in _NO_CHOICE:
            value = _NO_CHOICE[key]
        elif group in GROUPS and isinstance(value, str):
            owner, name = find_choice(group, value)
            is_recipe = (owner, name) == ("algorithm", "dcd_psgd") and "recipe" not in keywords
            if is_recipe and not (search_path and _has_own_algorithm(value, search_path)):
                respelt["recipe"] = name  # in Python, this name had that meaning before it was an algorithm
                continue
            is_respelt = (owner, name) != (group, value) and (owner == group or owner not in keywords)
            hint = suggest_method(value, python=True) if group == "algorithm" else ""
            # A user's file may have this name.
            if (is_respelt or hint) and find_missing_choice(_list_sources({**search_path, key: value})):
                if not is_respelt:
                    raise ValueError(f"algorithm={value}: there is no such choice. {hint}")
                key = key if owner == group else owner
                value = name
        respelt[key] = value
    return respelt
