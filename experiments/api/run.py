"""`experiments.run`: trains a custom model on custom data from Python, and records the run as `gossip-sgd train` does."""

import logging
import shutil
import tempfile
import time
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, cast

import torch
from hydra.errors import InstantiationException
from hydra.utils import instantiate

import graphs
from experiments._migrations import former_defaults
from experiments._migrations.former_code import list_former_versions
from experiments.api.algorithm_objects import build_algorithm, with_parts
from experiments.api.call_hints import hint_on_errors
from experiments.api.graph_schedule import add_graph
from experiments.api.graph_size import count_workers
from experiments.api.object_nodes import with_nodes
from experiments.api.python_call import (
    DEFAULT,
    DEFAULT_PARTITION,
    DEFAULT_ROUNDS,
    Call,
    DefaultRounds,
    assign_workers,
    check_call,
    choose_defaults,
    format_option,
    list_given_keys,
    read_call,
)
from experiments.api.result import Result
from experiments.api.resumed_call import list_fixed_groups, read_stored_options, with_stored_arguments, with_stored_task
from experiments.config import code_version, epochs, task_loss
from experiments.config.cli.command_line import find_cause
from experiments.config.options import compose_cached
from experiments.config.recipe_rate import refuse_foreign_rate
from experiments.config.resolving import resolve_config
from experiments.config.resume import resuming, stored_jobs
from experiments.config.sweeps import wandb_sweeps
from experiments.data.protocols import model_of, report_of
from experiments.data.sampling.sources import Collate
from experiments.data.supervised.custom_loss import LossChoice, load_loss
from experiments.data.supervised.losses import Metrics
from experiments.data.tasks import own
from experiments.jobs.job import _print_note
from experiments.jobs.job import run as run_job
from experiments.jobs.notes import TuneAdvice, find_option_notes
from experiments.record import lock, records, tracking, wandb_agent
from experiments.record.diagnostics.notes import Note, NoteLog
from experiments.record.diagnostics.warning_capture import listen
from experiments.record.provenance.data_files import watch_data_folders
from experiments.record.provenance.graph_tasks import describe_graph_samples, describe_node_model, describe_nodes
from experiments.record.provenance.hidden_values import describe_objects, watch_objects
from experiments.record.provenance.problems import describe_problem, list_problem_functions
from experiments.record.provenance.python_objects import _describe_task_part, describe_object
from experiments.record.provenance.settings import (
    FORMER_CODES,
    GRAPH_NAME,
    LABELS,
    flatten_config,
)
from experiments.record.provenance.stated import check_labels
from experiments.record.provenance.sweep_point import ARCHITECTURE, SWEEP_POINT, SweepPoint
from experiments.record.provenance.task_objects import describe_loss, hash_architecture, hash_samples
from experiments.record.provenance.user_code import is_user_code
from experiments.record.reporting.phases import time_job
from experiments.run_config import RunConfig
from experiments.runners.building import build
from experiments.runners.devices import select_device
from experiments.runners.graph_functions import FUNCTIONS
from experiments.runners.setup import Setup
from gossip.oracle.calls import tensors
from gossip.run.imported_weights import lacks_default_weights
from gossip.run.options import without_default_rescale
from gossip.run.penalty import get_task_l1
from gossip.state.optimizer import sgd
from graphs.naming import name_graph
from graphs.properties import checked, lists_rounds

log = logging.getLogger(__name__)
_NEEDS_TASK = (*epochs.REPLACES, "budget")  # the length of an epoch and the cost of a round depend on the task


@contextmanager
def _unwrap_hydra_errors() -> Iterator[None]:
    """Re-raise the original error of a component in place of Hydra's `InstantiationException`."""
    try:
        yield
    except InstantiationException as error:
        raise find_cause(error) from None


def run(
    model: Any = None,
    train: Any = None,
    test: Any = None,
    *,
    algorithm: Any = None,
    graph: Any = None,
    n: int | None = None,
    partition: Any = DEFAULT_PARTITION,
    rounds: int = DEFAULT_ROUNDS,
    optimizer: Any = None,
    lr: float | None = None,
    folder: str | Path | None = "runs",
    data: Mapping[str, Any] | None = None,
    collate_fn: Collate | None = None,
    loss: LossChoice = DEFAULT,
    metrics: Metrics | None = DEFAULT,
    labels: Mapping[str, str | float] | None = DEFAULT,
    **options: Any,
) -> Result:
    """Train a model with n simulated workers in this process, and record the run.

    Args:
        model: a `torch.nn.Module`, a function that returns one, or a name (see `experiments.data.models.factories.maker`). It may
            also be a complete task, such as a `gossip.Problem`; then omit train and test. So it is with a function that
            makes a task, which gets the run's `n` and `seed` if it takes them, and each option ``"task.NAME"`` as NAME.
            With a named task, as in ``task="digits"``, omit them too. The model is then optional.
        train, test: (inputs, targets) as arrays or tensors, a Dataset, a list of samples or a stream. Inputs may be a tuple or
            a dict. Integer targets are class labels, and floating-point targets are regression values. A list of
            Datasets as `train` gives each worker one, unless `collate_fn` takes them as samples. A DataLoader stands for its
            Dataset, its `collate_fn` and each worker's batch size. It may have no sampler, as `sampling` sets the order.
        algorithm: a name such as "choco" or "CHOCO-SGD", or an object such as
            ``gossip.Choco(compressor=gossip.TopK(0.1))``. Defaults to the algorithm of the option `recipe`, or "dpsgd".
        graph: a name, a topology such as ``graphs.torus(4, 4)``, a NetworkX graph, a mixing matrix or a schedule. By default
            the recipe's, or "ring". An option such as ``schedule="pairwise"`` draws from it with the run's seed, whereas a
            schedule object keeps its own draws. A function may make the graph, as may one that is given as `weights`. It gets
            those of `n`, `seed` and `histograms` (the workers' label counts) that it takes, and for weights also `topology`.
        n: the number of workers. Defaults to that of the data sets, the graph or the task, or else 16.
        partition: "iid", "dirichlet", …, or a function of (labels, n, seed). The command's default is "dirichlet".
        optimizer: a name ("momentum", "adam"), a factory such as ``partial(torch.optim.SGD, lr=0.1)``, or an unused optimizer
            of the whole model, whose class and options each worker takes.
        lr: the learning rate. Without `optimizer`, it replaces the learning rate of the algorithm's optimizer.
        folder: the run is recorded in a new subfolder DATE/TIME of this folder. With None, the record is deleted with the result.
        data: `loss`, `metrics`, `labels`, `columns`, `augment` and `num_workers` of
            `experiments.data.supervised.task.Supervised`.
        collate_fn: merges a list of samples into a batch, as in a DataLoader. It returns (inputs, targets), or a dict with
            `labels`.
        loss: (outputs, targets) -> the mean over a batch, as a function, a module or "FILE.py:NAME". It also replaces the loss
            of a named task. Its own parameters are not trained.
        metrics: {name: (outputs, targets) -> number} on the whole test set, in place of the default metrics.
        labels: keys of your own, such as ``{"dataset": "clean"}``, which separate and name rows in `compare` and are columns of
            `load`. "algorithm" and "graph" name these components, and "name" the whole row. They change no result.
        options: further options of `gossip-sgd train`: ``seed=1, epochs=5, compressor="nearest", **{"compressor.bits": 4}``.
            The last part of a dotted option, here ``bits=4``, is enough if only one of the chosen components has it. Common
            words of other libraries work too, such as `batch_size`, `criterion`, `max_epochs` and `num_clients`. The record
            has only the config's spelling. ``launch="workers"`` needs the command.
            `compressor`, `cost`, `clock`, `faults` and `attack` also take the objects of `gossip`. `scheduler` takes a
            function of the optimizer, and steps after each local step.
            A dict sets options of a group, as in ``optimizer={"lr": 0.1}``. In a function that `wandb.agent` calls, options
            that only other choices have are left out with a note, and `track` logs to the run that the function has opened.
            `evaluate_with` may be the function itself. `validation` is a fraction of `train` to hold out, or your own samples
            in any form of `test`.

    These are the common options, with their defaults. `gossip-sgd train --help` lists the choices of each component.

    - Training: ``seed=0, epochs=None, stop=None, batch=32, local_steps=1, accumulate=1, clip=None, scheduler="constant"``.
    - Samples: ``sampling=None``, the task's own. It may be "replacement", "reshuffle" or "cyclic".
    - Start: ``init="common"``. With `init="independent"`, each worker draws its own initial model.
    - Communication: ``compressor="identity", weights="auto", schedule="static", overlap=False, cost="none", budget=None``.
    - Evaluation: ``evaluate_every=25, validation=0.0, evaluate_train=False, evaluate_workers=True, keep_best=None``.
    - Hardware: ``device="cpu", dtype="float32", precision="full", compile=False``.
    - Output: ``progress=True, track="off", checkpoint_every=0, resume=None``.

    With `resume`, the options of the training default to those of the stored run. Objects must be passed again.

    Raises ValueError if an argument is invalid. A run that diverges logs a warning, and keeps its last recorded metrics.

    >>> x = torch.randn(80, 4)
    >>> result = run("logreg", (x, x[:, 0] > 0), (x, x[:, 0] > 0), n=4, rounds=20, folder=None, progress=False)
    >>> result["eval/average/accuracy"] > 0.8, result.model
    (True, Sequential(
      (0): Flatten(start_dim=1, end_dim=-1)
      (1): Linear(in_features=4, out_features=2, bias=True)
    ))
    """
    call = Call(model, train, test, algorithm, graph, n, partition, rounds, optimizer, lr, folder, data)
    if labels is not DEFAULT:
        options["labels"] = labels
    call = replace(call, collate_fn=collate_fn, loss=loss, metrics=metrics, options=options)
    with hint_on_errors(vars(call) | options):
        return run_call(call)


class SweepJob(NamedTuple):
    """What a sweep decides for one of its runs."""

    folder: Path
    point: SweepPoint
    say: Callable[[str], object]  # takes the run's notes
    former: Sequence[str]  # the names of the former defaults that the sweep keeps


class Composed(NamedTuple):
    """A call with its config, before its task is built."""

    call: Call
    config: RunConfig
    objects: dict[str, Any]
    options: dict[str, Any]
    choices: dict[str, str]
    given: list[str]
    foreign: list[str]


class Described(NamedTuple):
    """A call with its complete config, and with the objects and the header's fields for what a config cannot hold."""

    composed: Composed
    config: RunConfig
    objects: dict[str, Any]
    header: dict[str, Any]
    parts: dict[str, Any]  # the user's objects that the header describes


@_unwrap_hydra_errors()
def compose_call(call: Call, former: Sequence[str] = ()) -> Composed:
    """Check the arguments and compose the config. This reads no sample and builds no model, but calls a task's function."""
    stored = read_stored_options(call)
    call = read_call(with_stored_task(call, stored))
    given = list_given_keys(call)
    call = choose_defaults(with_stored_arguments(call, stored))
    objects = {} if "topology" in call.graph_functions else _build_graph(call.graph)
    call = assign_workers(call, objects["schedule"].n if objects else None)
    if call.n is None:
        call = replace(call, n=stored.get("n"))
    if call.graph_functions:
        objects[FUNCTIONS] = {group: function.make_target() for group, function in call.graph_functions.items()}
    check_call(call)

    choices = {group: name for group, name in call.components.items() if isinstance(name, str)}
    all_options, foreign = _merge_options(call, choices)
    config = _compose_run_config(all_options | dict.fromkeys(_NEEDS_TASK), objects, call, former)
    n = count_workers(config, call.algorithm) if call.n is None else call.n
    if call.maker is not None:
        call = replace(call, model=call.maker.make({**config, "n": n}))
        n = call.model.n if call.n is None else n
    if call.n is None and n != config["n"]:
        all_options["n"] = n
        config = _compose_run_config(all_options | dict.fromkeys(_NEEDS_TASK), objects, call, former)
    call = replace(call, n=config["n"], labels=check_labels(call.labels, config))
    return Composed(call, config, objects, all_options, choices, given, foreign)


@_unwrap_hydra_errors()
def describe_call(call: Call, former: Sequence[str] = ()) -> Described:
    """Compose the config, build the task and the algorithm if they come from objects, and describe these."""
    call, config, objects, all_options, *_ = composed = compose_call(call, former)
    select_device(config)  # before the task is built, because a process keeps the first GPU that it uses
    _add_objects(call, config, objects)
    config = _complete_config(call, config, objects, all_options, former)

    parts = {"model": call.model, "loss": call.loss, "partition": call.partition, **_get_settings(call.data or {})}
    parts |= {"maker": call.maker.function} if call.maker else list_problem_functions(call.model)
    parts |= {group: function.maker.function for group, function in call.graph_functions.items()}
    header = describe_objects(objects.get("algorithm"), parts)
    if call.labels:
        header[LABELS] = call.labels
    if "topology" in objects:
        header[GRAPH_NAME] = name_graph(call.graph)
    if former_codes := list_former_versions(config):
        header[FORMER_CODES] = former_codes
    return Described(composed, config, objects, header, parts)


@_unwrap_hydra_errors()
@listen()  # the record also keeps the warnings that precede the job, such as those on the data
@time_job()
def run_call(call: Call, job: SweepJob | None = None) -> Result:
    """Do what `run` does. As a `job` of a sweep, the run has no progress bar of its own, and may continue in its folder."""
    composed, config, objects, header, parts = describe_call(call, job.former if job else ())
    call, _, _, all_options, choices, given, foreign = composed
    given = [key for key in given if key not in foreign]
    advice = _advise_on_tuning(call, all_options)
    recipe = str(call.options.get("recipe", ""))
    if job is not None:
        header[SWEEP_POINT] = job.point
        if "model" in job.point["seed_axis"] and "task" in objects and (model := model_of(objects["task"])) is not None:
            header[ARCHITECTURE] = hash_architecture(model)
        if (job.folder / records.METRICS).exists():
            with lock.hold(job.folder):  # a process of the interrupted sweep may still write there
                config = stored_jobs.restart_job(config, records.read(job.folder))
    describe_changes = watch_objects(objects.get("algorithm"), parts)
    setup = build(config, objects)._replace(header=header, final_header=describe_changes)
    object_notes = _find_object_notes(call, config, objects.get("task"))
    notes = [*find_option_notes(config, [f"++{key}" for key in foreign]), *object_notes]
    return _train_and_record(config, setup, call.folder, choices, given, advice, notes, recipe, job)


def _build_graph(graph: Any) -> dict[str, Any]:
    if isinstance(graph, str):
        return {}
    if lists_rounds(graph):  # a record tells arrays and schedules apart by their content, but not any object
        graph = graphs.cycle(graph)
    elif hasattr(graph, "iloc"):
        graph = checked(graph).numpy()
    # Only the algorithm, which is built later, can tell whether it runs on a graph without weights.
    return {"topology": graph, "schedule": graph if lacks_default_weights(graph) else graphs.as_schedule(graph)}


def _merge_options(call: Call, choices: Mapping[str, str]) -> tuple[dict[str, Any], list[str]]:
    """Return all overrides of the run, and the keys that are left out because only other jobs of a W&B sweep have them."""
    lr_option = {} if call.lr is None else {"optimizer.lr": call.lr}
    # The recipe comes first, so that the other options override it.
    recipe = {key: value for key, value in call.options.items() if key == "recipe"}
    n = 16 if call.n is None else call.n
    options = {**recipe, "n": n, "rounds": call.rounds, "track": "off", **choices, **lr_option, **call.options}
    if isinstance(call.rounds, DefaultRounds):
        options["rounds"] = int(call.rounds)
        if options.get("budget") is not None:
            del options["rounds"]
    foreign = _find_foreign_options(options) if wandb_agent.is_job() else []
    return {key: value for key, value in options.items() if key not in foreign}, foreign


def _add_objects(call: Call, config: RunConfig, objects: dict[str, Any]) -> None:
    """Add the algorithm and the task to `objects` if the config cannot build them, and describe all objects in `config`."""
    has_schedule = config["schedule"]["_target_"] != "graphs.as_schedule"
    if "topology" in objects and has_schedule and "schedule" not in call.options:
        raise ValueError(
            "The recipe sets its own schedule, which a graph object would replace. Pass the graph by name, such as "
            'graph="torus".'
        )
    made = call.maker.describe(config) if call.maker else {}
    penalty = {"l1": l1} if call.is_task and (l1 := get_task_l1(call.model) or made.get("l1")) else {}
    method = config["algorithm"]
    if method.get("l1") == 0 and "algorithm.l1" not in call.options and not is_user_code(method):
        method.update(penalty)  # its default, task.l1, was resolved without the task
    if not isinstance(call.algorithm, str) or callable(call.optimizer) or call.parts:
        algorithm = build_algorithm(
            config, call.algorithm, call.optimizer, _choose_lr(call, config), "compressor" in call.options
        )
        objects["algorithm"] = with_parts(algorithm, config, **call.parts)
        config["algorithm"] = describe_object(objects["algorithm"])
    if "topology" in objects:
        add_graph(config, objects)
    if call.is_task:
        objects["task"] = call.model
        node = made or describe_object(call.model) | describe_nodes(call.model) | describe_problem(call.model)
        config["task"] = node | penalty
    elif not call.is_named:
        data = dict(call.data or {})
        if call.loss is not None:
            data["loss"] = load_loss(call.loss)
        objects["task"] = _build_task(config, call.model, call.train, call.test, call.partition, data)
    elif call.model is not None or callable(call.partition) or call.loss is not None:
        objects["task"] = _build_named_task(config, call.model, call.partition, call.loss)
    if call.loss is not None:
        config["task"]["loss"] = describe_loss(call.loss)


def _choose_lr(call: Call, config: RunConfig) -> float | None:
    """Return the call's learning rate. An algorithm object with the default optimizer keeps that of the run it resumes."""
    has_default = call.optimizer is None and call.optimizer_of_algorithm is sgd
    if call.lr is None and has_default and config["resume"] is not None:
        return flatten_config(resuming.read_resumed_config(config["resume"])).get("algorithm.optimizer.lr")
    return call.lr


def _complete_config(
    call: Call, config: RunConfig, objects: dict[str, Any], options: Mapping[str, Any], former: Sequence[str]
) -> RunConfig:
    """Add what depends on the objects: the run's length, the version of the code, and the defaults of a resumed run or sweep."""
    if call.options.keys() & _NEEDS_TASK:
        converted: Mapping[str, Any] = _compose_run_config(options, objects, call, former)
        derived = (*epochs.REPLACES.values(), "warmup_steps", "warmup_tokens", "scheduler", "faults", "fitted")
        config.update(cast("RunConfig", {key: converted[key] for key in (*_NEEDS_TASK, *derived)}))
    if call.evaluate_with is not None:
        objects["evaluate_with"] = call.evaluate_with
        config["evaluate_with"] = describe_object(call.evaluate_with)
    config["code"] = call.options.get("code") or code_version.compute_version(config)
    explicit_keys = [*call.options, *call.nodes]
    if "algorithm" in objects:
        explicit_keys.append("compressor")
    config = former_defaults.restore_defaults(
        resuming.keep_former_defaults(config, explicit_keys), former, explicit_keys
    )
    if "algorithm" in objects and config["algorithm"].get("rescale") is False:  # as in the resumed run
        objects["algorithm"] = without_default_rescale(objects["algorithm"])
    return config


def _find_foreign_options(options: Mapping[str, Any]) -> list[str]:
    """Return the keys of those options that only other jobs of a sweep have."""
    overrides = [format_option(key, value) for key, value in options.items()]
    marked = wandb_sweeps.mark_foreign_options(overrides)
    return [key for key, before, after in zip(options, overrides, marked) if before != after]


def _advise_on_tuning(call: Call, options: Mapping[str, Any]) -> TuneAdvice:
    """Describe the run for `gossip-sgd tune`, which reads the model and the data from a file but takes no other objects."""
    model = call.model
    data = list(call.data or {})
    if call.loss is not None:
        data.append("loss")
    has_objects = call.maker is not None or any(not isinstance(part, str | None) for part in call.components.values())
    if has_objects or (call.is_named and (model is not None or data)) or set(data) - set(own.OPTIONAL_NAMES):
        return TuneAdvice("gossip-sgd tune cannot take this run's objects, so compare runs with several values")
    if call.is_task:
        overrides = [format_option(key, value) for key, value in options.items() if key != "partition"]
        return TuneAdvice("For the command below, define task in my_task.py", [*overrides, "task=my_task.py:task"])
    if "task" in options:
        return TuneAdvice("", [format_option(key, value) for key, value in options.items()])
    task = {"task": "python", "task.path": "my_task.py"}
    names = ["train", "test", *data]
    if isinstance(model, str):
        task["task.model"] = model
    else:
        names.insert(0, "model")
    overrides = [format_option(key, value) for key, value in {**options, **task}.items()]
    return TuneAdvice(f"For the command below, define {', '.join(names[:-1])} and {names[-1]} in my_task.py", overrides)


def _build_named_task(config: RunConfig, model: Any, partition: Any, loss: Any) -> Any:
    """Build the config's task with those of these parts that are objects, and describe them in `config`."""
    parts = {"model": model, "partition": partition, "loss": loss}
    parts = {key: part for key, part in parts.items() if not isinstance(part, str | None)}
    optional = {"loss"} if task_loss.takes_loss(config["task"]) else set()
    if unknown := sorted(parts.keys() - config["task"].keys() - optional):
        raise ValueError(f"This task takes no {unknown[0]}. Leave out that argument, or choose another task.")
    if "partition" in parts and (config["topology"] or {}).get("split_by") == "partition":
        raise ValueError(
            'graph="quotient" cannot follow a partition that is a function. Pass the partition by name, or build '
            "task = Nodes(data, n, partition=…) and pass graph=task.topology."
        )
    with watch_data_folders(config):
        task = instantiate(config["task"], _partial_=True)(**parts)
    config["task"] |= _describe_task_part(parts) | describe_node_model(task, model)
    if "partition" in parts:
        config["partition"] = config["task"]["partition"]
    return task


def _build_task(config: RunConfig, model: Any, train: Any, test: Any, partition: Any, data: Mapping[str, Any]) -> Any:
    """Build a task from the user's model and data, and write its description into `config`."""
    if isinstance(partition, str):
        split = instantiate(config["partition"])
    else:
        split = partition
        config["partition"] = _describe_task_part(partition)
    common = {key: config[key] for key in ("batch", "seed", "dtype", "device")}
    resumed = resuming.find_source_folder(config)
    has_record = resumed is not None and (resumed / records.METRICS).exists()
    if resumed and has_record and "data" in records.read(resumed).config["task"]:
        # The resumed run stacked its samples into tensors, so this one must do the same.
        train = own.samples(train, "train")
        test = own.samples(test, "test")
    task = own.of(model, train, test, config["n"], split, **data, **common)
    config["task"] = {
        "kind": "experiments.data.tasks.own.of",
        "model": _describe_task_part(model),
        **hash_samples(task),
        **describe_graph_samples(task, model),
        **_describe_task_part(_get_settings(data, "num_workers")),  # that changes no result
        **common,
    }
    return task


def _get_settings(data: Mapping[str, Any], *ignored: str) -> dict[str, Any]:
    """Return `data` without the validation samples, which are hashed like the other samples."""
    return {key: value for key, value in data.items() if key not in ("validation", *ignored)}


def _find_object_notes(call: Call, config: RunConfig, task: Any) -> Iterator[Note]:
    """Yield a note wherever the run treats an object differently than a loop in torch would."""
    if lists_rounds(call.graph) and len(call.graph) > 1:
        yield Note(
            f"graph is a list, so this run cycles through its {len(call.graph)} graphs, one in each round. For a run on each, "
            'call experiments.sweep(…, over={"graph": […]})'
        )
    if "scheduler" in call.parts:
        yield Note("the scheduler steps after each local step, not after each epoch")
    if config["device"] == "cpu" and "device" not in call.options:
        held = list(call.model.parameters()) if isinstance(call.model, torch.nn.Module) else []
        samples = getattr(call.train, "tensors", call.train)  # of a TensorDataset
        if isinstance(samples, tuple):
            held += tensors(samples)
        devices = [*(() if call.is_task else getattr(task, "_built_on", ())), *(each.device for each in held)]
        if device := next((each for each in devices if each.type not in ("cpu", "meta")), None):
            yield Note(f'the model or its data are on {device}, but the run trains on the CPU. Pass device="{device}"')


def name_folder(parent: str | Path) -> Path:
    """Return a new subfolder DATE/TIME of `parent`, without making it."""
    timestamp = time.strftime("%Y-%m-%d/%H-%M-%S") + f"-{time.time_ns() // 1000 % 10**6:06d}"
    return Path(parent).expanduser() / timestamp


def _train_and_record(
    config: RunConfig,
    setup: Setup,
    folder: str | Path | None,
    choices: dict[str, str],
    given: list[str],
    advice: TuneAdvice,
    first_notes: list[Note],
    recipe: str,
    job: SweepJob | None,
) -> Result:
    if folder is None:
        run_folder = Path(tempfile.mkdtemp(prefix=f"gossip-{time.time_ns()}-"))  # the name orders runs of one second
    else:
        run_folder = job.folder if job else name_folder(folder)

    notes = NoteLog(partial(_print_note, say=job.say if job else print))
    notes.add(*first_notes)
    threads = torch.get_num_threads()
    try:
        with tracking.forget_failures():
            models = run_job(
                config,
                run_folder,
                keep=1,
                setup=setup,
                notes=notes,
                given=given,
                tune_advice=advice,
                choices=choices,
                recipe=recipe,
                has_bar=job is None,
            )
    except BaseException:
        if folder is None:
            shutil.rmtree(run_folder, ignore_errors=True)
        raise
    finally:
        torch.set_num_threads(threads)
    report = report_of(setup.task)
    final_models = None if models is None else models[-1]
    result = Result(run_folder, final_models, setup.task, report, kept=folder is not None)
    if job is None:
        _warn_if_diverged(result)
    if folder is None:
        weakref.finalize(result, shutil.rmtree, run_folder, ignore_errors=True)
    return result


def _warn_if_diverged(result: Result) -> None:
    if result.status == "diverged":
        name = f"The run with {result._axes}" if result._axes else "The run"
        log.warning("%s diverged: %s", name, result._record.reason.removeprefix("diverged: "))


def _compose_run_config(
    options: Mapping[str, Any], objects: dict[str, Any], call: Call, former: Sequence[str]
) -> RunConfig:
    """Compose and resolve the config of `gossip-sgd train` with `options` as overrides."""
    overrides = [format_option(key, value) for key, value in options.items()]
    unresolved = with_nodes(compose_cached(tuple(overrides)), call.nodes)
    former_defaults.keep_graph_seed(unresolved, former)
    config = resolve_config(unresolved, [*options, *list_fixed_groups(call)], objects, former=former)
    if former_defaults.ANY_OPTIMIZER not in former:
        refuse_foreign_rate(config, list(options))
    if config["launch"]["kind"] != "here":
        raise ValueError(
            "experiments.run supports only launch=here, because other processes cannot access a notebook's objects. Use "
            "gossip-sgd train with task=python."
        )
    return config
