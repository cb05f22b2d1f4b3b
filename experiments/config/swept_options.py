"""Lets a sweep set an option of the choices that it sweeps over: `-m compressor=topk,randk compressor.ratio=0.1`.

Hydra first composes a config without the swept choices, and refuses the option if the default choice lacks it.
"""

import itertools
import re
from collections.abc import Sequence
from pathlib import Path

from omegaconf import OmegaConf

from experiments.config.options import compose_cached


def mark_swept_options(words: Sequence[str], conf: Path) -> list[str]:
    """The words of a sweep, with `++` before each option that all its jobs have and the default choices lack.

    Raises SystemExit if only some of the jobs have such an option.
    """
    matches = (re.fullmatch(r"([\w/]+)=([\w/,.:-]+)", word) for word in words)
    choices = {match[1]: match[2].split(",") for match in matches if match and (conf / match[1]).is_dir()}
    return [_mark_option(word, choices) if re.match(r"(?!hydra\.)\w+\.[\w.]+=", word) else word for word in words]


def _mark_option(word: str, choices: dict[str, list[str]]) -> str:
    key = word.partition("=")[0]
    fixed = [f"{group}={names[0]}" for group, names in choices.items() if len(names) == 1]
    swept = [
        [f"{group}={name}" for name in names]
        for group, names in choices.items()
        if len(names) > 1 and group.partition("/")[0] in (key.partition(".")[0], "recipe", "study")
    ]
    try:
        if not swept or has_option(key, fixed):
            return word
        jobs = list(itertools.product(*swept))
        lacking = [" ".join(job) for job in jobs if not has_option(key, [*fixed, *job])]
    except ValueError:  # a misspelt choice, or a user's own file: Hydra decides
        return word
    if len(lacking) == len(jobs):  # misspelt, or added by another word
        return word
    if lacking:
        raise SystemExit(
            f"error: {word}: there is no such option with {', '.join(lacking)}. "
            f"Write ++{word} to set it in the other jobs."
        )
    return f"++{word}"


def has_option(key: str, choices: Sequence[str]) -> bool:
    """Whether the config of these options has a dotted key."""
    parent, _, name = key.rpartition(".")
    node = OmegaConf.select(compose_cached(tuple(choices)), parent)
    return OmegaConf.is_list(node) or (OmegaConf.is_dict(node) and name in list(node))
