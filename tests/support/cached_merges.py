"""Lets Hydra merge each list of configs once. The key is their content, so a changed file or a user's own is merged anew."""

import contextlib
import hashlib
import itertools
import pickle
from dataclasses import dataclass

from hydra._internal.config_loader_impl import ConfigLoaderImpl
from hydra.core.default_element import ResultDefault
from hydra.plugins.config_source import ConfigResult
from omegaconf import DictConfig, Node

from experiments.config.composition.custom_configs import is_built_in

_compose = ConfigLoaderImpl._compose_config_from_defaults_list
_load_single_config = ConfigLoaderImpl._load_single_config
MERGED: dict[bytes, bytes] = {}  # digest of the configs → their pickled merge


@dataclass
class _Merged(ResultDefault):
    """An entry of a defaults list that stands for several configs, which are merged already."""

    config: DictConfig | None = None


def compose(loader, defaults, repo):
    """Merge the configs of a defaults list. Hydra's own come first, and nearly all lists share them."""
    results = [repo.load_config(default.config_path) for default in defaults]
    key = _digest(defaults, results, repo.get_schema_source())
    if key is None:
        return _compose(loader, defaults, repo)
    if key in MERGED:
        for default, result in zip(defaults, results):
            if not is_built_in(result):
                loader._load_single_config(default, repo)  # our loader takes note of the user's files
        return pickle.loads(MERGED[key])
    of_hydra = list(itertools.takewhile(lambda default: str(default.package).split(".")[0] == "hydra", defaults))
    if 0 < len(of_hydra) < len(defaults):
        defaults = [_Merged("hydra/config", config=compose(loader, of_hydra, repo)), *defaults[len(of_hydra) :]]
    config = _compose(loader, defaults, repo)
    with contextlib.suppress(pickle.PicklingError, AttributeError, TypeError):  # a structured config of a local class
        MERGED[key] = pickle.dumps(config)
    return config


def load_single_config(loader, default, repo):
    if isinstance(default, _Merged):
        return ConfigResult(provider="hydra", path="structured://", config=default.config, header={})
    return _load_single_config(loader, default, repo)


def _digest(defaults, results, schemas):
    """Return None if a file has a namesake in Hydra's store, as Hydra then warns and merges that too."""
    parts = []
    for default, result in zip(defaults, results):
        if result is None or (not result.is_schema_source and schemas.is_config(default.config_path)):
            return None
        parts.append((default.config_path, default.package, default.primary, result.header, describe(result.config)))
    return hashlib.sha256(ascii(parts).encode()).digest()


def describe(node):
    """Return the values, types and flags of a node as plain data."""
    if not isinstance(node, Node):
        return node
    content = node._value()
    if isinstance(content, dict):
        content = {key: describe(child) for key, child in content.items()}
    elif isinstance(content, list):
        content = [describe(child) for child in content]
    else:
        content = describe(content)
    metadata = node._metadata
    return type(node).__name__, metadata.ref_type, metadata.object_type, metadata.optional, metadata.flags, content
