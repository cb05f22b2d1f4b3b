"""Makes a task's model with adapters fit the checkpoint from which a run is resumed or exported."""

import contextlib
from collections.abc import Callable, Mapping
from typing import Any

from experiments.data import lora
from experiments.data.protocols import Task, layout_of, model_of
from experiments.record.files import resolve_latest
from gossip import checkpoint
from gossip.checkpoint.lazy import load_tensors
from gossip.checkpoint.live_files import list_live_files


def read_resumed_table(resume: str | None) -> Mapping[str, Any]:
    """The checkpoint that `resume` names; empty if it cannot be read, which the resume reports."""
    if resume is None:
        return {}
    with contextlib.suppress(OSError, ValueError):
        path = resolve_latest(resume)
        folder = path.parent if path.suffix == ".pt" else path
        files = [*list_live_files(folder).values(), folder / "checkpoint.pt"]
        return checkpoint.read(files[0], lazy=True)
    return {}


def make_task_as_saved(make: Callable[[Any], Task], node: Any, table: Mapping[str, Any]) -> Task:
    """The task `make(node)`, but with the frozen head of 0.6.0 if the checkpoint was trained with that."""
    task = make(node)
    saved = [entry["name"] for entry in (table.get("layout") or {}).get("parameters", ())]
    if not saved or not isinstance(node, Mapping) or node.get("lora") is None or _list_trained(task) == saved:
        return task
    former = make({**node, "lora": lora.with_former_head(node["lora"])})
    return former if _list_trained(former) == saved else task


def _list_trained(task: Task) -> list[str]:
    layout = layout_of(task)
    return [] if layout is None else list(layout.names)


def restore_frozen_factors(task: Task, table: Mapping[str, Any]) -> None:
    """Give the task's adapters the frozen factors of the checkpoint. They are random, so the seed may have drawn others."""
    model = model_of(task)
    if model is not None and "frozen_factors" in table:
        lora.load_frozen_factors(model, load_tensors(table["frozen_factors"]))
