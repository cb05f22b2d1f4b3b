"""The number of workers of `topology=file`, for a command that does not give `n`."""

import warnings
from collections.abc import Sequence
from typing import Any

from omegaconf import DictConfig, OmegaConf


def count_workers(config: DictConfig, given: Sequence[str]) -> int | None:
    """How many workers the topology's file names; None if there is no such file, or if n is settled otherwise."""
    keys = {word.lstrip("+").partition("=")[0] for word in given}
    if OmegaConf.select(config, "topology._target_") != "graphs.from_file" or keys & {"n", "topology.n"}:
        return None
    if config.force:  # it lets workers without edges train
        return None
    import graphs  # here, as it imports torch, which --help does not need

    node: Any = OmegaConf.to_container(config.topology, resolve=True, throw_on_missing=False)
    options = {key: value for key, value in node.items() if not key.startswith("_")}
    try:
        with warnings.catch_warnings(action="ignore"):
            return graphs.from_file(**options | {"n": None, "renumber": True}).n
    except (ValueError, TypeError, OSError):  # the run reads the file again, and reports what is wrong
        return None
