"""Builds a run from its config, and refuses here what can be refused, before any process starts."""

import dataclasses
import math
import os
from collections.abc import Callable, Mapping
from functools import cache, partial
from typing import Any, Literal, cast

import torch
from hydra.utils import instantiate
from omegaconf import OmegaConf
from torch import Tensor

import gossip
import graphs
from experiments.data.histograms import offer_histograms
from experiments.data.library_model import is_peft_model
from experiments.data.pixel_statistics import advise_on_standardising
from experiments.data.protocols import (
    ClipsExamples,
    FlipsLabels,
    HasAbout,
    HasOracle,
    Task,
    WeighsWorkers,
    batch_and_size,
    model_of,
    supports,
)
from experiments.data.saved_adapters import fit_to_checkpoint
from experiments.data.supervised.held_out import hold_out
from experiments.record.data_files import watch_data_folders
from experiments.record.files import resolve_latest
from experiments.run_config import RunConfig
from experiments.runners import live
from experiments.runners.data_progress import with_progress
from experiments.runners.devices import select_device
from experiments.runners.interval import count_steps
from experiments.runners.outcome import under_torchrun
from experiments.runners.protocol import with_protocol
from experiments.runners.setup import Setup, make_options
from experiments.runners.starts import check_starts_differ, refuse_independent_starts
from experiments.runners.undeclared_clipping import clip_if_undeclared
from gossip.accumulation import batches_per_step, scale_private_batch, with_accumulation
from gossip.algorithm import get_sample_counts
from gossip.attacks import Attack, LabelFlip
from gossip.checkpoint.exporting import find_files
from gossip.clocks.live.pair import PAIR
from gossip.faults import Kill, Pause
from gossip.oracle.buffers import buffers_of
from gossip.oracle.gradients import Compile
from gossip.privacy import clipped_batch
from gossip.run.options import RunOptions
from gossip.run.preparation import check_run, prepare_run, weigh_samples_once
from gossip.simulation import check_rows
from gossip.state.by_shape import bind_layout
from graphs import delimited

LARGEST_TRIAL = 1 << 28  # bytes of state that a process makes only to check it


def clock_of(config: RunConfig) -> gossip.Asynchronous | Literal["live"] | None:
    """The clock of a config, for `Setup.clock`."""
    node = config.get("clock") or {}
    if not node and (config.get("algorithm") or {}).get("_target_", "").endswith(".adpsgd"):
        raise gossip.Incompatible(
            "algorithm=adpsgd with clock=lockstep. AD-PSGD has no rounds. Leave out the clock, or use algorithm=dpsgd."
        )
    if "_target_" in node:
        return instantiate(node)
    return "live" if node.get("kind") == "live" else None


def _make_node(config: Mapping[str, Any], name: str) -> Any:
    """A part of a config for `instantiate`, whose errors then name the key. Converting the other parts takes 20 ms."""
    refers_to_others = "${" in repr(config[name])
    return OmegaConf.create(dict(config) if refers_to_others else {name: config[name]})[name]


def _get_or_instantiate(config: RunConfig, objects: Mapping[str, Any], name: str) -> Any:
    return objects[name] if name in objects else instantiate(_make_node(config, name))


def build(config: RunConfig, objects: Mapping[str, Any] | None = None) -> Setup:
    """Instantiate and check all parts of a config, before any process starts.

    `objects` are parts that exist already, by name: topology, schedule, algorithm and task.
    """
    select_device(config)
    with delimited.reports() as read, watch_data_folders(config):
        setup = _build_with_task(config, objects)
    if _has_user_data(config["task"] or {}) and supports(setup.task, HasAbout):
        about = setup.task.about
        read = [line for line in read if line not in about] + about.splitlines()
    read += advise_on_standardising(config["task"] or {}, model_of(setup.task))
    return setup._replace(read=tuple(dict.fromkeys(read)))


def _has_user_data(task: Mapping[str, Any]) -> bool:
    """Whether a task reads a file of the user, or got its samples through `experiments.run`."""
    if task.get("path") or task.get("kind") == "experiments.data.tasks.own.of":
        return True
    return isinstance(task.get("data"), str) and os.path.isfile(os.path.expanduser(task["data"]))


def task_of(config: RunConfig, task: Task | None = None, saved: Mapping[str, Any] | None = None) -> Task:
    """The task of a config, or the one that is given, without the samples that it holds out, and with its `accumulate`.

    If the config resumes a run, the task's batches go on where those of that run have ended. Its adapters fit the
    checkpoint `saved`, which is by default the resumed one.
    """
    if task is None:
        with watch_data_folders(config):
            task = instantiate(OmegaConf.create({"task": config["task"]}).task)  # errors name the key
    if is_peft_model(model_of(task)):
        task = fit_to_checkpoint(task, saved or _read_resumed(config.get("resume")))
    if task.n != config["n"]:
        raise ValueError(
            f"n={config['n']} and the task has {task.n} workers. Both must be the same. Leave task.n=${{n}} as it is."
        )
    hold_out(task, config["validation"], config["worker_tests"], config["seed"])
    return with_progress(with_accumulation(task, config.get("accumulate", 1)), config)


def _read_resumed(resume: str | None) -> Mapping[str, Any]:
    """The checkpoint that `resume` names; empty if it cannot be read, which the resume itself reports."""
    if resume is None:
        return {}
    try:
        path = resolve_latest(resume)
        return gossip.checkpoint.read(find_files(path, None)[0], lazy=True)
    except (OSError, ValueError):
        return {}


def check_parts(config: RunConfig, objects: Mapping[str, Any] | None = None) -> Setup:
    """Instantiate and check the parts that need no data. The result has no task, no cost and an unprepared algorithm.

    The task is loaded only for a graph that takes its label histograms.
    """
    on_cpu = config
    if "device" in (config["task"] or {}):  # this process may not have chosen its GPU yet
        on_cpu = cast("RunConfig", {**config, "task": {**config["task"], "device": "cpu"}})
    with watch_data_folders(config):
        return _check_parts(config, objects, cache(partial(task_of, on_cpu, (objects or {}).get("task"))))


def _check_parts(config: RunConfig, objects: Mapping[str, Any] | None, load_task: Callable[[], Task]) -> Setup:
    part = partial(_get_or_instantiate, config, objects or {})
    with offer_histograms(load_task):
        clock, topology, schedule, algorithm = clock_of(config), part("topology"), part("schedule"), part("algorithm")
    topology = topology if isinstance(topology, graphs.Topology) else None
    faults = instantiate(_make_node(config, "faults")) if config["faults"] else None
    if faults is not None and not isinstance(faults, gossip.Faults):
        faults = gossip.Faults(faults)
    if faults is not None:
        faults = _set_default_times(faults, config["rounds"])
    attack = instantiate(_make_node(config, "attack")) if config["attack"] else None
    options = make_options(config, attack, faults)
    _refuse_conflicts(config, clock, options)
    refuse_independent_starts(config, algorithm)
    if schedule.n != config["n"]:
        raise ValueError(
            f"n={config['n']}, but the schedule connects {schedule.n} workers. Both must be the same. Choose a topology "
            f"of {config['n']} workers, or n={schedule.n}."
        )
    real = config["launch"]["kind"] == "workers"
    is_trial = config.get("budget") and not config.get("fitted")  # it may end before a fault that the run will have
    lossy = check_run(
        algorithm,
        schedule,
        options,
        clock,
        rounds=math.inf if is_trial else config["rounds"],
        force=config["force"],
        topology=topology,
        real=real,
        has_cost=bool(config["cost"]),
    )
    lossless = None if lossy is schedule else schedule
    return Setup(cast("Task", None), algorithm, lossy, topology, None, faults, attack, clock, lossless=lossless)


def _refuse_conflicts(
    config: RunConfig, clock: gossip.Asynchronous | Literal["live"] | None, options: RunOptions
) -> None:
    """Raise `gossip.Incompatible` or `ValueError` for the first two options of a config that conflict."""
    if clock is None:
        clock_name = "lockstep"
    else:
        clock_name = "live" if clock == "live" else "asynchronous"
    launch = config["launch"]["kind"]
    timed = options.faults is not None and any(kill.seconds is not None for kill in options.faults.kills)
    settings = {
        clock_name: f"clock={clock_name}",
        launch: f"launch={launch}",
        "torchrun": "torchrun" if under_torchrun() else None,
        "timed_death": "a death at seconds of real time" if timed else None,
        "cost": "a cost" if config["cost"] else None,
        "resume_average": "resume_average=true" if config["resume"] is not None and config["resume_average"] else None,
    }
    options.check_support("command", settings)


def _build_with_task(config: RunConfig, objects: Mapping[str, Any] | None) -> Setup:
    load_task = cache(partial(task_of, config, (objects or {}).get("task")))
    setup = _check_parts(config, objects, load_task)
    schedule, clock = setup.schedule, setup.clock
    task = load_task()
    algorithm, start = with_protocol(setup.algorithm, config, task), task.initial()
    if not (clock == "live" and under_torchrun()):  # there, no host holds all workers
        check_rows(schedule.n, start, 1 if under_torchrun() else 2)
    check_starts_differ(task, config)
    _require_labels(task, setup.attack)
    _require_clipping(task, algorithm)
    task, algorithm = clip_if_undeclared(task, algorithm)
    smoothing = config.get("label_smoothing", 0.0)
    task, algorithm = prepare_run(task, algorithm, schedule, len(start), attack=setup.attack, label_smoothing=smoothing)
    _configure_task(task, algorithm, config)
    trial = PAIR if clock == "live" else schedule  # live exchanges are on networks of two
    try:
        _try_start(algorithm, start, trial)
    except (ArithmeticError, TypeError) as error:
        raise ValueError(
            f"{type(algorithm).__name__} cannot start ({error}). Look at optimizer.* and scheduler.*."
        ) from error
    cost = None
    if config["cost"]:
        cost = _build_cost(_make_node(config, "cost"), setup.topology).with_batches(batches_per_step(task))
        gossip.Timeline(cost, config["n"])  # refuses tables of fewer workers
    setup = setup._replace(task=task, algorithm=algorithm, cost=cost)
    if clock == "live":
        live.check_config(config, setup)
    return setup


def _try_start(algorithm: gossip.Algorithm, start: Tensor, schedule: graphs.Schedule) -> None:
    """Make the algorithm's state and drop it, to check its options. If that is large, only the local optimizer is tried.

    Every process builds the run, and most host only some of the workers.
    """
    if schedule.n * start.nbytes <= LARGEST_TRIAL:  # on the CPU, as the rows of all workers may not fit one GPU
        algorithm.init(start.cpu().expand(schedule.n, -1).clone(), gossip.Network(schedule))
    elif (factory := algorithm.get_optimizer()) is not None:
        gossip.LocalOptimizer(bind_layout(factory, None), torch.zeros(1, 1, dtype=start.dtype), probe=False)


def _build_cost(node: Any, topology: Any) -> gossip.Cost:
    """The cost model. A file of links that names its hosts numbers them as the topology does."""
    names = getattr(topology, "names", None)
    if not names or OmegaConf.select(node, "links._target_") != "gossip.links.table" or "names" in node.links:
        return instantiate(node)
    links = instantiate(node.links, _partial_=True)(names=names)
    return instantiate(node, links=None, _partial_=True)(links=links)


def _configure_task(task: Task, algorithm: gossip.Algorithm, config: RunConfig) -> None:
    """Let the task weigh its workers and compile its gradients, if the config asks for it."""
    if config["objective"] == "samples":
        _weigh_workers(task, algorithm)
    _set_precision(task, config.get("precision", "full"))
    buffers_of(task).pools = config.get("batchnorm") == "pool"
    _compile_gradients(task, config)


def _require_clipping(task: Task, algorithm: Any) -> None:
    """Refuse a task that cannot clip the examples of a private algorithm. `simulate` leaves that to its caller's gradients."""
    batch = clipped_batch(scale_private_batch(algorithm, task))
    if batch == 1 or supports(task, ClipsExamples):
        return
    size, _ = batch_and_size(task)
    if not supports(task, HasOracle) or size != batch:
        raise ValueError(
            f"algorithm.batch={batch} with task={type(task).__name__} and batches of {size}. "
            "It is the number of examples whose gradients are clipped each. Set algorithm.batch=${batch}, or 1 to clip the batch."
        )
    task.oracle.clip = algorithm.clip


def _weigh_workers(task: Task, algorithm: gossip.Algorithm) -> None:
    """Let the task weigh each worker by its number of samples, unless the algorithm does."""
    if not supports(task, WeighsWorkers):
        raise ValueError(
            f"objective=samples with task={type(task).__name__}. Only tasks of a model on samples can weigh their workers. "
            "Leave it out."
        )
    if task.oracle.clip is not None:
        raise gossip.Incompatible(
            "objective=samples with clipped examples. The algorithm's noise hides examples of equal weight. Use "
            "objective=workers."
        )
    if get_sample_counts(algorithm) is None:  # a user's task may be unable to drop its weights again
        task.weigh_by_samples()
        weigh_samples_once(task, algorithm)


def _set_precision(task: Task, precision: str) -> None:
    if supports(task, HasOracle):
        task.oracle.set_precision(precision)
    elif precision != "full":
        raise ValueError(
            f"precision={precision} with task={type(task).__name__}. Only a model on samples runs under autocast. Leave it out."
        )


def _compile_gradients(task: Task, config: RunConfig) -> None:
    """Let the task compile its gradients if the config asks for it; "auto" passes over tasks without a model."""
    if config["compile"] and supports(task, HasOracle):
        task.oracle.compile(cast("Compile", config["compile"]), count_steps(config) * task.oracle.accumulate)
    elif config["compile"] is True:
        raise ValueError(
            f"compile=true with task={type(task).__name__}, which has no model. Only gradients of a model are "
            "compiled. Leave it out."
        )


def _require_labels(task: Task, attack: Attack | None) -> None:
    """Refuse `LabelFlip` on a task without labels. `simulate` only warns, as its caller may have flipped them."""
    if isinstance(attack, LabelFlip) and not supports(task, FlipsLabels):
        raise gossip.Incompatible(
            f"attack=label_flip, and the task {type(task).__name__} has no labels. Its workers have no classes to swap. Take "
            "another attack, or a task of classification."
        )


def _set_default_times(faults: gossip.Faults, rounds: int) -> gossip.Faults:
    """Put deaths and pauses without a time in the middle of the run."""

    def set_time(event: Any) -> Any:
        untimed = isinstance(event, Kill | Pause) and event.round is None and event.seconds is None
        return dataclasses.replace(event, round=rounds // 2) if untimed else event

    return gossip.Faults(tuple(map(set_time, faults.events)))
