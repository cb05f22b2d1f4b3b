"""What the command adds to the state of its workers in a checkpoint, under every clock."""

from collections.abc import Mapping
from typing import Any

from torch import nn

from experiments.record.settings import identity
from gossip.checkpoint.description import describe


def model_of(task: Any) -> nn.Module | None:
    """The torch module of a task, if it has one."""
    model = getattr(getattr(task, "oracle", task), "model", None)
    return model if isinstance(model, nn.Module) else None


def run_fields(config: Mapping[str, Any], setup: Any) -> dict[str, Any]:
    """The settings that a resume compares, and what an export needs to know."""
    attackers = [] if setup.attack is None else list(setup.attack.workers)
    return {
        "run": identity(config),
        "layout": _described(setup.task),
        "attackers": attackers,
        "personalized": setup.algorithm.personalizes,
    }


def _described(task: Any) -> dict[str, Any]:
    """The parameters of a task by name; without a layout, the whole row as "x"."""
    layout, model = getattr(task, "layout", None), model_of(task)
    if layout is None:
        return describe([("x", task.initial())], [(1,)], None, ())
    known = {} if model is None else dict(model.named_parameters())
    if model is None or not known.keys() >= set(layout.names):
        return describe(layout.views(task.initial()).items(), layout.strides, None, ())
    return describe([(name, known[name]) for name in layout.names], layout.strides, model, dict(model.named_buffers()))
