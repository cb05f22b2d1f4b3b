"""What a run in a notebook has left: its record, the models, and a page that says how it went."""

import copy
import html
import io
import json
import os
from collections.abc import Callable, Sequence
from functools import cached_property, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from hydra.utils import instantiate
from torch import Tensor, nn

from experiments.comparison.labels import text_of
from experiments.data.protocols import NormalisesInputs, ScalesInputs, layout_of, model_of, supports
from experiments.record import records
from experiments.runners.trainer import MODEL_WORKERS
from gossip import devices
from gossip.oracle.average_model import average_buffers
from gossip.oracle.buffers import buffers_of
from gossip.oracle.replica import assign, copied

if TYPE_CHECKING:
    from matplotlib.figure import Figure


def _scaled(
    scale: float, module: nn.Module, inputs: tuple[Tensor, ...], raw: torch.dtype = torch.uint8
) -> tuple[Tensor, ...]:
    """Bytes, or other `raw` samples, as the model saw them in training."""
    dtype = next(module.parameters()).dtype
    return tuple(
        x.to(dtype) * scale if x.dtype == raw or (x.is_floating_point() and raw.is_floating_point) else x
        for x in inputs
    )


def _normalised(normalise: Callable[[Tensor], Tensor], _: nn.Module, inputs: tuple[Tensor, ...]) -> Tensor:
    return normalise(*inputs)


class Result(os.PathLike):
    """A finished run, with its metrics and models. `experiments.compare` accepts it in place of a folder.

    Attributes:
        folder: of the record, see `experiments.record.records`.
        models: (n, d) the workers' last models, NaN for a worker that was lost; None if the run has diverged.
        report: what the task said: who holds which samples.
    """

    def __init__(self, folder: Path, models: Tensor | None, task: Any, report: str = "", kept: bool = True) -> None:
        self.folder, self.models, self.report = folder, models, report
        self._task, self._kept = task, kept
        self._record = records.read(folder)
        self._buffers = buffers_of(task).of(range(0 if models is None else len(models)))  # the task may be used again
        self._sources = copy.copy(buffers_of(task))  # with the weights of this run
        file = folder / MODEL_WORKERS
        self._selected: list[int] | None = json.loads(file.read_text(encoding="utf-8")) if file.exists() else None

    def __fspath__(self) -> str:
        return str(self.folder)

    @property
    def config(self) -> dict[str, Any]:
        """What the run was made of."""
        return self._record.config

    @property
    def rows(self) -> list[dict[str, Any]]:
        """One {metric: value} an evaluation; ``pandas.DataFrame(result.rows)`` is a table."""
        return self._record.rows

    @property
    def status(self) -> str:
        """done, or diverged."""
        return self._record.status["status"]

    def __getitem__(self, metric: str) -> float:
        """A metric after the last round, such as ``result["eval/average/accuracy"]``."""
        last = self.rows[-1]
        if metric not in last:
            raise KeyError(f"{metric} is no metric of this run. It has {', '.join(last)}.")
        return last[metric]

    @cached_property
    def model(self) -> nn.Module:
        """The model of `eval/average/*`, ready to predict. It takes inputs like those for training, bytes of pixels, too.

        It is the average of the honest workers that are left, or of those whose rows the algorithm selects. Its BatchNorm
        statistics are estimated on the training batches of all, or with `batchnorm="pool"` pooled from the running statistics
        of those that have trained it. Each worker counts as much as its data do in the objective.
        """
        trained, layout = model_of(self._task), layout_of(self._task)
        finite = "nonfinite/workers" not in self.rows[-1]
        if self.models is None or not finite or trained is None or layout is None:
            raise ValueError(
                "this run has no model: it has diverged, or its task is none of a torch model. See `models`."
            )
        attack = self.config.get("attack")
        attackers = instantiate(attack).workers if attack else ()
        counted = [i for i, row in enumerate(self.models) if i not in attackers and not row.isnan().all()]
        rows, own, pool = counted, [self._buffers[i] for i in counted], self.config["batchnorm"] == "pool"
        if self._selected is not None:
            rows = [i for i in self._selected if i not in attackers] or self._selected
            own = [self._sources.pool(own, self._sources.weigh(counted, [i in rows for i in counted]))] * len(counted)
        module = copied(trained, shared=()).eval()
        weights = self._sources.sample_weights or [1.0] * len(self.models)
        mean = devices.widen(self.models[rows]).mean(0).to(self._task.initial())
        assign(module, average_buffers(self._task, mean, counted, own=own, pool=pool, weights=weights))
        average = layout.views(mean)
        with torch.no_grad():
            for name, values in average.items():  # frozen parameters are not in it
                module.get_parameter(name).copy_(values)
        if supports(self._task, NormalisesInputs) and self._task.normalise is not None:
            module.register_forward_pre_hook(partial(_normalised, self._task.normalise), prepend=True)
        if supports(self._task, ScalesInputs) and self._task.scale != 1:
            raw = getattr(getattr(self._task, "feeder", None), "raw", None) or torch.uint8
            module.register_forward_pre_hook(partial(_scaled, self._task.scale, raw=raw), prepend=True)
        return module

    def plot(self, x: str | Sequence[str] = "round", y: str | Sequence[str] | None = None) -> "Figure":
        """Curves of metrics over rounds, megabytes or another axis."""
        from experiments.compare import compare

        return compare([self], x=x, y=y).figure  # pyrefly: ignore

    def _table(self) -> list[tuple[str, list[str]]]:
        """Metric → the averaged model's, the workers' mean and the worst worker's."""
        prefix = "eval/average/"
        names = [key.removeprefix(prefix) for key in self.rows[-1] if key.startswith(prefix)]
        last = self.rows[-1]
        return [
            (name, [f"{last.get(f'eval/{which}/{name}', torch.nan):.4g}" for which in ("average", "mean", "worst")])
            for name in names
        ]

    def _headline(self) -> str:
        algorithm = text_of(self.config["algorithm"])
        cost = f"round {self.rows[-1]['round']:g}, {self['megabytes']:.4g} MB sent per worker"
        reason = "" if self.status == "done" else f": {self._record.reason or self.status}"
        return f"{algorithm}, {self.config['n']} workers, {cost}{reason}"

    def __repr__(self) -> str:
        lines = [
            f"  {name}: {a} averaged model, {b} mean of workers, {c} worst worker" for name, (a, b, c) in self._table()
        ]
        kept = [f"  record: {self.folder}"] * self._kept
        return "\n".join([self._headline(), *lines, *kept])

    def _repr_html_(self) -> str:
        head = "".join(f"<th>{title}</th>" for title in ("", "averaged model", "mean of workers", "worst worker"))
        body = "".join(
            f"<tr><th>{html.escape(name)}</th>{''.join(f'<td>{v}</td>' for v in values)}</tr>"
            for name, values in self._table()
        )
        picture = io.StringIO()
        self.plot().savefig(picture, format="svg")
        svg = picture.getvalue()
        return f"<p>{html.escape(self._headline())}</p><table><tr>{head}</tr>{body}</table>{svg[svg.index('<svg') :]}"
