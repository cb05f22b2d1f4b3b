"""Lets a sweep set an option of the choices that it sweeps over: `-m compressor=topk,randk compressor.ratio=0.1`.

Hydra first composes a config without the swept choices, and rejects the option if the default choice lacks it.
"""

import itertools
import re
from collections.abc import Sequence
from pathlib import Path

from hydra.core.override_parser.overrides_parser import OverridesParser
from hydra.errors import HydraException
from omegaconf import OmegaConf

from experiments._overrides import read_spelling
from experiments.config.cli import diagnosis
from experiments.config.cli.command_line import explain_hydra_error
from experiments.config.options import compose_cached, replace_config_dir
from experiments.config.sweeps import zipping
from experiments.config.validation.schema import CONFIG_NAME, KEYS


def mark_swept_options(words: Sequence[str], conf: Path) -> list[str]:
    """Prefix `++` to each override whose option exists in all jobs of the sweep, but not in the default choices.

    A list `zip=[…]`, which Hydra would reject too, is rewritten as an axis.

    Raises SystemExit if only some of the jobs have such an option, or if one of the choices is misspelt.
    """
    try:
        sources = [
            override
            for override in replace_config_dir(words)
            if override.startswith(("hydra.searchpath=", CONFIG_NAME))
        ]
        folders = [conf, *_list_folders(sources)]
    except ValueError, HydraException:  # Hydra reports it
        return list(words)
    choices = {}
    for override in words:
        match = re.fullmatch(r"(\+?([\w/]+))=([\w/,.:-]+)", override)
        if match and any((folder / match[2]).is_dir() for folder in folders):
            choices[match[1]] = match[3].split(",")
    if any(map(_is_zip_list, words)) and not _may_have_own_zip(words, choices, sources):
        words = [zipping.as_axis(override) if _is_zip_list(override) else override for override in words]
    return [
        _mark_option(override, choices, sources) if _may_be_missing(override, choices) else override
        for override in words
    ]


def _is_zip_list(override: str) -> bool:
    return override.startswith("zip=[")


def _may_have_own_zip(words: Sequence[str], choices: dict[str, list[str]], sources: Sequence[str]) -> bool:
    """Return whether an override adds a key `zip`, or the config of the first job may have one."""
    if any(re.match(r"\++zip=", override) for override in words):
        return True
    try:
        return has_option("zip", [*sources, *(f"{group}={names[0]}" for group, names in choices.items())])
    except ValueError:
        return True


def _list_folders(sources: Sequence[str]) -> list[Path]:
    """Return the folders of `hydra.searchpath` among these options."""
    search_paths = [override for override in sources if override.startswith("hydra.searchpath=")]
    paths = OverridesParser.create().parse_override(search_paths[-1]).value() if search_paths else []
    return [Path(str(path).removeprefix("file://")) for path in paths] if isinstance(paths, list) else []


def _may_be_missing(override: str, choices: dict[str, list[str]]) -> bool:
    """Return whether an override sets an option of a group, or a helper key."""
    match = re.match(r"(?!hydra\.)(\w[\w.]*)=", override)
    return match is not None and match[1] not in KEYS and match[1] not in choices


def _mark_option(override: str, choices: dict[str, list[str]], sources: Sequence[str]) -> str:
    key = read_spelling(override)
    fixed = [*sources, *(f"{group}={names[0]}" for group, names in choices.items() if len(names) == 1)]
    owners = [key.partition(".")[0], "recipe", "study"]
    if key.startswith("clock."):
        owners += ["algorithm", "launch"]  # they choose the default clock
    swept = []
    for group, names in choices.items():
        may_define_key = group[0] == "+" or group.partition("/")[0] in owners
        if len(names) > 1 and may_define_key:
            swept.append([f"{group}={name}" for name in names])
    try:
        if not swept or has_option(key, fixed):
            return override
        jobs = list(itertools.product(*swept))
        lacking = [" ".join(job) for job in jobs if not has_option(key, [*fixed, *job])]
    except ValueError:
        for choice in itertools.chain(*swept):
            if missing := diagnosis.find_missing_choice([*fixed, choice]):  # Hydra would blame the option
                raise SystemExit(f"error: {explain_hydra_error(missing)}") from None
        return override  # such as with a recipe file: Hydra decides
    if len(lacking) == len(jobs):  # misspelt, or added by another override
        return override
    if lacking:
        raise SystemExit(
            f"error: {override}: there is no such option with {', '.join(lacking)}. "
            f"Write ++{override} to set it in the other jobs."
        )
    return f"++{override}"


def has_option(key: str, choices: Sequence[str]) -> bool:
    """Return whether the config composed from `choices` has `key`, which may be dotted."""
    parent, _, name = key.rpartition(".")
    node = OmegaConf.select(compose_cached(tuple(choices)), parent)
    return OmegaConf.is_list(node) or (OmegaConf.is_dict(node) and name in list(node))
