"""A run in a notebook: own model and arrays in, a record out that prints, plots and compares like one of the command."""

import dataclasses
import logging
import re
import shutil
import tempfile
import time
import weakref
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, cast

import torch
from hydra.errors import InstantiationException
from hydra.utils import instantiate

import gossip
import graphs
from experiments.config import epochs, own_code, resuming
from experiments.config.command_line import find_cause
from experiments.config.options import compose_cached, compose_config
from experiments.config.resolving import resolve_config
from experiments.data.protocols import report_of
from experiments.data.supervised import intake
from experiments.data.supervised.sources import Collate, Tensors
from experiments.data.tasks import own
from experiments.jobs.job import run as recorded
from experiments.record import records, tracking
from experiments.record.described import describe_object, hash_tensors
from experiments.record.settings import format_override
from experiments.result import Result
from experiments.run_config import RunConfig
from experiments.runners.building import build
from gossip.oracle.calls import tensors


@contextmanager
def _plain_errors() -> Iterator[None]:
    """Errors of a part of the config as that part raised them, without Hydra's words around."""
    try:
        yield
    except InstantiationException as error:
        raise find_cause(error) from None


class _NotGiven(int):
    """The default of `rounds`, of which a warm-up is no share."""


@_plain_errors()
def run(
    model: Any,
    train: Any = None,
    test: Any = None,
    *,
    algorithm: Any = None,
    graph: Any = None,
    n: int | None = None,
    partition: Any = "iid",
    rounds: int = _NotGiven(300),  # noqa: B008
    optimizer: Any = None,
    lr: float | None = None,
    folder: str | Path | None = "runs",
    data: Mapping[str, Any] | None = None,
    collate_fn: Collate | None = None,
    **options: Any,
) -> Result:
    """Train a model with n simulated workers in this process, and record the run.

    Args:
        model: a `torch.nn.Module`, a function that makes one, or a name, see `experiments.data.own_model.maker`. Or a whole
            task, such as ``quadratic(8)`` of the module `experiments.data.tasks.quadratic`, without train and test.
        train, test: (inputs, targets) as arrays or tensors, a Dataset, a list of samples or a stream. Inputs may be a tuple or
            a dict. Integers as targets are classes, floats values.
        algorithm: a name of the command, such as "choco", or an object: ``gossip.Choco(compressor=gossip.TopK(0.1))``. By default
            that of the option `recipe`, or "dpsgd".
        graph: a name, or a topology, a mixing matrix or a schedule: ``graphs.torus(4, 4)``. By default the recipe's, or "ring".
        n: workers; by default those of the graph or the task, else 16.
        partition: "iid", "dirichlet", …, or a function of (labels, n, seed).
        optimizer: a name ("momentum", "adam") or a factory, ``partial(torch.optim.SGD, lr=0.1)``.
        lr: its learning rate. Without `optimizer`, it replaces that of the algorithm's own optimizer.
        folder: where the record goes, into a new folder DATE/TIME; None keeps it only as long as the result.
        data: `loss`, `metrics`, `labels`, `columns`, `augment` and `num_workers` of
            `experiments.data.supervised.task.Supervised`.
        collate_fn: makes a batch of a list of samples, as for a DataLoader: (inputs, targets), or a dict with `labels`.
        options: further keys of the command: ``seed=1, epochs=5, compressor="nearest", **{"compressor.bits": 4}``.

    Raises ValueError if an argument is invalid. The message gives the rule and the remedy.

    >>> x = torch.randn(80, 4)
    >>> result = run("logreg", (x, x[:, 0] > 0), (x, x[:, 0] > 0), n=4, rounds=20, folder=None, progress=False)
    >>> result["eval/average/accuracy"] > 0.8, result.model
    (True, Sequential(
      (0): Flatten(start_dim=1, end_dim=-1)
      (1): Linear(in_features=4, out_features=2, bias=True)
    ))
    """
    if collate_fn is not None:
        data = {**(data or {}), "collate_fn": collate_fn}
    whole = hasattr(model, "gradient") and hasattr(model, "evaluate")
    if algorithm is None or graph is None:
        words = tuple(_word(key, options[key]) for key in ("recipe", "study") if key in options)
        chosen = compose_cached(words, True).hydra.runtime.choices
        algorithm = chosen["algorithm"] if algorithm is None else algorithm
        graph = chosen["topology"] if graph is None else graph
    _refuse_kinds(algorithm, optimizer, partition)
    if not isinstance(algorithm, str) and algorithm.needs_asynchronous_clock is True:
        options = {"clock": "asynchronous", **options}
    own_data = {
        name: value for name, value in {"train": train, "test": test, "data": data}.items() if value is not None
    }
    _refuse_unused(options | own_data if whole else options, algorithm, graph, partition, optimizer, whole)
    given: dict[str, Any] = {}
    if not isinstance(graph, str):
        given |= {"topology": graph, "schedule": graphs.as_schedule(graph)}
    if n is None:
        n = given["schedule"].n if given else model.n if whole else 16
    named = {"algorithm": algorithm, "topology": graph, "partition": partition, "optimizer": optimizer}
    choices = {group: name for group, name in named.items() if isinstance(name, str)}
    rate = {} if lr is None else {"optimizer.lr": lr}
    recipe = {key: value for key, value in options.items() if key == "recipe"}  # first, as later options count
    asked = {**recipe, "n": n, "rounds": rounds, "track": "off", **choices, **rate, **options}
    if isinstance(rounds, _NotGiven):
        asked["rounds"] = int(rounds)
        if options.get("budget") is not None:
            del asked["rounds"]
    needs_task = (*epochs.REPLACES, "budget")  # without it, an epoch has no length and a round no cost
    config = _composed(asked | dict.fromkeys(needs_task), given)
    if given and config["schedule"]["_target_"] != "graphs.as_schedule":
        raise ValueError(
            "The recipe has a schedule of its own, which a graph that is given as an object would replace. Give the graph by its "
            'name, such as graph="torus".'
        )
    if not isinstance(algorithm, str) or callable(optimizer):
        made = instantiate(config["algorithm"]) if isinstance(algorithm, str) else algorithm
        if isinstance(optimizer, str):
            made = dataclasses.replace(made, optimizer=instantiate(config["optimizer"]))
        elif optimizer is not None or lr is not None:  # the learning rate alone leaves the algorithm its optimizer
            factory = optimizer or made.optimizer
            made = dataclasses.replace(made, optimizer=factory if lr is None else partial(factory, lr=lr))
        if "compressor" in options and made.get_compressor() is not None:
            made = dataclasses.replace(made, compressor=instantiate(config["compressor"]))
        given["algorithm"], config["algorithm"] = made, describe_object(made)
    if "topology" in given:
        config["topology"] = config["weights"] = config["schedule"] = describe_object(graph)
    if whole:
        given["task"], config["task"] = model, describe_object(model)
    else:
        given["task"] = _task(config, model, train, test, partition, data or {})
    if options.keys() & needs_task:
        converted: Mapping[str, Any] = _composed(asked, given)
        derived = (*epochs.REPLACES.values(), "warmup_steps", "warmup_tokens", "scheduler", "faults", "fitted")
        config.update(cast("RunConfig", {key: converted[key] for key in (*needs_task, *derived)}))
    config["code"] = options.get("code") or own_code.compute_version(config)  # now with the objects that were described
    config = resuming.keep_former_defaults(config, [*options, *["compressor"] * ("algorithm" in given)])
    return _recorded(config, given, folder, choices)


def _task(config: RunConfig, model: Any, train: Any, test: Any, partition: Any, data: Mapping[str, Any]) -> Any:
    """The task of the user's model and data, which is then described in the config."""
    split = instantiate(config["partition"]) if isinstance(partition, str) else partition
    config["partition"] = config["partition"] if isinstance(partition, str) else describe_object(partition)
    common = {key: config[key] for key in ("batch", "seed", "dtype", "device")}
    resumed = resuming.find_source_folder(config)
    known = resumed is not None and (resumed / records.METRICS).exists()
    if resumed and known and "data" in records.read(resumed).config["task"]:  # it goes on with stacked samples
        train, test = own.samples(train, "train"), own.samples(test, "test")
    task = own.of(model, train, test, config["n"], split, **data, **common)
    config["task"] = {
        "kind": "experiments.data.tasks.own.of",
        "model": describe_object(model),
        **_digests(task),
        **describe_object({key: value for key, value in data.items() if key != "num_workers"}),  # it changes no result
        **common,
    }
    return task


def _digests(task: Any) -> dict[str, Any]:
    """A hash of all samples in memory, or of some of those that are read batch by batch."""
    sets = task.train, task.test
    if all(isinstance(samples, Tensors) for samples in sets):
        return {"data": hash_tensors(*tensors([(samples.inputs, samples.targets) for samples in sets]))}
    return {"samples": "".join(map(intake.fingerprint, sets))}


def _refuse_unused(
    options: Mapping[str, Any], algorithm: Any, graph: Any, partition: Any, optimizer: Any, whole: bool
) -> None:
    """Refuse options of a part that is given as an object, as they would have no effect."""
    parts = {"task": "the model, such as partial(experiments.data.models.mlp, hidden=[64, 32])"}
    if whole:
        parts = dict.fromkeys(("task", "train", "test", "data", "batch", "dtype", "device"), "the task")
    if not isinstance(graph, str):
        parts |= dict.fromkeys(("topology", "weights", "schedule"), "the graph, such as graphs.fdla(graphs.ring(8))")
    if not isinstance(algorithm, str):
        parts |= dict.fromkeys(("algorithm", "recipe"), "the algorithm, such as gossip.Choco(gamma=0.2)")
    if not isinstance(partition, str):
        parts["partition"] = "the partition, such as partial(dirichlet, alpha=0.1)"
    if callable(optimizer) or (optimizer is None and not isinstance(algorithm, str)):
        parts["optimizer"] = "the optimizer, such as partial(torch.optim.SGD, momentum=0.9), or lr=0.1"
    for key in options:
        if (part := re.split("[./]", key)[0]) in parts:
            raise ValueError(
                f"{key}=… would have no effect, as this part is given as an object. Set it in {parts[part]}."
            )


def _refuse_kinds(algorithm: Any, optimizer: Any, partition: Any) -> None:
    if not callable(partition) and not isinstance(partition, str):
        raise ValueError(
            f"partition={type(partition).__name__} is neither a name nor a function. It says who has which samples. Give a "
            "function of (labels, n, seed), such as lambda labels, n, seed: parts."
        )
    if not isinstance(algorithm, str | gossip.Algorithm):
        raise ValueError(
            f'algorithm={algorithm!r} is neither a name nor an algorithm. Give a name such as "choco", or an instance such as '
            "gossip.Choco()."
        )
    if optimizer is not None and not isinstance(optimizer, str) and not callable(optimizer):
        raise ValueError(
            f"optimizer={type(optimizer).__name__}(…) is neither a name nor a function. Every worker makes its own from its "
            "parameters. Give functools.partial(torch.optim.SGD, lr=0.1), say."
        )


def _recorded(config: RunConfig, given: dict[str, Any], folder: Any, choices: dict[str, str]) -> Result:
    setup = build(config, given)
    now = time.strftime("%Y-%m-%d/%H-%M-%S") + f"-{time.time_ns() // 1000 % 10**6:06d}"
    place = Path(tempfile.mkdtemp(prefix="gossip-")) if folder is None else Path(folder).expanduser() / now

    def say(text: str) -> None:
        logged = text.startswith("warning") and not logging.getLogger().handlers  # then logging prints it itself
        if text.startswith(("warning", "note")) and not logged:
            print(text)

    threads = torch.get_num_threads()
    try:
        with tracking.forget_failures():
            models = recorded(config, place, keep=1, say=say, setup=setup, choices=choices)
    except BaseException:
        if folder is None:
            shutil.rmtree(place, ignore_errors=True)
        raise
    finally:
        torch.set_num_threads(threads)
    report = report_of(setup.task)
    result = Result(place, None if models is None else models[-1], setup.task, report, folder is not None)
    if folder is None:
        weakref.finalize(result, shutil.rmtree, place, ignore_errors=True)
    return result


def _composed(options: Mapping[str, Any], objects: dict[str, Any] | None = None) -> RunConfig:
    """The command's config with these options."""
    config = resolve_config(
        compose_config([_word(key, value) for key, value in options.items()]), list(options), objects
    )
    if config["launch"]["kind"] != "here":
        raise ValueError(
            "launch=… in a notebook, whose objects other processes do not have. Use the command, with task=python."
        )
    return config


def _word(key: str, value: Any) -> str:
    try:
        return format_override(key, value)
    except TypeError:
        raise ValueError(
            f"{key}={value!r} is an object, and this option takes a name or a number. Objects are taken for algorithm, graph, "
            "partition and optimizer; a compressor belongs to its algorithm: gossip.Choco(compressor=gossip.TopK(0.1))."
        ) from None
