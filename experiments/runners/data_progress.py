"""Tracks how much data a saved run has consumed, so that it can resume with another batch, `accumulate`, `local_steps` or n."""

import copy
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from experiments.data.protocols import HasBatches, HasPartition, Task, batch_and_size, supports, tokens_per_step
from experiments.data.sampling.batches import Batches
from experiments.data.sampling.resumed_batches import ContinuedBatches, Stage
from experiments.data.sampling.sources import Stream
from experiments.record.files import resolve_latest
from experiments.record.provenance.effective import is_simulated_live
from experiments.run_config import RunConfig
from experiments.runners.interval import has_simulated_interval, plan_intervals
from gossip import checkpoint
from gossip.accumulation import batches_per_step
from gossip.checkpoint.live_files import count_saved_steps, list_live_files, name_live_file


class Progress(NamedTuple):
    """The data that a run consumed before it was resumed.

    Attributes:
        stages: the periods of constant batching, including the current one. There is only one if the batching never changed.
        surplus: the `samples`, `epoch` and `tokens` consumed, minus what the same steps would consume at the current batch size.
    """

    stages: list[Stage]
    surplus: dict[str, float]


def read_progress(config: RunConfig, task: Task) -> Progress | None:
    """Read how much data the resumed run has consumed. Return None for a new run, or a checkpoint that cannot be resumed."""
    batch, dataset_size = batch_and_size(task)
    if config.get("resume") is None or not batch:
        return None
    try:
        folder = resolve_latest(config["resume"])
        if folder.suffix == ".pt":
            folder = folder.parent
        state_dict, saved_config = _read_checkpoint(folder, config)
        saved_n = int(state_dict["n"])
        saved_work = dict(state_dict.get("worked") or {})
        end, begin = _count_steps(state_dict, saved_config, config, batches_per_step(task))
    except OSError, ValueError, KeyError, TypeError:
        return None
    if saved_n != task.n and not config["resume_average"]:
        return None
    saved_batch = _find_saved_batch_size(saved_config, config, task)
    stages = [Stage(*stage) for stage in state_dict.get("stages") or [(saved_n, saved_batch, [0], [])]]
    ended = [*stages[:-1], stages[-1]._replace(end=end)]
    current_batch = 0 if _batch_option(config) is None else int(batch)
    current = Stage(task.n, current_batch, begin, [])
    if (current.n, current.batch, begin) != (saved_n, stages[-1].batch, end):
        stages = [*ended, current]

    # A checkpoint, such as that of a live run, may lack some of these counts, which are then reconstructed.
    drawn = [float(stage.steps.mean()) * (stage.batch or (dataset_size or 0) / stage.n) for stage in ended]
    steps = float(np.mean(begin))
    if "steps_taken" in state_dict and any(end):  # count only the steps in which a worker was active
        steps *= float(np.mean(state_dict["steps_taken"]) / np.mean(end))
    estimated_samples = sum(drawn) if len(stages) > 1 else steps * batch
    samples = saved_work.get("samples", estimated_samples)
    if "epoch" in saved_work and dataset_size:
        total_samples = saved_work["epoch"] * dataset_size
    else:
        total_samples = samples * saved_n
    surplus = {"samples": samples - steps * batch}
    if dataset_size:
        surplus["epoch"] = (total_samples - steps * batch * task.n) / dataset_size
    if tokens := tokens_per_step(task):
        estimated_tokens = round(total_samples * tokens / (task.n * batch))
        surplus["tokens"] = saved_work.get("tokens", estimated_tokens) - steps * tokens
    return Progress(stages, {axis: 0.0 if abs(value) < 1e-9 else value for axis, value in surplus.items()})


def _read_checkpoint(folder: Path, config: RunConfig) -> tuple[dict[str, Any], Mapping[str, Any]]:
    """Return a saved run's checkpoint and config. For a live run, add the step counts of all workers to the checkpoint."""
    if (config.get("clock") or {}).get("kind") == "live" and not is_simulated_live(config):
        files = list_live_files(folder) or {0: name_live_file(folder, 0)}
        state_dicts = {worker: checkpoint.read(file, lazy=True) for worker, file in files.items()}
        state_dict = state_dicts[min(state_dicts)] | {"trace": {"steps": count_saved_steps(state_dicts, config["n"])}}
    else:
        state_dict = checkpoint.read(folder / "checkpoint.pt", lazy=True)
    if state_dict.get("run"):
        return state_dict, state_dict["run"]
    if not (record := folder / "metrics.jsonl").exists():
        return state_dict, config
    with record.open(encoding="utf-8") as lines:
        return state_dict, json.loads(lines.readline())["config"]


def _count_steps(
    state_dict: Mapping[str, Any], saved_config: Mapping[str, Any], config: RunConfig, batches: int
) -> tuple[list[int], list[int]]:
    """Return the index of the workers' next step twice: as the saved run counts it, and as the resumed run does."""
    if "trace" in state_dict:
        steps = [int(count) for count in state_dict["trace"]["steps"]]
        if len(steps) == config["n"]:
            return steps, steps
        return steps, [round(np.mean(steps))]
    if "worker_steps" in state_dict and has_simulated_interval(config):
        return state_dict["worker_steps"], plan_intervals(config, batches).count_steps(state_dict["round"]).tolist()
    return [state_dict["round"] * saved_config["local_steps"]], [state_dict["round"] * config["local_steps"]]


def _batch_option(config: Mapping[str, Any]) -> int | None:
    return (config.get("task") or {}).get("batch", config.get("batch"))


def _find_saved_batch_size(saved_config: Mapping[str, Any], config: RunConfig, task: Task) -> int:
    """Return the number of samples per worker and step in the saved run, or 0 for full batches."""
    if (batch := _batch_option(saved_config)) is None:
        return 0
    current_batch = int(batch_and_size(task)[0] or 0)
    if (batch, saved_config.get("accumulate", 1)) == (_batch_option(config), config.get("accumulate", 1)):
        return current_batch
    task_batch = current_batch // config.get("accumulate", 1)
    follows_option = _batch_option(config) in (task_batch, None)  # a custom task may set its batch size itself
    return (batch if follows_option else task_batch) * saved_config.get("accumulate", 1)


def with_progress(task: Task, config: RunConfig) -> Task:
    """Return a task whose batches continue where the resumed run stopped. `task` is not modified."""
    progress = read_progress(config, task)
    if progress is None or len(progress.stages) == 1:
        return task
    continued: Any = copy.copy(task)
    continued.resumed_progress = progress
    if isinstance(getattr(task, "train", None), Stream):
        continued.train = continued.train.continued(progress.stages)
    elif supports(task, HasBatches) and isinstance(task.batches, Batches) and supports(task, HasPartition):
        plain = task.batches.plain if isinstance(task.batches, ContinuedBatches) else task.batches
        # With noise for privacy or with attackers, it matters which worker has a sample.
        may_redistribute = not (config.get("attack") or (config.get("algorithm") or {}).get("sigma"))
        if progress.stages[-1].batch and plain.batch:
            continued.batches = ContinuedBatches(plain, task.partition, progress.stages, may_redistribute)
    return continued


def saved_stages(task: Task) -> dict[str, list[list[Any]]]:
    """Return the checkpoint field "stages", the task's history of batch settings, or {} if they never changed."""
    progress = getattr(task, "resumed_progress", None)
    return {} if progress is None else {"stages": [list(stage) for stage in progress.stages]}


def add_surplus(task: Task, work: Mapping[str, float]) -> dict[str, float]:
    """Correct the sample, epoch and token counts in `work` for steps taken with other batch settings before a resume."""
    progress = getattr(task, "resumed_progress", None)
    surplus = {} if progress is None else progress.surplus
    return {axis: value + surplus.get(axis, 0) for axis, value in work.items()}
