"""Writes a run's metrics for TensorBoard (`track=tensorboard`), in `tensorboard/` beside its record, over several x-axes.

TensorBoard has only a step and a time for x. So each x-axis is a TensorBoard run of its own, all with the same metrics: `round`,
`samples`, `tokens`, `bits`, `exchanges` and `gradients` have these as steps, and seconds of training as time ("relative");
`simulated` has the simulated seconds.
"""

import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import yaml

from experiments.record.provenance.settings import encode

FOLDER = "tensorboard"
STEPS = ("round", "samples", "tokens", "bits", "exchanges", "gradients")


class Events:
    """Writes TensorBoard event files. It has the methods of a W&B run that `Tracker` calls."""

    offline = False

    def __init__(self, config: Mapping[str, Any], folder: Path) -> None:
        from torch.utils.tensorboard import SummaryWriter

        # A resumed run sends all its metrics again: purge_step=0 hides those of its earlier part.
        self._open = lambda axis: SummaryWriter(str(folder / FOLDER / axis), purge_step=0)
        self._writers = {"round": self._open("round")}
        self._begun = time.time()
        text = yaml.safe_dump(encode(config), allow_unicode=True, sort_keys=False)
        indented = "    " + text.replace("\n", "\n    ")  # a code block in Markdown
        self._writers["round"].add_text("config", indented)

    def log(self, metrics: Mapping[str, Any]) -> None:
        """Write all metrics of an evaluation, once for each x-axis that it has."""
        for axis in (*STEPS, "simulated"):
            if axis not in metrics:
                continue
            if axis not in self._writers:
                self._writers[axis] = self._open(axis)
            writer = self._writers[axis]
            simulated = axis == "simulated"
            step = metrics["round" if simulated else axis]
            walltime = self._begun + metrics.get("simulated" if simulated else "seconds", 0.0)
            for key, value in metrics.items():
                writer.add_scalar(key, value, int(step), walltime=walltime)
            writer.flush()

    def finish(self, exit_code: int) -> None:
        """Close the files."""
        for writer in self._writers.values():
            writer.close()
