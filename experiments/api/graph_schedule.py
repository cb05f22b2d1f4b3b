"""Builds a schedule that is chosen by name on a graph that `experiments.run` gets as an object."""

from collections.abc import Mapping
from typing import Any

from hydra.utils import instantiate

from experiments.record.provenance.python_objects import describe_object
from experiments.run_config import RunConfig
from experiments.runners.graph_functions import FUNCTIONS


def add_graph(config: RunConfig, objects: dict[str, Any]) -> None:
    """Put the graph object in place of the config's topology and weights, and build the config's schedule on it."""
    graph = objects["topology"]
    description = describe_object(graph)
    has_rule = FUNCTIONS in objects  # a function makes the weights
    replaced = [config["topology"]] if has_rule else [config["topology"], config["weights"]]

    def describe(node: Any) -> Any:
        if node in replaced:
            return description
        return {key: describe(value) for key, value in node.items()} if isinstance(node, Mapping) else node

    def build(node: Any) -> Any:
        if node in replaced:
            return graph
        inner = {key: build(value) for key, value in node.items() if isinstance(value, Mapping) and "_target_" in value}
        return instantiate({key: value for key, value in node.items() if key not in inner}, _partial_=True)(**inner)

    schedule = config["schedule"]
    if schedule.get("_recursive_") is False:
        raise ValueError(
            'This schedule builds its graphs from their options. Pass the graph by name, such as graph="erdos_renyi".'
        )
    config["schedule"] = describe(schedule)
    if has_rule:
        objects[FUNCTIONS]["topology"] = lambda seed, **node: graph
        del objects["schedule"]
    elif schedule["_target_"] == "graphs.as_schedule":
        config["schedule"] = description
    else:
        objects["schedule"] = build(schedule)
    config["weights"] = describe(config["weights"])
    config["cost"] = describe(config["cost"])  # its physical network may be the topology
    config["topology"] = description
