"""A custom algorithm inherits `rescale` from a built-in class or config file. Its stored runs lack that option if it was off."""

from collections.abc import Mapping
from typing import Any

from experiments.config import own_files
from experiments.config.validation.schema import _read_signature


def settle_default(config: Mapping[str, Any]) -> None:
    """State a custom algorithm's inherited `rescale` in place if its default is on, and else remove it unless it is true."""
    algorithm = config.get("algorithm")
    if not isinstance(algorithm, dict) or algorithm.get("rescale"):
        return
    if str(algorithm.get("_target_")).startswith("gossip."):  # `NEWER_OPTIONS` keeps the identity of these
        return
    target: Any = own_files.find_target(algorithm)
    parameters, _ = _read_signature(target)
    if parameters is None:
        return
    bases = [base for base in getattr(target, "__mro__", ()) if not base.__module__.startswith("gossip.")]
    is_inherited = hasattr(target, "_rescales") and not any("rescale" in vars(base) for base in bases)
    if is_inherited and "rescale" in parameters and target.rescale is None:
        algorithm.setdefault("rescale", None)
    elif "rescale" not in parameters or is_inherited:
        algorithm.pop("rescale", None)
