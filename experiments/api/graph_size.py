"""Finds the number of workers for a call of `experiments.run` that names a graph, but gives no `n`."""

import contextlib
import logging
from typing import Any

from hydra.errors import InstantiationException
from hydra.utils import instantiate
from omegaconf import OmegaConf

from experiments.config.resolving import _count_file_workers, _count_task_workers
from experiments.record.provenance.settings import flatten_config
from experiments.run_config import RunConfig

log = logging.getLogger(__name__)


def count_workers(config: RunConfig, algorithm: Any) -> int:
    """Return the number of workers of a call without `n`: that of a task FILE.py:NAME that has its own, or of the graph."""
    return _count_task_workers(OmegaConf.create({"task": config["task"]}), ()) or count_graph_workers(config, algorithm)


def count_graph_workers(config: RunConfig, algorithm: Any) -> int:
    """Return the size of a graph that does not follow `n`, such as the karate club or a file, or else the config's `n`."""
    n = config["n"]
    node = config["topology"] or {}
    target = str(node.get("_target_"))
    if not target.startswith("graphs.") or target not in flatten_config(config["schedule"] or {}).values():
        return n
    if "n" not in node:
        return instantiate(node).n
    size = _count_file_workers(OmegaConf.create({"topology": node, "n": n, "force": config["force"]}), ()) or n
    if size < n:  # a list of edges leaves the further workers isolated, which methods such as the all-reduce accept
        with contextlib.suppress(InstantiationException):
            method = instantiate(config["algorithm"]) if isinstance(algorithm, str) else algorithm
            if "contractive" not in method.requires and instantiate(node).n == n:
                log.warning("The run has %d workers, although the graph's file has %d. Pass n to choose.", n, size)
                return n
    return size
