"""The compressor of an algorithm whose paper has none, such as DiLoCo.

A sweep names one compressor for all its algorithms. Such an algorithm uses it unless its own checks refuse that, and then runs
without. Either way the run says so, as versions before 0.3.0 never used it.
"""

import warnings
from collections.abc import Mapping
from typing import Any

from hydra.utils import instantiate

from experiments.config import own_files
from experiments.record.effective import IDENTITY, class_of
from experiments.run_config import RunConfig


def applies_to(config: RunConfig) -> bool:
    """Whether the algorithm of a config has an optional compressor."""
    node = config.get("algorithm")
    if not isinstance(node, Mapping) or "compressor" not in node:
        return False
    cls = own_files.find_algorithm_class(node)
    return cls is not None and cls.compression_is_optional is True


def with_compressor(config: RunConfig, compressor: Any) -> RunConfig:
    """The config whose algorithm has this compressor."""
    return {**config, "algorithm": config["algorithm"] | {"compressor": dict(compressor)}}


def drop_if_refused(config: RunConfig, objects: Mapping[str, Any] | None = None) -> RunConfig:
    """The config without an optional compressor that its run cannot take. `objects` are parts that exist, as for `build`."""
    if _is_identity((config.get("algorithm") or {}).get("compressor")) or not applies_to(config):
        return config
    return with_compressor(config, IDENTITY) if _find_refusal(config, objects) else config


def describe(config: RunConfig) -> str:
    """A sentence on whether an optional compressor is used; empty if the run names none."""
    named: Any = config.get("compressor")
    if _is_identity(named) or not applies_to(config):
        return ""
    name, compressor = class_of(config["algorithm"]), named.get("_file_") or named.get("_target_")
    if not _is_identity(config["algorithm"]["compressor"]):
        return f"{name} compresses its messages by {compressor}. For {name} as in its paper, give compressor=identity"
    if refusal := _find_refusal(with_compressor(config, named)):
        return f"{name} takes no compressor here, so {compressor} is not used. With one: {refusal.partition('. ')[0]}"
    return f"{name} has no compressor here, so {compressor} is not used. A resumed run or sweep keeps its uncompressed messages"


def _is_identity(node: Any) -> bool:
    return not isinstance(node, Mapping) or node.get("_target_") == IDENTITY["_target_"]


def _find_refusal(config: RunConfig, objects: Mapping[str, Any] | None = None) -> str:
    """Why the run is refused because of its compressor; empty if it is not."""
    from experiments.runners.building import check_parts  # here, as --help does not need torch

    def error_of(check: Any, *arguments: Any) -> str:
        try:
            with warnings.catch_warnings(action="ignore"):
                check(*arguments)
        except Exception as error:  # `build` raises those that remain
            return str(error.__cause__ or error)
        return ""

    unforced: RunConfig = {**config, "force": False}
    error = error_of(check_parts, unforced, objects)
    if not error or error_of(instantiate, config["algorithm"]["compressor"]):
        return ""
    return "" if error == error_of(check_parts, with_compressor(unforced, IDENTITY), objects) else error
