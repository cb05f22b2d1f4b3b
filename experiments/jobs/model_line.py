"""Describes a run's model and its learning rate schedule, for the line below the first."""

from collections.abc import Mapping

from experiments.data.protocols import Task, model_of
from experiments.record.files import printable
from experiments.record.provenance.effective import class_of
from experiments.run_config import RunConfig
from experiments.runners.setup import Setup

_NOT_SHOWN = ("kind", "token")  # the second is the password of a model hub


def describe_model_and_schedule(config: RunConfig, setup: Setup) -> str:
    return printable(f"model: {_describe_model(config, setup.task)}; schedule: {_describe_schedule(config)}", 1000)


def _describe_model(config: RunConfig, task: Task) -> str:
    node = config["task"].get("model")
    model = model_of(task)
    if isinstance(node, str) and model is not None:
        name = node
    elif isinstance(node, Mapping) and "_target_" in node:
        name = _name_with_options(node)
    else:
        name = "a vector" if model is None else type(model).__name__
    facts = [name]
    if model is not None:  # not from `task.initial()`, in which a user's task may draw random numbers
        facts.append(f"{sum(p.numel() for p in model.parameters() if p.requires_grad):,} parameters")
    if shapes := [" × ".join(map(str, shape)) or "1" for shape in getattr(task, "_input_shapes", ())]:
        facts.append(f"inputs of {' and '.join(dict.fromkeys(shapes))}")
    size = config["task"].get("size")
    if size and "standardise" in config["task"] and not any(shape.endswith(f"{size} × {size}") for shape in shapes):
        facts.append(f"from images of {size} × {size}")  # the task flattens them
    return ", ".join(facts)


def _describe_schedule(config: RunConfig) -> str:
    optimizer = config["algorithm"].get("optimizer")
    if not isinstance(optimizer, Mapping):
        optimizer = {}
    if config["scheduler"]:
        facts = [_name_with_options(config["scheduler"])]
    elif str(optimizer.get("_target_")).startswith("torch.optim."):
        facts = ["constant lr"]
    else:  # a user's optimizer or algorithm may bring its own
        facts = ["lr as the optimizer sets it"]
    if config.get("cosine_floor") and class_of(config["scheduler"]) == "CosineAnnealingLR":
        facts.append(f"down to {config['cosine_floor']:g} of the peak")
    unit = next((unit for unit in ("tokens", "steps") if config.get(f"warmup_{unit}") is not None), "epochs")
    if length := config.get(f"warmup_{unit}"):
        start = "" if config["warmup_from"] is None else f" from lr {config['warmup_from']:g}"
        facts.append(f"warm-up of {length:g} {unit}{start}")
    if optimizer.get("nesterov"):
        facts.append("Nesterov momentum")
    return ", ".join(facts)


def _name_with_options(node: Mapping[str, object]) -> str:
    shown = {key: value for key, value in node.items() if not key.startswith("_") and key not in _NOT_SHOWN}
    options = [f"{key}={class_of(value) or value}" for key, value in shown.items() if value not in (None, {})]
    return class_of(node) + (f"({', '.join(options)})" if options else "")
