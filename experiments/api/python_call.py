"""Reads and checks the arguments of `experiments.run`."""

import dataclasses
import re
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from numbers import Real
from pathlib import Path
from typing import Any

import torch

import gossip
from experiments._overrides import strip_plus
from experiments.api.graph_functions import GraphFunction, is_graph_function
from experiments.api.keywords import expand_short_keys, list_parameters, names_option, translate_keywords
from experiments.api.object_nodes import find_built_in_node, make_node
from experiments.api.task_maker import TaskMaker, makes_task, read_maker
from experiments.config.options import compose_cached
from experiments.config.sweeps.swept_options import has_option
from experiments.data.protocols import check_task
from experiments.data.sampling.sources import Collate
from experiments.data.supervised import per_worker
from experiments.data.supervised.custom_loss import LossChoice
from experiments.data.supervised.loaders import holds_loaders, unpack_loaders
from experiments.data.supervised.losses import Metrics
from experiments.data.tasks.nodes import Nodes
from experiments.record.provenance.settings import flatten_config, format_override
from experiments.run_config import GROUPS, Node
from gossip.state.options import as_factory
from graphs.io.convert import as_topology

# What to pass instead of an object for these options.
_REMEDIES = {
    "task.loss": "it as loss=…",
    "weights": "a name or a function, or else pass it as graph=…",
    "schedule": "it as graph=…",
    "compressor": "a name, or an instance such as gossip.TopK(0.1)",
    "scheduler": "a name, or a function of the optimizer such as partial(StepLR, step_size=100)",
}


class DefaultRounds(int):
    """Marks the default of `rounds`. With a budget, the warm-up is scaled relative to `rounds` only if the caller passed it."""


class DefaultPartition(str):
    """Marks the default of `partition`, which a resumed run replaces by the stored one."""


class _Default:
    """Marks an argument that was left out. None would set a user's config key of the same name to null."""

    def __repr__(self) -> str:
        return "None"


DEFAULT: Any = _Default()
DEFAULT_ROUNDS = DefaultRounds(300)
DEFAULT_PARTITION = DefaultPartition("iid")


@dataclasses.dataclass(frozen=True)
class Call:
    """The arguments of `experiments.run`, with its defaults. Each phase returns a copy that is more complete."""

    model: Any = None
    train: Any = None
    test: Any = None
    algorithm: Any = None
    graph: Any = None
    n: int | None = None
    partition: Any = DEFAULT_PARTITION
    rounds: int = DEFAULT_ROUNDS
    optimizer: Any = None
    lr: float | None = None
    folder: str | Path | None = "runs"
    data: Mapping[str, Any] | None = None
    collate_fn: Collate | None = None
    loss: LossChoice = DEFAULT
    metrics: Metrics | None = DEFAULT
    options: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    _: dataclasses.KW_ONLY
    # The objects among the options. Those of config groups go into the config as `nodes`, or into the algorithm as `parts`.
    evaluate_with: Any = None
    maker: TaskMaker | None = None  # of a task that a function makes. The task then replaces it as `model`
    graph_functions: Mapping[str, GraphFunction] = dataclasses.field(default_factory=dict)  # these have `nodes` too
    inherits_optimizer: bool = False  # whether `optimizer` is the algorithm's own, with options such as weight_decay
    labels: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    group_objects: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    nodes: Mapping[str, Node] = dataclasses.field(default_factory=dict)

    @property
    def is_named(self) -> bool:
        return isinstance(self.options.get("task"), str)

    @property
    def has_task_function(self) -> bool:
        return self.train is None and not self.is_named and makes_task(self.model)

    @property
    def is_task(self) -> bool:
        return self.maker is not None or (hasattr(self.model, "gradient") and hasattr(self.model, "evaluate"))

    @property
    def optimizer_of_algorithm(self) -> Any:
        return self.algorithm.get_optimizer() if isinstance(self.algorithm, gossip.Algorithm) else None

    @property
    def components(self) -> dict[str, Any]:
        return {
            "algorithm": self.algorithm,
            "topology": self.graph,
            "partition": self.partition,
            "optimizer": self.optimizer,
            **self.group_objects,
        }

    @property
    def parts(self) -> dict[str, Any]:
        return {group: each for group, each in self.group_objects.items() if group not in self.nodes}


def read_call(call: Call) -> Call:
    """Return the call as it would be spelt out: in our words, with dotted options, and with each object in its place."""
    call = _read_labels(_read_keywords(call))
    call = _read_options(call)
    call = _read_objects(call)
    call = _read_functions(call)
    call = _read_task(call)
    if call.has_task_function:
        call = _read_maker(call)
    else:
        call = replace(call, options=expand_short_keys(call.options, call.components))
    return _bind_optimizer_options(_bind_method_options(_read_graph_functions(call)))


def _read_keywords(call: Call) -> Call:
    """Translate the words of other libraries, which may stand for arguments or for options."""
    defaults = {each.name: each.default for each in dataclasses.fields(call) if not each.kw_only}
    del defaults["options"]
    given = {name: getattr(call, name) for name, default in defaults.items() if getattr(call, name) is not default}
    keywords = translate_keywords({**given, **call.options})
    arguments = {name: value for name, value in keywords.items() if name in defaults}
    return Call(
        **arguments, options={key: value for key, value in keywords.items() if key not in defaults}, labels=call.labels
    )


def _read_labels(call: Call) -> Call:
    """Add a dict of labels in the options to those of a sweep's axes. A user's own key `labels` takes any value instead."""
    labels = call.options.get("labels", DEFAULT)
    if not isinstance(labels, Mapping | None) or names_option("labels", {**call.components, **call.options}):
        return call
    options = {key: value for key, value in call.options.items() if key != "labels"}
    return replace(call, labels={**(labels or {}), **call.labels}, options=options)


def _read_options(call: Call) -> Call:
    """Give the options the form of the command line: dotted keys, and names for torch's dtypes and devices."""
    arguments = {"algorithm": call.algorithm, "optimizer": call.optimizer, "partition": call.partition}
    given = {**arguments, **call.options}
    nested = {key: value for key, value in given.items() if key in GROUPS and isinstance(value, Mapping)}  # as in W&B
    if nested.get("partition") and all(str(key).isdecimal() for key in nested["partition"]):
        del nested["partition"]  # it holds the samples of each worker
    options = {key: value for key, value in call.options.items() if key not in nested} | flatten_config(nested)
    for key, value in options.items():
        is_for_function = call.has_task_function and strip_plus(key).startswith("task.")
        if isinstance(value, torch.dtype | torch.device) and not is_for_function:
            options[key] = str(value).removeprefix("torch.")
    defaults = {name: getattr(Call, name) for name in arguments if name in nested}
    return replace(call, options=options, **defaults)


def _read_objects(call: Call) -> Call:
    """Convert the objects of torch and NetworkX, and take the objects of config groups out of the options."""
    compressor = call.options.get("compressor")
    scheduler = call.options.get("scheduler")
    if isinstance(scheduler, torch.optim.lr_scheduler.LRScheduler):
        raise ValueError(
            "scheduler is tied to one optimizer, but each worker has its own. Pass a function of the optimizer, such as "
            "partial(StepLR, step_size=100), and an optimizer without a scheduler."
        )
    nodes = {key: node for key, value in call.options.items() if (node := make_node(key, value))}
    objects = {key: call.options[key] for key in nodes}
    if callable(scheduler):
        objects["scheduler"] = scheduler
    if is_graph_function(call.options.get("weights")):
        objects["weights"] = call.options["weights"]
    if callable(compressor) and not isinstance(compressor, type):
        objects["compressor"] = compressor
        if isinstance(call.algorithm, str | None) and (node := find_built_in_node("compressor", compressor)):
            nodes["compressor"] = node
    if isinstance(call.algorithm, type) and issubclass(call.algorithm, gossip.Algorithm):
        call = replace(call, algorithm=call.algorithm())
    if isinstance(call.optimizer, torch.optim.Optimizer):
        call = replace(call, optimizer=as_factory(call.optimizer, call.model))
    options = {key: value for key, value in call.options.items() if key not in objects}
    return replace(call, graph=as_topology(call.graph), options=options, group_objects=objects, nodes=nodes)


def _read_functions(call: Call) -> Call:
    """Put the user's functions and validation samples where the task takes them from."""
    data = dict(call.data or {})
    options = dict(call.options)
    loss = None
    evaluate_with = options.pop("evaluate_with") if callable(options.get("evaluate_with")) else None
    if call.collate_fn is not None:
        data["collate_fn"] = call.collate_fn
    if not isinstance(options.get("validation", 0), Real | str) and (samples := options.pop("validation")) is not None:
        if call.is_named or call.is_task or call.has_task_function:
            raise ValueError(
                "This task has its own data, so validation must be a fraction of its training samples. Your samples go with "
                "train and test, into Supervised(…, validation=…), or into the file of task=python."
            )
        data["validation"] = samples
    functions: dict[str, Any] = {"loss": call.loss, "metrics": call.metrics}
    for name, value in functions.items():
        if value is not DEFAULT and not callable(value) and _is_helper_key(name, options):
            options[name] = value
        elif value is DEFAULT or value is None:
            continue
        elif data.get(name) is not None or (call.is_named and f"task.{name}" in options):
            raise ValueError(f"{name} is given twice. Keep only the argument {name}=….")
        elif name == "loss":
            loss = value
        elif isinstance(call.model, gossip.Problem) or call.has_task_function:
            raise ValueError(
                "A Problem takes its metrics itself, as in gossip.Problem(…, metrics={name: function of x}). For another "
                "task, use evaluate_with."
            )
        elif call.is_named or call.is_task:
            raise ValueError(
                "This task has its own metrics. Add yours with evaluate_with, a function of (model, task)."
            )
        elif not isinstance(value, Mapping):
            raise ValueError(f"metrics must be a dict of names and functions of (outputs, targets), got {value!r}.")
        else:
            data[name] = value
    return replace(call, data=data or call.data, options=options, loss=loss, evaluate_with=evaluate_with)


def _is_helper_key(name: str, options: Mapping[str, Any]) -> bool:
    """Return whether the user's config files define this top-level key."""
    sources = [key for key in options if key in GROUPS or key.startswith(("hydra.", "+"))]
    return bool(sources) and has_option(name, [format_option(key, options[key]) for key in sources])


def _read_task(call: Call) -> Call:
    """Check that there is exactly one task. For a named one, turn the names of its model and its loss into options."""
    if not call.is_named:
        if call.model is None:
            raise TypeError(
                'experiments.run needs a model with its data, a task object, or a name such as task="digits". '
                'A task object is the first argument, model, also in over={"model": […]}.'
            )
        if call.is_task or (call.train is None and hasattr(call.model, "gradient")):
            check_task(call.model)
        return call
    if call.train is not None or call.test is not None or call.data:
        raise ValueError(f"task={call.options['task']!r} has its own data. Leave out task, or train, test and data.")
    names = {name: getattr(call, name) for name in ("loss", "model") if isinstance(getattr(call, name), str)}
    if not names:
        return call
    options = {"task": call.options["task"], **flatten_config(names, "task."), **call.options}
    emptied: dict[str, Any] = dict.fromkeys(names)
    return replace(call, options=options, **emptied)


def _read_maker(call: Call) -> Call:
    """Take the options of a function that makes the task out of those of the config."""
    options = expand_short_keys(call.options, call.components | {"task": call.model})
    keys = [key for key in options if strip_plus(key).startswith("task.")]
    maker = read_maker(call.model, {key.partition(".")[2]: options.pop(key) for key in keys})
    return replace(call, maker=maker, options=options)


def _read_graph_functions(call: Call) -> Call:
    """Take options such as `topology.p` for the functions that make the graph or its weights, and write their nodes."""
    options = dict(call.options)
    functions = {}
    for group in ("topology", "weights"):
        if is_graph_function(function := call.components.get(group)):
            keys = [key for key in options if strip_plus(key).startswith(f"{group}.")]
            maker = read_maker(function, {key.partition(".")[2]: options.pop(key) for key in keys})
            functions[group] = GraphFunction(group, maker)
    nodes = {**call.nodes, **{group: function.make_node() for group, function in functions.items()}}
    return replace(call, options=options, graph_functions=functions, nodes=nodes)


def _bind_method_options(call: Call) -> Call:
    """Set options such as `algorithm.rho` in a copy of the user's `Method`."""
    method = call.algorithm
    if not isinstance(method, gossip.Method):
        return call
    names = {f"algorithm.{each.name}": each.name for each in dataclasses.fields(method) if each.init}
    settings = {names[key]: value for key, value in call.options.items() if key in names}
    options = {key: value for key, value in call.options.items() if key not in names}
    return replace(call, algorithm=replace(method, **settings), options=options) if settings else call


def _bind_optimizer_options(call: Call) -> Call:
    """Pass options such as `optimizer.momentum` to an optimizer's factory that has such arguments."""
    factory = call.optimizer_of_algorithm if call.optimizer is None else call.optimizer
    names = {f"optimizer.{name}": name for name in list_parameters(factory) if name != "lr"}
    settings = {names[key]: value for key, value in call.options.items() if key in names}
    if not settings or not callable(factory):
        return call
    options = {key: value for key, value in call.options.items() if key not in names}
    return replace(
        call, optimizer=partial(factory, **settings), options=options, inherits_optimizer=call.optimizer is None
    )


def list_given_keys(call: Call) -> list[str]:
    """Return the config keys that the caller has set, which get a note if they have no effect."""
    given = [key for key in call.options if call.is_task or not key.startswith("partition")]  # an own task uses it
    rate = call.optimizer if callable(call.optimizer) and not call.inherits_optimizer else call.lr
    arguments = {"topology": call.graph, "optimizer": call.optimizer, "optimizer.lr": rate, **call.nodes}
    given += [key for key, value in arguments.items() if value is not None]
    if (call.is_task or call.is_named) and call.partition != "iid":
        given.append("partition")
    return given


def choose_defaults(call: Call) -> Call:
    """Take a missing algorithm and graph from the recipe or the study, and the clock from the algorithm."""
    options = call.options
    algorithm = call.algorithm
    graph = call.graph
    if algorithm is None or graph is None:
        overrides = tuple(format_option(key, options[key]) for key in ("recipe", "study") if key in options)
        defaults = compose_cached(overrides, True).hydra.runtime.choices
        if algorithm is None:
            algorithm = defaults["algorithm"]
        if graph is None:
            graph = options["topology"] if isinstance(options.get("topology"), str) else defaults["topology"]
    _check_argument_types(algorithm, call.optimizer, call.partition)
    if not isinstance(algorithm, str) and algorithm.needs_asynchronous_clock is True and "clock" not in call.nodes:
        options = {"clock": "asynchronous", **options}
    partition = str(call.partition) if isinstance(call.partition, DefaultPartition) else call.partition
    return replace(call, algorithm=algorithm, graph=graph, partition=partition, options=options)


def assign_workers(call: Call, graph_size: int | None) -> Call:
    """Unpack DataLoaders, and take `n` from the objects. If `train` has a data set for each worker, also set the partition."""
    n = graph_size if call.n is None else call.n
    train, test, batch, data = unpack_loaders(call.train, call.test, dict(call.data or {}))
    options = dict(call.options)
    if batch is not None and options.setdefault("batch", batch) != batch:
        raise ValueError(f"batch={options['batch']} contradicts the DataLoader's batch_size={batch}. Leave out batch.")
    partition = call.partition
    collate_fn = data.get("collate_fn")
    has_test_sets = per_worker.holds_datasets(test, None)
    if holds_loaders(test) or (has_test_sets and data.get("test_collate_fn", collate_fn) is None):
        raise ValueError("All workers share one test set. Pass torch.utils.data.ConcatDataset(test).")
    if holds_loaders(call.train) or (not has_test_sets and per_worker.holds_datasets(train, collate_fn)):
        if partition != "iid" or any(key.startswith("partition") for key in options):
            raise ValueError("train has a data set for each worker. Leave out partition.")
        if n not in (None, len(train)):
            raise ValueError(f"train has data sets for {len(train)} workers, but n or the graph has {n}.")
        n = len(train)
        train, partition = per_worker.join_datasets(train)
    if n is None and call.is_task:
        n = call.model.n if call.maker is None else (call.maker.defaults | dict(call.maker.options)).get("n")
    return replace(call, train=train, test=test, data=data or call.data, n=n, partition=partition, options=options)


def check_call(call: Call) -> None:
    """Raise ValueError for arguments that the task cannot take, and for options that would have no effect."""
    is_graph = hasattr(type(call.train), "edge_subgraph") and not hasattr(call.train, "get_example")  # no PyG Batch
    if is_graph and not call.is_task:
        raise ValueError(
            "train is one graph, not a data set. To classify its nodes, pass experiments.data.tasks.nodes.Nodes(data, n, model) "
            "as the only positional argument."
        )
    if isinstance(call.model, Nodes) and (call.loss is not None or "loss" in (call.data or {})):
        raise ValueError(
            "Nodes takes no loss, as it always uses the unweighted cross-entropy. Leave out data and loss."
        )
    if call.is_named and call.model is not None and any(re.match("task[./]model", key) for key in call.options):
        raise ValueError("The options of task.model would have no effect, because the model was passed as an object.")
    if call.is_task and call.loss is not None:
        raise ValueError("loss=… would have no effect, because the task was passed as an object. Set it in the task.")
    data = {"train": call.train, "test": call.test, "data": call.data} if call.is_task else {}
    options = {**call.options} | {name: value for name, value in data.items() if value is not None}
    _check_unused_options(options, call)


def _check_unused_options(options: Mapping[str, Any], call: Call) -> None:
    """Raise ValueError for an option that has no effect because its component was passed as an object."""
    remedies = {"task": "the model, such as partial(experiments.data.models.mlp, hidden=[64, 32])"}
    if isinstance(options.get("task"), str):
        remedies = {}
    if call.is_task:
        remedies = dict.fromkeys(("task", "train", "test", "data", "batch", "dtype", "device"), "the task")
    if call.maker is not None:
        remedies |= {key: f'your function, which gets **{{"task.{key}": …}}' for key in ("batch", "dtype", "device")}
    if "topology" in call.graph_functions:
        remedies["topology"] = "your function"
    elif not isinstance(call.graph, str):
        remedies |= dict.fromkeys(("topology", "weights"), "the graph, such as graphs.fdla(graphs.ring(8))")
    if not isinstance(call.algorithm, str):
        remedies |= dict.fromkeys(("algorithm", "recipe"), "the algorithm, such as gossip.Choco(gamma=0.2)")
    if not isinstance(call.partition, str):
        remedies["partition"] = "the partition, such as partial(dirichlet, alpha=0.1)"
    if callable(call.optimizer) or (call.optimizer is None and not isinstance(call.algorithm, str)):
        remedies["optimizer"] = "the optimizer, such as partial(torch.optim.SGD, momentum=0.9), or lr=0.1"
    remedies |= {group: f"the {group}" for group in call.group_objects}
    for key in options:
        if (component := re.split("[./]", key)[0]) in remedies:
            raise ValueError(
                f"{key}=… would have no effect, because the component that it configures was passed as an object. Set it in "
                f"{remedies[component]}."
            )


def _check_argument_types(algorithm: Any, optimizer: Any, partition: Any) -> None:
    if not callable(partition) and not isinstance(partition, str):
        parts = "[list(part) for part in parts.values()]" if isinstance(partition, Mapping) else "parts"
        raise ValueError(
            f"partition must be a name or a function, got {type(partition).__name__}. The function takes (labels, n, seed) and "
            f"returns each worker's sample indices, such as lambda labels, n, seed: {parts}."
        )
    if not isinstance(algorithm, str | gossip.Algorithm):
        raise ValueError(
            f'algorithm must be a name such as "choco" or an instance such as gossip.Choco(), got {algorithm!r}.'
        )
    if optimizer is not None and not isinstance(optimizer, str) and not callable(optimizer):
        raise ValueError(
            f"optimizer must be a name, a torch optimizer or a function that makes one, got {type(optimizer).__name__}."
        )


def format_option(key: str, value: Any) -> str:
    """Return the option as an override. Raise ValueError if its value is an object."""
    try:
        return format_override(key, value)
    except TypeError:
        if key in _REMEDIES:
            raise ValueError(f"{key} takes no such object. Pass {_REMEDIES[key]}.") from None
        raise ValueError(
            f"experiments.run takes no {type(value).__name__} of this kind as {key}=…. It takes objects for algorithm, graph, "
            "weights, partition, loss, metrics, optimizer, scheduler, compressor, cost, clock, faults, attack and evaluate_with."
        ) from None
