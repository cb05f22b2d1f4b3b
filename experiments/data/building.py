"""Builds the task of a config."""

from collections.abc import Mapping
from typing import Any

from hydra.utils import instantiate
from omegaconf import OmegaConf

from experiments.data.progress import with_progress
from experiments.data.protocols import Task
from experiments.data.supervised.held_out import hold_out
from gossip.accumulation import with_accumulation


def task_of(config: Mapping[str, Any], task: Task | None = None) -> Task:
    """The task of a config, or the one that is given, without the samples that it holds out, and with its `accumulate`.

    If the config resumes a run, the task's batches go on where those of that run have ended.
    """
    if task is None:
        task = instantiate(OmegaConf.create({"task": config["task"]}).task)  # errors name the key
    if task.n != config["n"]:
        raise ValueError(
            f"n={config['n']} and the task has {task.n} workers. Both must be the same. Leave task.n=${{n}} as it is."
        )
    hold_out(task, config["validation"], config["worker_tests"], config["seed"])
    return with_progress(with_accumulation(task, config.get("accumulate", 1)), config)
