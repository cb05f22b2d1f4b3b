"""Describes the samples and the loss of a task that `experiments.run` has built."""

import inspect
from typing import Any

import torch

from experiments.data.sampling.sources import Tensors
from experiments.data.supervised import intake
from experiments.record.provenance.python_objects import describe_object, hash_tensors
from gossip.oracle.calls import tensors


def hash_samples(task: Any) -> dict[str, Any]:
    """Hash the task's data: all samples if they are in memory, or a subset if they are loaded batch by batch."""
    sets = task.train, task.test
    if all(isinstance(samples, Tensors) for samples in sets):
        return {"data": hash_tensors(*tensors([(samples.inputs, samples.targets) for samples in sets]))}
    return {"samples": "".join(map(intake.fingerprint, sets))}


def describe_loss(loss: Any) -> Any:
    """Describe a loss with its settings, such as `label_smoothing`, which torch leaves out of a module's text."""
    if not isinstance(loss, torch.nn.Module):
        return describe_object(loss)
    defaults = {name: each.default for name, each in inspect.signature(type(loss).__init__).parameters.items()}
    settings = {name: getattr(loss, name, None) for name in defaults}
    plain = {name: value for name, value in settings.items() if isinstance(value, str | int | float)}
    return describe_object(loss) | describe_object(
        {name: value for name, value in plain.items() if value != defaults[name]}
    )
