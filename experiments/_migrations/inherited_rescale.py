"""A custom algorithm inherits `rescale=false` from a built-in class or config file. Its stored runs have no such option."""

from collections.abc import Mapping
from typing import Any

from experiments.config import own_files
from experiments.config.validation.schema import _read_signature


def remove_default(config: Mapping[str, Any]) -> None:
    """Remove `algorithm.rescale=false` in place from a custom algorithm, unless that defines the option itself."""
    algorithm = config.get("algorithm")
    if not isinstance(algorithm, dict) or algorithm.get("rescale") is not False:
        return
    if str(algorithm.get("_target_")).startswith("gossip."):  # `NEWER_OPTIONS` keeps the identity of these
        return
    target = own_files.find_target(algorithm)
    parameters, _ = _read_signature(target)
    if parameters is None:
        return
    bases = [base for base in getattr(target, "__mro__", ()) if not base.__module__.startswith("gossip.")]
    is_inherited = hasattr(target, "_rescales") and not any("rescale" in vars(base) for base in bases)
    if "rescale" not in parameters or is_inherited:
        del algorithm["rescale"]
