"""The fields that `gossip-sgd train` saves besides the workers' state: model buffers and a description of the run."""

import logging
from collections.abc import Mapping, Sequence
from typing import Any

from torch import Tensor

from experiments.data.export.preprocessing import describe_inputs
from experiments.data.models.serialization import describe_library_model
from experiments.data.protocols import HasOracle, Task, layout_of, model_of, supports
from experiments.record.provenance.bytecode import PYTHON
from experiments.record.provenance.settings import extract_identity
from experiments.run_config import RunConfig
from experiments.runners.data_progress import saved_stages
from experiments.runners.setup import Setup
from gossip.checkpoint.description import describe_model
from gossip.checkpoint.lazy import load_tensors
from gossip.checkpoint.schema import explain_load_errors
from gossip.oracle.buffers import WorkerBuffers, buffers_of, portable
from gossip.oracle.gradients import Oracle
from gossip.oracle.prediction.average_model import EstimatesStatistics, average_buffers
from gossip.oracle.replica import copied
from gossip.state.layout import Layout

log = logging.getLogger(__name__)


def gather_buffers(buffers: WorkerBuffers, net: Any, workers: Tensor) -> dict[str, Any]:
    """Gather the checkpoint fields "buffers" (one dict per worker) and "sample_weights". Every process must call this.

    The result is empty if the model has no buffers, and omits the weights if there are none.
    """
    worker_buffers = buffers.gather(net, workers) if buffers else []
    if not any(worker_buffers):
        return {}
    if buffers.sample_weights is None:
        return {"buffers": portable(worker_buffers)}
    return {"buffers": portable(worker_buffers), "sample_weights": [float(weight) for weight in buffers.sample_weights]}


def restore_buffers(
    buffers: WorkerBuffers, state_dict: Mapping[str, Any], rows: Tensor, workers: Tensor, average: bool = False
) -> None:
    """Load the buffers at the indices `rows` of a checkpoint into `workers`. With `average`, load the average of all instead."""
    with explain_load_errors("buffers"):
        saved = load_tensors(state_dict.get("buffers", []))
        if not saved:
            return
        if average:
            pooled = buffers.pool(saved, state_dict["buffer_weights"])  # from `reshard`
            buffers.load(workers, [pooled] * len(rows))
        else:
            buffers.load(workers, [saved[row] for row in rows.tolist()])


def capture_average_buffers(task: Task) -> dict[str, Any]:
    """Return the checkpoint field "average_buffers": the averaged model's buffers at the last evaluation, if it has BatchNorm.

    They are saved because an export may lack the data to estimate them again.
    """
    buffers = buffers_of(task)
    return {"average_buffers": portable(buffers.of_average)} if buffers.has_batchnorm else {}


def with_estimated_statistics(
    task: Task, weights: dict[str, Tensor], workers: Sequence[int], sample_weights: Sequence[float] | None = None
) -> dict[str, Tensor]:
    """Return the state dict `weights` with its BatchNorm statistics re-estimated on the training data of `workers`."""
    if not isinstance(task, EstimatesStatistics) or (model := model_of(task)) is None:
        return weights
    model = copied(model, shared=())
    model.load_state_dict(weights)
    estimated = average_buffers(task, Layout.of(model).flatten(model).detach(), workers, weights=sample_weights)
    statistics = {
        model.get_buffer(name): buffer for name, buffer in estimated.items() if name.endswith(("_mean", "_var"))
    }
    model_tensors = model.state_dict(keep_vars=True)  # a layer that is used twice has two names
    return {
        key: statistics.get(model_tensors[key], value).to(value) if isinstance(value, Tensor) else value
        for key, value in weights.items()
    }


def describe_run(config: RunConfig, setup: Setup) -> dict[str, Any]:
    """Return a checkpoint's metadata: the settings that are compared on resume, and what is needed to export the model."""
    attackers = [] if setup.attack is None else list(setup.attack.workers)
    library_fields = describe_library_model(model_of(setup.task), config["task"])
    if library_fields.keys() & {"transformers", "peft"}:
        library_fields["inputs"] = describe_inputs(setup.task, config["task"])
    fields = {
        "run": extract_identity(config),
        "python": PYTHON,  # whose bytecode that identity may hash
        "layout": _describe_layout(setup.task),
        "attackers": attackers,
        "personalized": setup.algorithm.personalizes,
    }
    if supports(setup.task, HasOracle):
        paths = setup.task.oracle.paths
        fields["gradient_paths"] = paths.capture_verdicts()
        if config.get("compile"):
            fields["compiled"] = paths.compiler.is_compiled
    return fields | saved_stages(setup.task) | library_fields


def keep_gradient_path(oracle: Oracle, config: RunConfig, saved: Mapping[str, Any]) -> None:
    """Let a resumed run take the paths that the saved run took, compiled or not, unless the option `compile` has changed."""
    if ((saved.get("run") or {}).get("compile") or False) != config["compile"]:
        return
    if "gradient_paths" in saved:
        oracle.paths.restore_verdicts(saved["gradient_paths"])
    if "compiled" in saved:
        log.info("gradients are %scompiled, as in the resumed run", "" if saved["compiled"] else "not ")
        oracle.paths.compiler.follow(bool(saved["compiled"]))


def _describe_layout(task: Task) -> dict[str, Any]:
    """Describe the task's named parameters. A task without a layout has a single flat parameter called "x"."""
    layout = layout_of(task)
    model = model_of(task)
    if layout is None:
        return describe_model([("x", task.initial())], [(1,)], None, ())
    parameters = {} if model is None else dict(model.named_parameters())
    if model is None or not parameters.keys() >= set(layout.names):
        return describe_model(layout.views(task.initial()).items(), layout.strides, None, ())
    return describe_model(
        [(name, parameters[name]) for name in layout.names], layout.strides, model, dict(model.named_buffers())
    )
