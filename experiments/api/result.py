"""The result of `experiments.run`: the run's record, its models, and an HTML summary for notebooks."""

import contextlib
import copy
import html
import io
import json
import logging
import operator
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cached_property, partial, wraps
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple

import torch
from hydra.utils import instantiate
from torch import Tensor, nn

from experiments.comparison.selection.labels import text_of
from experiments.comparison.selection.stated import NAME
from experiments.data.protocols import NormalisesInputs, ScalesInputs, layout_of, model_of, supports
from experiments.data.sampling.sources import Loaded, Stream
from experiments.record import records
from experiments.record.evaluation.directions import Directions
from experiments.record.evaluation.divergence import find_final_values
from experiments.record.provenance.settings import LABELS
from experiments.record.reporting.setup import format_setup
from experiments.runners.trainer import MODEL_WORKERS
from gossip import Layout, devices
from gossip.oracle.audit.isolation import list_reachable, restoring_globals
from gossip.oracle.buffers import WorkerBuffers, buffers_of, portable
from gossip.oracle.calls import mapped
from gossip.oracle.prediction.average_model import average_buffers
from gossip.oracle.replica import Buffers, assign, copied
from gossip.state.contributors import Contributors
from graphs.hints import AttributeHints

if TYPE_CHECKING:
    import pandas
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

log = logging.getLogger(__name__)


# The two hooks below are pickled by name with `Result.model`, so renaming them would break saved models.
def _scaled(
    scale: float, module: nn.Module, inputs: tuple[Tensor, ...], raw: torch.dtype = torch.uint8
) -> tuple[Tensor, ...]:
    """Cast raw inputs, by default uint8, to the model's dtype and multiply them by `scale`, as in training."""
    dtype = next(module.parameters()).dtype
    return tuple(
        x.to(dtype) * scale if x.dtype == raw or (x.is_floating_point() and raw.is_floating_point) else x
        for x in inputs
    )


def _normalised(normalise: Callable[[Tensor], Tensor], _: nn.Module, inputs: tuple[Tensor, ...]) -> Tensor:
    return normalise(*inputs)


def _accept_y_first[**P](plot: Callable[P, "Figure"]) -> Callable[P, "Figure"]:
    """Read plot("loss", x="megabytes") as it is meant, although the first parameter is x."""

    @wraps(plot)
    def plot_y_first(*args: Any, **kwargs: Any) -> "Figure":
        if len(args) == 2 and "x" in kwargs and "y" not in kwargs:
            log.warning("plot reads its first argument as y=%r, because x= is given too.", args[1])
            kwargs["y"] = args[1]
            args = args[:1]
        return plot(*args, **kwargs)

    return plot_y_first


class _Template(NamedTuple):
    """The parts of a task that turn a row of parameters into a module. Results are pickled with it, by name."""

    module: nn.Module  # on the CPU in the results of a sweep
    layout: Layout
    like: Tensor  # empty, with the parameters' dtype and device
    input_hooks: list[Callable[..., Any]]

    def build(self, parameters: Tensor, buffers: Buffers) -> nn.Module:
        module = copied(self.module, shared=())
        if not self.like.is_cpu:
            module.to(self.like.device)
            buffers = mapped(lambda b: b.to(self.like.device), buffers)
        assign(module, buffers)
        with torch.no_grad():
            for name, values in self.layout.views(parameters.to(self.like)).items():  # without frozen parameters
                operator.attrgetter(name)(module).copy_(values)  # TorchScript has no get_parameter
        for hook in self.input_hooks:
            module.register_forward_pre_hook(hook, prepend=True)
        module.eval()  # last, as a layer may merge or cache its weights
        return module


class Result(AttributeHints, os.PathLike):
    """A finished run, with its metrics and models. `experiments.compare` accepts it in place of a folder.

    Attributes:
        folder: the folder of the run's record. See `experiments.record.records`.
        models: the workers' final parameters, shape (n, d), with NaN for a failed worker. None if the run has diverged.
            A sweep keeps them on the CPU.
        report: the task's description of which worker holds which samples.
    """

    ndim = -1  # pandas spreads an iterable over several cells if this is positive, and will not iterate if it is 0
    dtype: Any = None  # pandas 2 reads this from each iterable that it puts into a cell
    _axes = ""  # its values on the axes of a sweep
    _attribute_hints: ClassVar[Mapping[str, str]] = {
        "save|export|checkpoint": "torch.save(run.model.state_dict(), path) saves the model. run.folder holds the record.",
        "best": 'With keep_best="val_loss" and validation=0.1, run.folder / "best" holds the best checkpoint.',
        "hist|curve|frame|df|pandas|csv|table|log|losses|records": "run.history is a DataFrame of all evaluations.",
        "acc|loss|metric|score|eval|test|result|final|summary|items|^get$|consensus|byte|time": (
            'run["eval/average/accuracy"] is a final metric, dict(run) has them all, and run.history every evaluation.'
        ),
        "worker|client|local": "run.worker_model(i) is the model of a worker, and run.report describes their data.",
        "predict|forward|state_dict|param|weight|model": "run.model is the workers' average, a torch module.",
    }
    _default_hint = (
        'A run has its final metrics, such as run["eval/average/loss"], and run.history, run.model, run.models, run.config, '
        "run.folder and run.plot()."
    )

    def __init__(self, folder: Path, models: Tensor | None, task: Any, report: str = "", kept: bool = True) -> None:
        self.folder = folder
        self.models = models
        self.report = report
        self._task = task
        self._kept = kept
        self._record = records.read(folder)
        # The buffers and their averaging weights are captured now, because another run may reuse the task.
        worker_count = 0 if models is None else len(models)
        self._buffers = buffers_of(task).of(range(worker_count))
        self._sources = copy.copy(buffers_of(task))
        file = folder / MODEL_WORKERS
        self._selected: list[int] | None = None
        if file.exists():
            self._selected = json.loads(file.read_text(encoding="utf-8"))

    def __fspath__(self) -> str:
        return str(self.folder)

    @property
    def config(self) -> dict[str, Any]:
        """The resolved config of the run."""
        return self._record.config

    @property
    def labels(self) -> dict[str, Any]:
        """The labels that the run was given. That of its graph has the key "topology"."""
        return dict(self._record.header.get(LABELS, {}))

    @property
    def setup(self) -> str:
        """Four lines on the data, the model, the method and the steps, with the values in effect, also those of defaults."""
        return format_setup(self._record.config, self._record.header)

    @property
    def rows(self) -> list[dict[str, Any]]:
        """The metrics, as one dict per evaluation."""
        return self._record.rows

    @cached_property
    def history(self) -> "pandas.DataFrame":
        """The metrics as a DataFrame, with a row for each evaluation. This needs pandas."""
        from experiments.comparison.frame import _import_pandas

        return _import_pandas().DataFrame(self.rows)

    @property
    def status(self) -> str:
        """How the run ended: "done" or "diverged"."""
        return self._record.status["status"]

    def __getitem__(self, metric: str) -> float:
        """Return the final value of a metric, such as ``result["eval/average/accuracy"]``. It is NaN after a divergence."""
        last = self._get_final_values()
        if metric not in last:
            if self.rows and metric in self.rows[-1]:
                raise KeyError(Directions.describe_unknown(metric))
            raise KeyError(f"This run has no metric {metric}. Available metrics: {', '.join(last)}.")
        return last[metric]

    def _get_final_values(self) -> dict[str, Any]:
        last = find_final_values(self.rows[-1] if self.rows else {}, self.status)
        return Directions.read(self.config).drop_guesses(last)

    def keys(self) -> list[str]:
        """Return the names of the final metrics, so that ``dict(result)`` has them all."""
        return list(self._get_final_values())

    def __iter__(self) -> Iterator[str]:
        return iter(self.keys())

    def __contains__(self, metric: object) -> bool:
        return metric in self.keys()

    @cached_property
    def model(self) -> nn.Module:
        """The averaged model that `eval/average/*` measures, in eval mode. It takes raw inputs, such as uint8 pixels.

        It averages the surviving honest workers, or the workers that the algorithm selects. Its BatchNorm statistics are
        estimated on the training batches of all workers. With `batchnorm="pool"`, they are instead pooled from the running
        statistics of the workers that trained the model. Each worker has the weight that its data have in the objective.
        """
        workers, buffers = self._average
        return self._get_models()[1].build(self._compute_mean(workers), buffers)

    def _compute_mean(self, workers: list[int]) -> Tensor:
        models, template = self._get_models()
        return devices.widen(models[workers]).mean(0).to(template.like)

    @cached_property
    def _average(self) -> tuple[list[int], Buffers]:
        """The averaged workers, and the buffers of their average. The user may still edit `models`, such as to prune them."""
        models, _ = self._get_models(is_finite="nonfinite/workers" not in self.rows[-1])
        attack = self.config.get("attack")
        sources = self._sources
        # Without faults, a row of NaN outside the selected ones only awaits its repair, and its worker's data count.
        may_be_absent = self._selected is None or bool(self.config.get("faults"))
        contributors = Contributors(
            range(len(models)),
            selected=self._selected or (),
            absent=[i for i, row in enumerate(models) if may_be_absent and row.isnan().all()],
            attackers=instantiate(attack).workers if attack else (),
            trainers=sources.trainers or (),
            samples=sources.sample_weights,
        )
        workers = contributors.evaluated
        buffers = [self._buffers[i] for i in workers]
        if self._selected is not None:
            buffers = [sources.pool(self._buffers, list(contributors.buffer_weights.values()))] * len(workers)
        weights = list(contributors.data_weights.values())
        mean = self._compute_mean(contributors.averaged)
        pool = self.config["batchnorm"] == "pool"
        averaged = average_buffers(self._task, mean, workers, own=buffers, pool=pool, weights=weights)
        return contributors.averaged, averaged

    def worker_model(self, worker: int) -> nn.Module:
        """Return a new module with the final parameters and buffers of one worker, in eval mode. It takes inputs like `model`."""
        models, template = self._get_models()
        worker = operator.index(worker)
        if not 0 <= worker < len(models):
            raise IndexError(f"worker must be in 0 … {len(models) - 1}, got {worker}")
        if not models[worker].isfinite().all():
            raise ValueError(f"Worker {worker} has no model, because it has failed or diverged.")
        return template.build(models[worker], copy.deepcopy(self._buffers[worker]))

    def _get_models(self, is_finite: bool = True) -> tuple[Tensor, _Template]:
        if self._template is None or self.models is None or not is_finite:
            raise ValueError(
                "This run has no model, because it has diverged or its task does not use a torch model. See `models` for the "
                "flat parameters."
            )
        return self.models, self._template

    @cached_property
    def _template(self) -> _Template | None:
        task = self._task
        if task is None:
            raise ValueError("This run has no model, because it could not be copied from the process that trained it.")
        module, layout = model_of(task), layout_of(task)
        if module is None or layout is None:
            return None
        like = task.initial().new_empty(0)
        hooks: list[Callable[..., Any]] = []
        if supports(task, NormalisesInputs) and task.normalise is not None:
            hooks.append(partial(_normalised, task.normalise))
        if supports(task, ScalesInputs) and task.scale != 1:
            raw = getattr(getattr(task, "feeder", None), "raw", None) or torch.uint8
            hooks.append(partial(_scaled, task.scale, raw=raw))
        return _Template(module, layout, like, hooks)

    def _drop_task(self, may_draw_batches: bool) -> None:
        """Free the samples, after taking from the task what the models need, such as BatchNorm's statistics."""
        if self.models is not None:
            self.models = self.models.cpu()
        has_dataset = isinstance(getattr(self._task, "train", None), Loaded | Stream)
        augment = getattr(self._task, "_augment", None)
        module = getattr(getattr(augment, "func", augment), "__module__", None)
        has_own_augment = augment is not None and module != "experiments.data.augment"
        if (has_dataset or has_own_augment) and self._sources.has_batchnorm and not may_draw_batches:
            return
        # After an error in the user's code, the task stays, and `model` raises that error again.
        with contextlib.suppress(Exception):
            if self._template is not None and self.models is not None and "nonfinite/workers" not in self:
                with restoring_globals(list_reachable(self._template.module)):  # a layer may have its own generator
                    _ = self._average
            self._leave_gpu()
            self._task = None

    def _leave_gpu(self) -> None:
        """Move what the models need to main memory, so that the results of a sweep do not fill the GPU."""
        if self._template is None or self._template.like.is_cpu:
            return
        self._template = self._template._replace(module=copied(self._template.module).cpu())
        self._buffers = portable(self._buffers)
        if "_average" in vars(self):
            self._average = self._average[0], portable(self._average[1])
        self._sources = WorkerBuffers(nn.Module())  # only `_average` reads it

    @_accept_y_first
    def plot(
        self,
        x: str | Sequence[str] = "round",
        y: str | Sequence[str] | None = None,
        *,
        ax: "Axes | None" = None,
        label: str | None = None,
    ) -> "Figure":
        """Plot the metrics `y` against `x`, such as rounds or megabytes, and return the figure.

        A notebook shows it. It stays out of pyplot, whose current figure is unchanged, so save it with its own `savefig`.
        With `ax`, it adds one curve to these matplotlib axes and returns their figure. `label` is the text in the legend.
        """
        from experiments.compare import compare

        by = None
        if ax is not None and label is None and NAME not in self.labels:  # the curve must be told from others
            by = list(dict.fromkeys(["algorithm", "topology", *self.labels]))
        return compare([self] if label is None else {label: self}, x=x, y=y, by=by, ax=ax).figure  # pyrefly: ignore

    def _format_final_metrics(self) -> list[tuple[str, list[str]]]:
        """Return each metric's name with its values for the averaged model, the mean over workers and the worst worker."""
        prefix = "eval/average/"
        texts = {key: f"{value:.4g}" for key, value in self._get_final_values().items()}
        names = [key.removeprefix(prefix) for key in texts if key.startswith(prefix)]
        return [
            (name, [texts.get(f"eval/{which}/{name}", "–") for which in ("average", "mean", "worst")]) for name in names
        ]

    def _format_headline(self) -> str:
        algorithm = self.labels.get(NAME) or self.labels.get("algorithm") or text_of(self.config["algorithm"])
        cost = f"round {self.rows[-1]['round']:g}, {self['megabytes']:.4g} MB sent per worker"
        reason = "" if self.status == "done" else f": {self._record.reason or self.status}"
        axes = f" ({self._axes})" if self._axes else ""
        return f"{algorithm}{axes}, {self.config['n']} workers, {cost}{reason}"

    def _list_setup_lines(self) -> list[str]:
        return format_setup(
            self._record.config, self._record.header
        ).splitlines()  # a subclass may have its own `setup`

    def __repr__(self) -> str:
        lines = [
            f"  {name}: {average} averaged model, {mean} mean of workers, {worst} worst worker"
            for name, (average, mean, worst) in self._format_final_metrics()
        ]
        if self._kept:
            lines.append(f"  record: {self.folder}")
        return "\n".join([self._format_headline(), *(f"  {line}" for line in self._list_setup_lines()), *lines])

    def _repr_html_(self) -> str:
        head = "".join(f"<th>{title}</th>" for title in ("", "averaged model", "mean of workers", "worst worker"))
        body = ""
        for name, values in self._format_final_metrics():
            cells = "".join(f"<td>{value}</td>" for value in values)
            body += f"<tr><th>{html.escape(name)}</th>{cells}</tr>"
        picture = io.StringIO()
        self.plot().savefig(picture, format="svg")
        svg = picture.getvalue()
        lines = "<br>".join(map(html.escape, [self._format_headline(), *self._list_setup_lines()]))
        return f"<p>{lines}</p><table><tr>{head}</tr>{body}</table>{svg[svg.index('<svg') :]}"
