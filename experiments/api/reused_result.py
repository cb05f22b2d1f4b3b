"""The result of a run that a continued `experiments.sweep` has found finished."""

from functools import cached_property
from typing import Any

from torch import Tensor, nn

from experiments.api.python_grid import Point
from experiments.api.result import Result
from experiments.api.sweep_jobs import describe_point
from experiments.data.protocols import report_of
from experiments.record.records import Run
from experiments.runners.building import build
from experiments.runners.loop import CHECKPOINT
from experiments.runners.trainer import train


class ReusedResult(Result):
    """It has the metrics of its record. The task is built, and the models are read from the checkpoint, when they are needed."""

    def __init__(self, record: Run, point: Point) -> None:
        self.folder = record.folder
        self._record = record
        self._kept = True
        self._axes = point.title
        self._point = point

    @cached_property
    def _restored(self) -> Result:
        described = describe_point(self._point)
        config = described.config
        if is_saved := self._record.complete and (self.folder / CHECKPOINT).exists():
            config.update(resume=str(self.folder), resume_average=False)
        if config["algorithm"].get("gamma") == "auto":  # the checkpoint has the number that was found
            config["algorithm"]["gamma"] = self.config["algorithm"]["gamma"]
        setup = build(config, described.objects)
        models = train(config, setup, lambda evaluation: None, keep=1) if is_saved else None
        result = Result(self.folder, None if models is None else models[-1], setup.task, report_of(setup.task))
        result._drop_task(may_draw_batches=False)
        return result

    def _get_trained(self) -> Result:
        if self._record.complete and not (self.folder / CHECKPOINT).exists():
            raise ValueError(
                f"The run in {self.folder} was reused, and has no model, because it has saved no checkpoint. Pass "
                "checkpoint_every to a sweep whose models you need after a restart."
            )
        return self._restored

    @cached_property
    def models(self) -> Tensor | None:  # pyrefly: ignore[bad-override]
        return self._get_trained().models

    @cached_property
    def report(self) -> str:  # pyrefly: ignore[bad-override]
        return self._restored.report

    @cached_property
    def model(self) -> nn.Module:
        return self._get_trained().model

    def worker_model(self, worker: int) -> nn.Module:
        return self._get_trained().worker_model(worker)

    def __getstate__(self) -> dict[str, Any]:
        """Take the models in place of the arguments, which hold the data and may hold lambdas."""
        return vars(self) | {"_restored": self._restored, "_point": None}
