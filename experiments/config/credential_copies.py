"""Finds the options that read a credential, or an environment variable that is named like one, through an interpolation."""

import os
import re
from collections.abc import Iterator
from typing import Any

from omegaconf import DictConfig, OmegaConf
from omegaconf.errors import OmegaConfBaseException

from experiments.record.provenance.credentials import _join, is_credential

_VARIABLE = re.compile(r"""\$\{\s*oc\.env\s*:\s*['"]?(\w+)[^{}]*(\{[^{}]*\}[^{}]*)*\}""")
_STAND_IN = "another-credential"


def find_copies(config: DictConfig, resolved: Any) -> list[str]:
    """Return the dotted keys whose `resolved` texts would change with the credentials.

    >>> config = OmegaConf.create({"token": "a", "url": "${token}@${host}", "host": "a"})
    >>> find_copies(config, OmegaConf.to_container(config, resolve=True))
    ['url']
    """
    unresolved = OmegaConf.to_container(config)
    if (replaced := _replace_credentials(unresolved, resolved, "")) == unresolved:
        return []
    other = OmegaConf.create(replaced)
    OmegaConf.copy_cache(config, other)  # so that ${now:…} stays the same
    return list(dict.fromkeys(_compare(resolved, other, "")))


def _replace_credentials(node: Any, resolved: Any, path: str) -> Any:
    if isinstance(node, dict):
        return {name: _replace_credentials(each, resolved[name], _join(path, name)) for name, each in node.items()}
    if isinstance(node, list):
        return [_replace_credentials(each, value, path) for each, value in zip(node, resolved)]
    if not isinstance(node, str):
        return node
    if is_credential(path, resolved):
        return _STAND_IN
    return _VARIABLE.sub(lambda match: _STAND_IN if is_credential(match[1], os.getenv(match[1])) else match[0], node)


def _compare(resolved: Any, other: Any, path: str) -> Iterator[str]:
    if isinstance(resolved, dict | list):
        for name, value in resolved.items() if isinstance(resolved, dict) else enumerate(resolved):
            try:
                counterpart = other[name]
            except OmegaConfBaseException, LookupError, TypeError:  # it cannot be resolved without the credential
                counterpart = None
            yield from _compare(value, counterpart, _join(path, name) if isinstance(resolved, dict) else path)
    elif isinstance(resolved, str) and resolved not in (str(other), "???") and not is_credential(path, resolved):
        yield path
