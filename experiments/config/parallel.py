"""Tells a long sweep that has Hydra's basic launcher, such as one that a script starts, how to use all cores."""

import time
from collections.abc import Mapping, Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from hydra.experimental.callback import Callback
from omegaconf import DictConfig
from tqdm import tqdm

from experiments.config.sweep import to_unresolved
from experiments.record.records import read_sweep_definition
from experiments.runners import pool

MANY_JOBS = 8  # a sweep of so many is long, whatever a job takes
LONG_SECONDS = 60.0


class LauncherAdvice(Callback):
    """Hydra's hooks that print the note once: at the start of many jobs, or after the first job that shows a few to be long.

    They follow those of `Sweep`, which counts the jobs.
    """

    def __init__(self) -> None:
        self.left: int | None = None  # None once there is nothing to say
        self.began = time.monotonic()

    def on_multirun_start(self, config: DictConfig, **kwargs: Any) -> None:
        """Advise a sweep of many jobs."""
        is_basic = config.hydra.launcher._target_.endswith(".BasicLauncher")  # `Sweep` may have replaced it
        if is_basic and config.hydra.runtime.choices["hydra/launcher"] == "basic":
            self.left = read_sweep_definition(Path(config.hydra.sweep.dir)).get("jobs")
            self.config, self.overrides = to_unresolved(config), to_unresolved(config.hydra.overrides.task)
            self._advise(0.0)

    def on_job_end(self, config: DictConfig, job_return: Any, **kwargs: Any) -> None:
        """Advise a sweep whose other jobs would take long."""
        if self.left is not None:
            self.left -= 1
            self._advise(time.monotonic() - self.began)

    def _advise(self, seconds: float) -> None:
        if note := advise_launcher(self.config, self.overrides, self.left, seconds):
            tqdm.write(note)
            self.left = None
        self.began = time.monotonic()


def advise_launcher(config: Mapping[str, Any], overrides: Sequence[str], left: int | None, seconds: float = 0.0) -> str:
    """A note for a sweep with Hydra's basic launcher, or an empty string if it is short or would gain nothing.

    Args:
        config: of the sweep, unresolved.
        left: the number of jobs that have not run; None if a sweeper decides.
        seconds: of one job, once that is known.
    """
    if left is None or left < 2 or (left < MANY_JOBS and left * seconds < LONG_SECONDS):
        return ""
    given = {key: value for key, _, value in (word.lstrip("+").partition("=") for word in overrides)}
    launch = given.get("launch", (config.get("launch") or {}).get("kind", "here"))
    if launch != "here" or given.get("device", config.get("device", "cpu")) != "cpu":
        return ""  # one job has several processes already, or a GPU
    if (count := min(pool.cores(), left)) < 2:
        return ""
    words = f"hydra/launcher=joblib hydra.launcher.n_jobs={count}"
    note = f"note: these jobs run one after the other. For {count} at a time, add {words}"
    return note if _has_joblib_launcher() else f"{note} after pip install hydra-joblib-launcher"


def _has_joblib_launcher() -> bool:
    return find_spec("hydra_plugins") is not None and find_spec("hydra_plugins.hydra_joblib_launcher") is not None
