"""The cache of composed configs that sweeps and `make_config` use.

Composing is slow, and the jobs of a sweep or the trials of a search differ mostly in values. So each choice of config files
(`algorithm=choco`) is composed once, and the values (`seed=3`) are written into a copy.
"""

import copy
import hashlib
import os
import pickle
from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from functools import partial
from threading import Lock
from typing import Any

from hydra.core.config_store import ConfigStore
from hydra.core.override_parser.types import Override
from omegaconf import DictConfig

from experiments.config import own_files
from experiments.config.helper_keys import find_references
from experiments.config.schema import CONF, KEYS

_LOCK = Lock()  # not an attribute of the cache, which launchers pickle with a sweep's loader


class CompositionCache:
    """Stores composed configs and returns copies of them. Beyond `max_size` configs, it drops the least recently used."""

    def __init__(self, max_size: int | None = None) -> None:
        self._max_size = max_size
        self._copiers: OrderedDict[Hashable, Callable[[], DictConfig]] = OrderedDict()

    def load(self, key: Hashable, compose: Callable[[], DictConfig], values: Sequence[Override]) -> DictConfig:
        """Return a copy of the config under `key`, with `values` written into it. Call `compose` if the key is new."""
        make_copy = self._copiers.get(key)
        if make_copy is None:
            make_copy = _make_copier(compose())
        with _LOCK:
            self._copiers[key] = make_copy
            self._copiers.move_to_end(key)
            if self._max_size is not None and len(self._copiers) > self._max_size:
                self._copiers.popitem(last=False)
        config = make_copy()
        if values:
            # Imported here, so that a caller can compose without the cache if Hydra's internals change.
            from hydra._internal.config_loader_impl import ConfigLoaderImpl

            ConfigLoaderImpl._apply_overrides_to_config(list(values), config)
        return config


def _make_copier(config: DictConfig) -> Callable[[], DictConfig]:
    """Return a function that copies the config. Unpickling is five times as fast as a deep copy."""
    try:
        return partial(pickle.loads, pickle.dumps(config))
    except (pickle.PicklingError, AttributeError, TypeError):  # for example, a structured config of a local class
        return partial(copy.deepcopy, config)


def split_overrides(
    overrides: Sequence[Override], is_group: Callable[[str], bool], custom_files: bool = False
) -> tuple[tuple[str, ...], list[Override]]:
    """Split overrides into those that Hydra must compose, as text, and the values that can be written into the result.

    Besides the choices of files, Hydra must compose its own settings, and the values that involve a helper key, because the
    loader checks that these keys are used. With `custom_files`, the config files may define helper keys too.

    >>> from hydra.core.override_parser.overrides_parser import OverridesParser
    >>> overrides = OverridesParser.create().parse_overrides(["seed=1", "algorithm=choco", "+size=4", "n=${size}"])
    >>> choices, values = split_overrides(overrides, is_known_group)
    >>> choices, [value.input_line for value in values]
    (('algorithm=choco', '+size=4', 'n=${size}'), ['seed=1'])
    """
    values = [override for override in overrides if _is_value(override, is_group)]
    if custom_files or any(map(_adds_or_deletes_helper, values)):
        values = _independent_of_helpers(values)
    written_later = set(map(id, values))  # by identity, as an override may be repeated
    choices = tuple(str(override.input_line) for override in overrides if id(override) not in written_later)
    return choices, values


def _is_value(override: Override, is_group: Callable[[str], bool]) -> bool:
    if override.is_hydra_override() or override.is_sweep_override():
        return False
    return isinstance(override.value(), dict) or not is_group(override.key_or_group)


def _independent_of_helpers(values: Sequence[Override]) -> list[Override]:
    """Return the values that can be written after the loader has checked the helper keys, with the same result."""
    independent: list[Override] = []
    for value in values:
        if not _refers_to_helper(value) and not _adds_or_deletes_helper(value):
            independent.append(value)
        elif any(_keys_overlap(value, earlier) for earlier in independent):
            independent = []  # they must be applied before this value
    return independent


def _adds_or_deletes_helper(override: Override) -> bool:
    changes_keys = override.is_add() or override.is_force_add() or override.is_delete()
    return changes_keys and override.key_or_group.partition(".")[0] not in KEYS


def _refers_to_helper(override: Override) -> bool:
    """Return whether an override refers to a helper key that must be used. A key with a leading underscore need not be."""
    return any(name not in KEYS and not name.startswith("_") for name in find_references(override.input_line))


def _keys_overlap(first: Override, second: Override) -> bool:
    """Return whether two overrides have the same key, or one key lies inside the other."""
    return all(a == b for a, b in zip(first.key_or_group.split("."), second.key_or_group.split(".")))


def is_known_group(key: str) -> bool:
    """Return whether a key names a config group: it has a slash, or it is a group in `CONF` or in Hydra's store."""
    return "/" in key or (CONF / key).is_dir() or key in ConfigStore.instance().repo


def digest_configs() -> str:
    """Hash the contents of all config files in `CONF`, and the configs that a program has put into Hydra's store."""
    digest = hashlib.sha256(repr(list(_list_stored(ConfigStore.instance().repo))).encode())
    for folder, _, names in os.walk(CONF, followlinks=True):
        for name in names:
            path = os.path.join(folder, name)
            if name.endswith(".yaml") and os.path.isfile(path):
                with open(path, "rb", buffering=0) as file:
                    digest.update(b"\0".join((os.fsencode(path), file.read(), b"")))
    return digest.hexdigest()


def _list_stored(group: Mapping[str, Any]) -> Iterator[Any]:
    for name, entry in group.items():
        # Hydra and its plugins add these during the first composition.
        if name in ("hydra", "_dummy_empty_config_.yaml"):
            continue
        if isinstance(entry, dict):
            yield from _list_stored(entry)
        elif entry.provider != own_files.__name__:  # the choices FILE.py:NAME have their own digests
            yield entry
