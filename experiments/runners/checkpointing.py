"""What the command adds to the state of its workers in a checkpoint, under every clock."""

from collections.abc import Mapping, Sequence
from typing import Any

from torch import Tensor

from experiments.data.export_inputs import describe_inputs
from experiments.data.library_model import describe_library_model
from experiments.data.protocols import Task, layout_of, model_of
from experiments.record.settings import extract_identity
from experiments.run_config import RunConfig
from experiments.runners.data_progress import saved_stages
from experiments.runners.setup import Setup
from gossip.checkpoint.average import weigh_buffers
from gossip.checkpoint.description import describe_model
from gossip.checkpoint.lazy import load_tensors
from gossip.checkpoint.schema import explain_load_errors
from gossip.oracle.average_model import EstimatesStatistics, average_buffers
from gossip.oracle.buffers import WorkerBuffers, buffers_of, portable
from gossip.oracle.replica import copied
from gossip.state.layout import Layout


def gather_buffers(buffers: WorkerBuffers, net: Any, workers: Tensor) -> dict[str, Any]:
    """A checkpoint's "buffers", a dict for each worker, and their weights, if it has any. Every process must call it."""
    each = buffers.gather(net, workers) if buffers else []
    if not any(each):
        return {}
    if buffers.sample_weights is None:
        return {"buffers": portable(each)}
    return {"buffers": portable(each), "sample_weights": [float(weight) for weight in buffers.sample_weights]}


def restore_buffers(
    buffers: WorkerBuffers, state_dict: Mapping[str, Any], rows: Tensor, workers: Tensor, average: bool = False
) -> None:
    """Give this process's workers the buffers in these rows of a checkpoint, or the average of all its rows."""
    with explain_load_errors("buffers"):
        saved = load_tensors(state_dict.get("buffers", []))
        if not saved:
            return
        if average:
            # The table may have the present number of workers already.
            fields = {key: state_dict[key] for key in ("alive", "trainers", "sample_weights") if key in state_dict}
            buffers.load(workers, [buffers.pool(saved, weigh_buffers(fields | {"n": len(saved)}))] * len(rows))
        else:
            buffers.load(workers, [saved[row] for row in rows.tolist()])


def capture_average_buffers(task: Task) -> dict[str, Any]:
    """A checkpoint's "average_buffers", those of the last evaluation. An export may lack the data to estimate them again."""
    buffers = buffers_of(task)
    return {"average_buffers": portable(buffers.of_average)} if buffers.has_batchnorm else {}


def with_estimated_statistics(
    task: Task, weights: dict[str, Tensor], workers: Sequence[int], sample_weights: Sequence[float] | None = None
) -> dict[str, Tensor]:
    """The state dict of an average model, with BatchNorm's statistics estimated on these workers' training data."""
    if not isinstance(task, EstimatesStatistics) or (model := model_of(task)) is None:
        return weights
    model = copied(model, shared=())
    model.load_state_dict(weights)
    estimated = average_buffers(task, Layout.of(model).flatten(model).detach(), workers, weights=sample_weights)
    statistics = {model.get_buffer(name): b for name, b in estimated.items() if name.endswith(("_mean", "_var"))}
    slots = model.state_dict(keep_vars=True)  # a layer that is used twice has two names
    return {
        key: statistics.get(slots[key], value).to(value) if isinstance(value, Tensor) else value
        for key, value in weights.items()
    }


def describe_run(config: RunConfig, setup: Setup) -> dict[str, Any]:
    """The settings that a resume compares, and what an export needs to know."""
    attackers = [] if setup.attack is None else list(setup.attack.workers)
    library_fields = describe_library_model(model_of(setup.task), config["task"])
    if library_fields.keys() & {"transformers", "peft"}:
        library_fields["inputs"] = describe_inputs(setup.task, config["task"])
    return (
        {
            "run": extract_identity(config),
            "layout": _describe_layout(setup.task),
            "attackers": attackers,
            "personalized": setup.algorithm.personalizes,
        }
        | saved_stages(setup.task)
        | library_fields
    )


def _describe_layout(task: Task) -> dict[str, Any]:
    """The parameters of a task by name; without a layout, the whole row as "x"."""
    layout, model = layout_of(task), model_of(task)
    if layout is None:
        return describe_model([("x", task.initial())], [(1,)], None, ())
    known = {} if model is None else dict(model.named_parameters())
    if model is None or not known.keys() >= set(layout.names):
        return describe_model(layout.views(task.initial()).items(), layout.strides, None, ())
    return describe_model(
        [(name, known[name]) for name in layout.names], layout.strides, model, dict(model.named_buffers())
    )
