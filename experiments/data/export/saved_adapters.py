"""Adjusts a task's LoRA model to match the checkpoint from which a run is resumed or exported."""

from collections.abc import Mapping
from typing import Any

from experiments._migrations.former_tasks import with_former_head
from experiments.data.models import lora
from experiments.data.protocols import Task, layout_of, model_of
from experiments.data.supervised.task import Supervised
from gossip.checkpoint.lazy import load_tensors


def fit_to_checkpoint(task: Task, table: Mapping[str, Any]) -> Task:
    """Load a checkpoint's frozen LoRA factors into the task and return it. A different seed would have drawn different ones.

    If the checkpoint was trained with a frozen head, the task gets such a head.
    """
    saved = [entry["name"] for entry in (table.get("layout") or {}).get("parameters", ())]
    if saved and isinstance(task, Supervised) and _list_trained(task) != saved:
        with_frozen_head = with_former_head(task)
        if _list_trained(with_frozen_head) == saved:
            task = with_frozen_head
    model = model_of(task)
    if model is not None:
        lora.load_frozen_factors(model, load_tensors(table.get("frozen_factors", {})))
    return task


def _list_trained(task: Task) -> list[str]:
    layout = layout_of(task)
    return [] if layout is None else list(layout.names)
