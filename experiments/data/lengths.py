"""Converts training lengths from epochs or tokens to local steps. Epochs and tokens are counted over all workers together."""

import math
from collections.abc import Callable

from experiments.data.protocols import Task, batch_and_size, tokens_per_step
from experiments.run_config import RunConfig


def steps_per_epoch(task: Task, option: str) -> float:
    """Return the number of local steps per epoch, N / (n b), without rounding.

    Raises:
        ValueError: if the task has no fixed number of samples. The message names `option`.
    """
    batch, size = batch_and_size(task)
    if not size or not batch:
        raise ValueError(
            f"{option} counts epochs, but the task {type(task).__name__} has no fixed number of samples. Specify lengths in "
            "rounds or steps, or add the attributes size and batch_size to the task."
        )
    return size / (task.n * batch)


def convert_to_steps(task: Task, name: str, length: float) -> float:
    """Convert the value of an option in epochs or tokens to local steps, without rounding."""
    option = f"{name}={length:g}"
    if "tokens" not in name:
        return length * steps_per_epoch(task, option)
    if not (tokens := tokens_per_step(task)):
        raise ValueError(
            f"{option} counts tokens, but this task does not predict a fixed number of tokens per step. Specify lengths in "
            "rounds, steps or epochs, or add the attributes batch_size and tokens_per_sample to the task."
        )
    return length / tokens


def round_up_steps(epochs: float, per_epoch: float = 1) -> int:
    """Return the smallest number of steps, at least 1, that completes `epochs` epochs of `per_epoch` steps.

    >>> round_up_steps(300, 50_000 / (8 * 128)), round_up_steps(1.1, 100)
    (14649, 110)
    """
    return max(1, math.ceil(round(epochs * per_epoch, 6)))


def count_warmup_steps(config: RunConfig, task: Task, stretch: Callable[[float], float] = float) -> float:
    """Return the length of the warm-up in local steps, without rounding.

    If workers are sometimes idle, `stretch` converts the steps that an average worker takes to the steps of the run.
    """
    if (tokens := config.get("warmup_tokens")) is not None:
        return stretch(convert_to_steps(task, "warmup_tokens", tokens)) if tokens else 0
    if (steps := config.get("warmup_steps")) is not None:
        return steps
    epochs = config["warmup_epochs"]
    return stretch(convert_to_steps(task, "warmup_epochs", epochs)) if epochs else 0
