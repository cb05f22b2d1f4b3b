"""Makes a task's model with adapters fit the checkpoint from which a run is resumed or exported."""

from collections.abc import Callable, Mapping
from typing import Any

from experiments.data import lora
from experiments.data.protocols import Task, layout_of, model_of
from gossip.checkpoint.lazy import load_tensors


def fit_to_checkpoint(
    task: Task, table: Mapping[str, Any], node: Mapping[str, Any] | None, make: Callable[[Any], Task]
) -> Task:
    """Return the task with the frozen factors of the checkpoint, as another seed may have drawn other ones.

    If the checkpoint was trained with a frozen head, as in 0.6.0, the task is built again with such a head.

    Args:
        node: the config from which `make` has built the task; None if the task was built in another way.
    """
    saved = [entry["name"] for entry in (table.get("layout") or {}).get("parameters", ())]
    if saved and node is not None and node.get("lora") is not None and _list_trained(task) != saved:
        former = make({**node, "lora": lora.with_former_head(node["lora"])})
        if _list_trained(former) == saved:
            task = former
    model = model_of(task)
    if model is not None:
        lora.load_frozen_factors(model, load_tensors(table.get("frozen_factors", {})))
    return task


def _list_trained(task: Task) -> list[str]:
    layout = layout_of(task)
    return [] if layout is None else list(layout.names)
