"""Configs of the command for tests. Hydra composes each choice of files once. Other options are set in a copy."""

import functools
import pickle
from typing import Any

from hydra import compose, initialize_config_dir
from hydra._internal.config_loader_impl import ConfigLoaderImpl
from hydra.core.override_parser.overrides_parser import OverridesParser
from omegaconf import DictConfig

from experiments import train
from experiments.config.resolving import resolve_config


def composed(*overrides: str) -> DictConfig:
    """The config that Hydra composes from the overrides."""
    with initialize_config_dir(str(train.CONF), version_base="1.3"):
        return compose("train", list(overrides))


@functools.cache
def _kept(*files: str) -> bytes:
    """Return the pickled config for a choice of files, such as topology=ring. Copying would take five times as long."""
    return pickle.dumps(composed(*files))


def config(*overrides: str) -> dict[str, Any]:
    """Return the resolved config of a command with these overrides, as plain data."""
    files = []
    values = []
    for override in OverridesParser.create().parse_overrides(list(overrides)):
        if (train.CONF / override.key_or_group).is_dir():
            files.append(override)
        else:
            values.append(override)
    unresolved = pickle.loads(_kept(*(str(override.input_line) for override in files)))
    ConfigLoaderImpl._apply_overrides_to_config(values, unresolved)
    return resolve_config(unresolved, overrides if unresolved.resume else ())  # a resume keeps the other options
