"""Hydra's launcher for a sweep of the command that names none: simulations on the CPU run on all cores, in the pool of `tune`.

This process composes all configs, so the pool reads no config files for them. Other jobs run here, one after the other.
"""

import contextlib
import pickle
import warnings
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, ClassVar, NamedTuple

from hydra import version
from hydra._internal.callbacks import Callbacks
from hydra._internal.core_plugins.basic_launcher import BasicLauncher
from hydra.core.plugins import Plugins
from hydra.core.utils import JobReturn, JobRuntime, JobStatus, run_job, setup_globals
from hydra.types import HydraContext, RunMode
from omegaconf import DictConfig, OmegaConf, flag_override
from omegaconf.errors import OmegaConfBaseException

from experiments.config import command_line
from experiments.config.schema import CONF
from experiments.record import tracking, writing
from experiments.runners import pool
from experiments.runners.admission import Load

_BASIC = f"{BasicLauncher.__module__}.{BasicLauncher.__name__}"
# What the first job of each process would import, without and with W&B. One that is not installed is skipped.
_PRELOADED = ["experiments.jobs.job", "torch._dynamo", "scipy.sparse.csgraph"]
_PRELOADED_FOR_WANDB = ["wandb", "requests", "pandas"]
# The keys that decide how much memory a job takes.
_SIZE_KEYS = ("n", "batch", "dtype", "task", "algorithm._target_", "optimizer._target_")


class _Job(NamedTuple):
    """A job that the pool can run. Its config is pickled."""

    config: bytes
    overrides: Sequence[str]
    folder: Path
    threads: int
    track: str
    load: Load


def choose_pool(config: DictConfig, loader: Any, processes: contextlib.ExitStack) -> bool:
    """Put `PoolLauncher` in the place of Hydra's basic launcher until `processes` is closed; returns whether it was.

    It is not if the user has named a launcher, or has callbacks, which may expect one process.
    """
    if config.hydra.launcher._target_ != _BASIC or not _count_threads(config):
        return False
    if any(not str(node.get("_target_")).startswith("experiments.") for node in config.hydra.callbacks.values()):
        return False
    words = [*config.hydra.overrides.hydra, *_list_overrides(config)]
    defaults = loader.compute_defaults_list(config.hydra.job.config_name, words, RunMode.MULTIRUN)
    if "hydra/launcher" in defaults.overrides.override_choices:  # on the command line or in a config file
        return False
    classes = Plugins.instance().class_name_to_class
    processes.callback(classes.update, {_BASIC: BasicLauncher})
    classes[_BASIC], PoolLauncher.processes = PoolLauncher, processes
    uses_wandb = tracking.choose_mode(OmegaConf.select(config, "track", throw_on_resolution_failure=False))
    pool.start_context([*_PRELOADED, *(_PRELOADED_FOR_WANDB if uses_wandb else [])])  # imports while Hydra composes
    processes.callback(pool.end_fork_server)
    return True


class PoolLauncher(BasicLauncher):
    """Runs as many jobs at a time as there are cores and memory for.

    One pool serves all batches of a sweeper, so each of its processes loads the data and the user's code once.
    """

    processes: ClassVar[contextlib.ExitStack]
    config: Any
    hydra_context: Any
    task_function: Any
    workers: pool.Pool | None = None

    def launch(self, job_overrides: Sequence[Sequence[str]], initial_job_idx: int) -> Sequence[JobReturn]:
        """The results of a batch of jobs, in their order."""
        setup_globals()
        jobs = self._plan_jobs(job_overrides, initial_job_idx)
        if not jobs:
            return super().launch(job_overrides, initial_job_idx)
        self.workers = self.workers or self._open_pool(jobs)
        results: dict[int, JobReturn] = {}
        for index, result in self.workers.run([(job.config,) for job in jobs], [job.load for job in jobs]):
            results[index] = self._end_job(jobs[index], result)
        return [results[index] for index in range(len(jobs))]

    def _open_pool(self, jobs: Sequence[_Job]) -> pool.Pool:
        count = pool.cores() // max(job.threads for job in jobs)
        pool.say(
            f"note: up to {min(count, len(jobs))} jobs run at a time. With hydra/launcher=basic they run one after the other."
        )
        for track in dict.fromkeys(job.track for job in jobs):
            tracking.prepare_processes(track)
        words = [*_list_overrides(self.config), *(word for job in jobs for word in job.overrides)]
        prepare = partial(_prepare_process, list(dict.fromkeys(words)), JobRuntime.instance().get("name"))
        workers = pool.Pool(partial(_run_job, self.task_function), count, prepare, shared=[tracking.OFFLINE])
        return self.processes.enter_context(workers)

    def _plan_jobs(self, job_overrides: Sequence[Sequence[str]], first: int) -> list[_Job]:
        """The jobs for the pool; none if any of them must run in this process, or if they share a folder."""
        if len(job_overrides) < 2 and self.workers is None:
            return []
        jobs = []
        for number, overrides in enumerate(job_overrides, first):
            config = self.hydra_context.config_loader.load_sweep_config(self.config, list(overrides))
            with flag_override(config.hydra.job, ["struct", "readonly"], False):
                config.hydra.job.id = config.hydra.job.num = number
            if (job := _describe_job(config, overrides)) is None:
                return []
            jobs.append(job)
        return jobs if len({job.folder for job in jobs}) == len(jobs) else []

    def _end_job(self, job: _Job, result: JobReturn | pool.Death) -> JobReturn:
        """Record a job whose process has died as failed, and call the hooks of a job's end."""
        config = pickle.loads(job.config)
        if isinstance(result, pool.Death):
            status = {"status": "failed", "reason": f"its process has died. {result}", "overrides": job.overrides}
            with contextlib.suppress(OSError):  # the summary then counts the job as unfinished
                writing.write_status(job.folder, status)
            result = JobReturn(overrides=job.overrides, status=JobStatus.COMPLETED)  # like every job that has failed
        with flag_override(config.hydra.runtime, ["struct", "readonly"], False):
            config.hydra.runtime.output_dir = str(job.folder)
        self.hydra_context.callbacks.on_job_end(config=config, job_return=result)
        return result


def _list_overrides(config: DictConfig) -> Any:
    """The options of the command, without those for Hydra. Their interpolations stay unresolved."""
    return OmegaConf.to_container(config.hydra.overrides.task)


def _count_threads(config: DictConfig) -> int:
    """The threads of a simulation in one process on the CPU, if they leave cores for another; 0 for all other jobs."""
    with contextlib.suppress(OmegaConfBaseException):
        threads, is_here = config.launch.threads, config.launch.kind == "here"
        if is_here and config.device == "cpu" and isinstance(threads, int) and 1 <= threads <= pool.cores() // 2:
            return threads
    return 0


def _describe_job(config: DictConfig, overrides: Sequence[str]) -> _Job | None:
    """The job of a config; None if it must run in this process."""
    if not (threads := _count_threads(config)):
        return None
    pickled = pickle.dumps(config)
    try:
        folder = Path(str(config.hydra.sweep.dir), str(config.hydra.sweep.subdir)).absolute()
        sizes = [OmegaConf.select(config, key) for key in _SIZE_KEYS]  # a group stays unresolved, so without its seed
        load = Load(repr(sizes), config.n if config.n > 0 else 1)
        return _Job(pickled, list(overrides), folder, threads, str(config.track), load)
    except OmegaConfBaseException:  # such as a reference to Hydra's settings, which only the job has
        return None


def _prepare_process(words: Sequence[str], name: str) -> None:
    """Give a process of the pool the state that the command has when its first job begins."""
    command_line.prepare_console()
    version.setbase("1.3")
    setup_globals()
    Plugins.instance()  # a user's plugin may register resolvers
    JobRuntime.instance().set("name", name)
    for word in words:  # the user's files are loaded now, so that an edit changes no later job
        if ".py" in word or word.startswith("recipe="):
            with contextlib.suppress(SystemExit), warnings.catch_warnings(action="ignore"):  # the job reports it
                command_line.translate_arguments([word], CONF)


def _run_job(task: Callable[[DictConfig], Any], config: bytes) -> JobReturn:
    context: Any = HydraContext(config_loader=None, callbacks=Callbacks())  # pyrefly: ignore
    result = run_job(task, pickle.loads(config), "hydra.sweep.dir", "hydra.sweep.subdir", context)
    result.cfg = result.hydra_cfg = None  # no sweeper reads them, and they are slow to send
    return result
