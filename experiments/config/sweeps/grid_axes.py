"""Reconciles the axes of a config's grid with the options of the command and of its recipe files."""

import warnings
from collections.abc import Sequence
from typing import Any

from omegaconf import DictConfig, OmegaConf, flag_override

from experiments._overrides import read_spelling, read_value, strip_plus
from experiments.config.cli import precedence
from experiments.config.cli.precedence import Option


def drop_respelled_axes(config: DictConfig) -> None:
    """Remove the axes of a config's grid that the command sets in another spelling, because Hydra would run both.

    An override without a prefix takes the axis's + or ++, as only the grid may have added that key.
    """
    task: Any = OmegaConf.to_container(config.hydra.overrides.task)
    for key, values in precedence.read_grid(config).items():
        if key not in map(read_spelling, task) and precedence.replaces_axis(task, key, values):
            with flag_override(config.hydra.sweeper.params, ["struct", "readonly"], False):
                del config.hydra.sweeper.params[key]
            for index, text in enumerate(task):
                if read_spelling(text) == strip_plus(key):
                    with flag_override(config.hydra.overrides.task, "readonly", False):
                        config.hydra.overrides.task[index] = f"{key}={read_value(text)}"


def protect_grid(from_files: Sequence[Option], config: DictConfig) -> None:
    """Remove the options of a recipe file that would give all jobs of a config's grid the same value.

    An override with exactly the grid's key takes the place of that axis in Hydra, so it stays, with a warning.
    """
    params = precedence.read_grid(config)
    grid = [Option(f"{key}={values}") for key, values in params.items()]
    swept = precedence._find_swept_keys(axis.text for axis in grid)
    axes = {axis.key: axis.text for axis in grid if axis.key in swept}
    files = {option.key: option.file for option in from_files}
    task: Any = OmegaConf.to_container(config.hydra.overrides.task)
    kept = []
    for option in map(Option, task):
        if option.key in axes and option.key in files:
            if read_spelling(option.text) not in params:
                continue
            warnings.warn(
                f"The grid's {axes[option.key]} is replaced by {option.text} of recipe={files[option.key]}. To sweep it, "
                "write it on the command line.",
                stacklevel=1,
            )
        kept.append(option.text)
    if kept != task:
        with flag_override(config.hydra.overrides, "readonly", False):
            config.hydra.overrides.task = kept
