"""Lets `experiments.run` take a function as `graph` or `weights`, as the command does with FILE.py:NAME."""

from collections.abc import Callable
from typing import Any, NamedTuple

import graphs
from experiments._signatures import read_signature
from experiments.api.task_maker import TaskMaker
from experiments.config.own_files import LINKED, list_arguments
from experiments.data import histograms
from experiments.record.provenance.effective import class_of
from experiments.record.provenance.settings import dump
from experiments.run_config import Node
from graphs.io.convert import as_topology


def is_graph_function(value: object) -> bool:
    return callable(value) and not isinstance(value, graphs.Schedule)


class GraphFunction(NamedTuple):
    """A function that makes the topology or the weights, with the options of a call."""

    group: str
    maker: TaskMaker

    @property
    def linked(self) -> dict[str, str]:
        """The arguments that the run fills in, with their values in a config."""
        parameters = list(read_signature(self.maker.function).parameters.items())
        arguments = list_arguments(self.group, parameters)
        linked = {name: arguments[name] for name in LINKED[self.group] if name in arguments.keys() - self.maker.options}
        asked = self.maker.options.get("histograms", arguments.get("histograms"))
        return linked | ({"histograms": asked} if isinstance(asked, str) and asked == histograms.FROM_TASK else {})

    def make_node(self) -> Node:
        """Return the function and its arguments as a config node. Raise ValueError if it cannot take them."""
        arguments = dict(self.maker.options) | self.linked
        try:
            read_signature(self.maker.function).bind(**arguments)
        except TypeError as error:
            raise ValueError(
                f"The function for the {self.group}: {error}. The run fills in {', '.join(LINKED[self.group])} and "
                "histograms by their names. Bind other arguments with functools.partial."
            ) from None
        return self.maker.describe_call(arguments)

    def make_target(self) -> Callable[..., Any]:
        """Return what builds the node. The global generators follow the seed, so a resumed run draws the same graph."""
        linked = self.linked
        name = class_of(self.make_node())
        last: dict[str, Any] = {}  # a run asks for its topology twice, and learning one may take long

        def make(run_seed: int, /, **node: Any) -> Any:
            filled = {key: node[key] for key in (*linked, "seed") if key in node}
            if "histograms" in linked:
                filled["histograms"] = histograms.count_labels(name)
            key = dump([run_seed, filled])
            if self.group != "topology" or last.get("key") != key:
                graph = self.maker.call({**self.maker.options, **filled}, run_seed)
                last.update(key=key, graph=as_topology(graph))
            return last["graph"]

        return make
