"""Deprecated per-example clipping, as in 0.3.0, for algorithms that have `batch` and `clip` but do not set `adds_noise`."""

import dataclasses
import warnings
from typing import Any

from experiments.data.protocols import ClipsExamples, HasOracle, Task, batch_and_size, supports
from gossip.accumulation import Accumulated, batches_per_step
from gossip.privacy import has_undeclared_clipping


def clip_if_undeclared(task: Task, algorithm: Any) -> tuple[Task, Any]:
    """Enable per-example clipping for an algorithm that has the options `batch` and `clip` but does not set `adds_noise`.

    Return the clipping task, and the algorithm with `batch` set to the number of examples in a step. Both are unchanged if the
    task cannot clip this way: version 0.4.0 allowed that, and `prepare_run` warns about it.
    """
    if not has_undeclared_clipping(algorithm):
        return task, algorithm
    size, _ = batch_and_size(task)
    batch = algorithm.batch
    if not isinstance(task, Accumulated) and batch * batches_per_step(task) == size:
        batch = size
    if supports(task, ClipsExamples):
        try:
            task = task.with_clipped_examples(algorithm.clip, batch)
        except ValueError:
            return task, algorithm
    elif supports(task, HasOracle) and size == batch:
        task.oracle.clip = algorithm.clip
    else:
        return task, algorithm
    warnings.warn(
        f"{type(algorithm).__name__} gets per-example clipping only because it has the options batch and clip, which is "
        "deprecated. Set adds_noise = True in the class to keep the clipping, or adds_noise = False to disable it.",
        DeprecationWarning,
        stacklevel=2,
    )
    if batch != algorithm.batch:
        algorithm = dataclasses.replace(algorithm, batch=batch)
    return task, algorithm
