"""Gives a job of W&B's sweep agent the arguments that a job of a Hydra sweep would have."""

import difflib
import logging
import re
from collections.abc import Iterator, Sequence

from hydra.errors import HydraException
from omegaconf import OmegaConf

from experiments._overrides import is_override, read_key
from experiments.config.cli.wandb_parameters import format_parameter
from experiments.config.options import compose_cached, replace_config_dir
from experiments.config.validation import schema
from experiments.record import wandb_agent

log = logging.getLogger(__name__)
_GROUPS = (*schema.GROUPS, *schema.NESTED_GROUPS)
_MACRO_PREFIXES = ("", "--", "+", "++")  # of args_no_hyphens, args, args_append_hydra and args_override_hydra


def apply_parameters(arguments: Sequence[str]) -> list[str]:
    """Return the arguments of a command with the agent's values as overrides.

    An option that the command does not mention is added, if the config takes it. One that the command sets to another value
    keeps that, since a script between the agent and the command may have computed it.
    """
    parameters = wandb_agent.read_parameters()
    written = {
        f"{prefix}{key}={value}": format_parameter(_add_prefix(prefix, key), value)
        for key, value in parameters.items()
        for prefix in _MACRO_PREFIXES
    }
    words: list[str] = []
    first = next((index for index, argument in enumerate(arguments) if argument in written), 0)
    for argument in arguments:
        if argument in written and _key_of(argument) == "recipe":  # a recipe file would override the values before it
            words[first:first] = written[argument]
        else:
            words += written.get(argument, [argument])
    mentioned = set(map(_key_of, words))
    missing = [each for key, value in parameters.items() for each in format_parameter(key, value)]
    missing = [override for override in missing if _key_of(override) not in mentioned]
    added: list[str] = []
    for override in sorted(
        missing, key=lambda each: (_key_of(each) != "recipe", "." in _key_of(each))
    ):  # choices first
        if _is_valid([*words, *added, override]):
            added.append(override)
    if added:
        log.warning(
            "The command of the W&B sweep does not pass on %s, so the run takes the agent's values from its file. "
            "Add ${args_no_hyphens} to the command",
            ", ".join(map(_key_of, added)),
        )
    return [*words, *added]


def _key_of(argument: str) -> str:
    return read_key(argument.lstrip("-")).replace("/", ".")


def _add_prefix(prefix: str, key: str) -> str:
    """Put the pluses of a macro before a key, in the way that Hydra accepts for that key."""
    if "+" not in prefix or key.startswith("+") or key in _GROUPS or key.replace(".", "/") in _GROUPS:
        return key
    return f"++{key}" if key.partition(".")[0] in schema.KEYS else f"{prefix}{key}"


def _is_valid(words: Sequence[str]) -> bool:
    try:
        compose_cached(_list_options(mark_foreign_options(words)))
    except ValueError, HydraException:
        return False
    return True


def _list_options(words: Sequence[str]) -> tuple[str, ...]:
    """Return the arguments that decide which options the config has."""
    options = [word for word in replace_config_dir(words) if is_override(word)]
    return tuple(word for word in options if not re.match(r"\+*hydra[./](?!searchpath=|job\.config_name=)", word))


def mark_foreign_options(words: Sequence[str]) -> list[str]:
    """Prefix `++` to the options that belong to other choices than this job's, as the author of a Hydra sweep does.

    The job then leaves them out with `schema.remove_foreign_options`. A misspelt option stays, so that Hydra rejects it.
    """
    nested = [word for word in words if re.match(r"(?!hydra\.)\w+\.[\w.]+=", word)]
    nested = [word for word in nested if _key_of(word).replace(".", "/") not in _GROUPS]
    if not nested:
        return list(words)
    try:
        config = compose_cached(_list_options([f"++{word}" if word in nested else word for word in words]))
    except ValueError, HydraException:  # Hydra reports it
        return list(words)
    OmegaConf.set_readonly(config, False)
    removed = tuple(f"{key}." for key in schema.remove_foreign_options(config, schema.CONF, list_unseen_options()))
    return [f"++{word}" if word in nested and f"{_key_of(word)}.".startswith(removed) else word for word in words]


def list_unseen_options() -> list[str]:
    """Return the agent's keys that may belong to a choice of another job, such as a user's FILE.py:NAME.

    A job sees only its own choices and the built-in ones. So these are the options of groups that the agent chooses, unless
    they look like a misspelt built-in option.
    """
    values = wandb_agent.read_values()
    unseen = []
    for key in values:
        group, _, name = key.partition(".")
        if name and group in schema.GROUPS and (group in values or "recipe" in values):
            files = (schema.CONF / group).glob("*.yaml")
            known = re.findall(
                r"^\w+(?=:)", "\n".join(file.read_text(encoding="utf-8") for file in files), re.MULTILINE
            )
            if not difflib.get_close_matches(name, known, cutoff=0.8):
                unseen.append(key)
    return unseen


def describe_unknown_parameters(overrides: Sequence[str]) -> Iterator[str]:
    """Yield a note for each value of the agent that the command has not received as an option."""
    keys = set(map(_key_of, overrides))
    for key, value in wandb_agent.read_values().items():
        if key != "recipe" and _key_of(key) not in keys:  # a recipe file is replaced by its options
            yield f"W&B's agent has chosen {key}={value}, which is not an option of this run"
