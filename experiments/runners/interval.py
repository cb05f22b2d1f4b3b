"""Counts the local steps of a run. With an `interval`, they follow from the cost model and differ between workers.

The workers' mean number of steps includes those that a dead worker misses. With random step times, `epochs` and `tokens` give
all seeds the rounds that seed 0 needs.

Faster workers weigh more, except under `KGT`, `ExactDiffusion`, `EXTRA` and `LEAD`. The last three do not correct for it under
`wrap`, where a worker does not know the others' steps. `overlap` covers the whole round. In a scheduler's config,
`${gossip.steps:}` is the length of the run.
"""

import contextlib
import hashlib
import json
import math
import os
from collections.abc import Hashable, Iterator
from functools import lru_cache
from typing import TYPE_CHECKING, Any

from hydra.errors import InstantiationException
from hydra.utils import instantiate
from omegaconf import DictConfig, OmegaConf

from experiments.run_config import RunConfig, resolve_target

if TYPE_CHECKING:
    from gossip.cost.intervals import Intervals


def has_simulated_interval(config: RunConfig) -> bool:
    """Return whether the config has a valid `interval` and a cost model that simulates the duration of steps.

    Under the live clock, the interval only spaces the exchanges, and a round stays n steps.
    """
    if (config.get("clock") or {}).get("kind") == "live":
        return False
    return 0 < (config.get("interval") or 0) < math.inf and bool(config.get("cost"))


def plan_intervals(config: RunConfig, batches: int | None = None, nominal: bool = False) -> "Intervals":
    """Return the plan of how many steps each worker takes in each round. The config must satisfy `has_simulated_interval`.

    Args:
        batches: the number of batches per local step. Defaults to `accumulate`, or to 1 with full batches.
        nominal: draw random step times with seed 0. Lengths that are written into a config use this, because the configs of one
            setting must differ only in their seeds.
    """
    cost: Any = config["cost"]
    if isinstance(cost, DictConfig):
        cost = OmegaConf.to_container(cost, resolve=True)
    if "work" in cost:  # without the links, which may need the topology
        cost = {"_target_": "gossip.Cost", "work": cost["work"]}
    if batches is None:
        batches = 1 if config["batch"] is None else config["accumulate"]
    cost_json = json.dumps(_with_seed_0(cost) if nominal else cost)
    return _plan_intervals(cost_json, batches, config["n"], config["interval"], tuple(_list_versions(cost)))


@lru_cache(maxsize=8)
def _plan_intervals(cost: str, batches: int, n: int, interval: float, versions: tuple[Hashable, ...]) -> "Intervals":
    from gossip.cost.intervals import Intervals  # here, as it imports torch, which --help does not need

    return Intervals(instantiate(json.loads(cost)).with_batches(batches).work, n, interval)


def _list_versions(node: Any, key: str = "") -> Iterator[Hashable]:
    """Yield cache keys for the code and the files that a config node refers to, such as a trace of step times."""
    if isinstance(node, dict):
        for inner, value in node.items():
            yield from _list_versions(value, inner)
    elif key == "_target_":
        with contextlib.suppress(ImportError, AttributeError, ValueError):  # `instantiate` reports it
            yield resolve_target(node)
    elif isinstance(node, str) and os.path.isfile(path := os.path.expanduser(node)):
        with open(path, "rb") as file:
            yield hashlib.file_digest(file, "sha256").hexdigest()


def _with_seed_0(node: Any) -> Any:
    if not isinstance(node, dict):
        return node
    return {key: 0 if key == "seed" else _with_seed_0(value) for key, value in node.items()}


def count_steps(config: RunConfig, batches: int | None = None, nominal: bool = True) -> int:
    """Return the number of local steps of a run. With an `interval`, return the mean over the workers, rounded down.

    See `plan_intervals` for the arguments.

    >>> from experiments.runners.interval import count_steps
    >>> cost = {"work": {"_target_": "gossip.work.Constant", "seconds": [1.0, 3.0]}}
    >>> count_steps({"rounds": 10, "local_steps": 1, "n": 2, "interval": 6.0, "cost": cost}, batches=1)
    40
    """
    if not has_simulated_interval(config):
        return config["rounds"] * config["local_steps"]
    worker_steps = plan_intervals(config, batches, nominal).count_steps(max(0, config["rounds"]))
    return int(worker_steps.sum()) // config["n"]


def resolve_steps(*, _root_: Any) -> int:
    """Resolve the interpolation `${gossip.steps:}` to the run's number of local steps."""
    try:
        return count_steps(_root_)
    except InstantiationException, ValueError:  # the cost is invalid, which building the run reports more clearly
        return _root_["rounds"]
