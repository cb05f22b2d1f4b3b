"""Puts the functions that `experiments.run` has got for the topology or the weights into the nodes that describe them."""

from collections.abc import Mapping
from typing import Any

from omegaconf import OmegaConf

FUNCTIONS = "graph_functions"  # a key of a run's objects: group → function of (the run's seed, **the node's arguments)


def bind_functions(config: Mapping[str, Any], name: str, functions: Mapping[str, Any]) -> Any:
    """Return `config[name]` as a node that Hydra can instantiate. A schedule or a cost may hold copies of both groups."""

    def bind(node: Any) -> Any:
        if not isinstance(node, Mapping):
            return node
        group = next((group for group in functions if node == config[group]), None)
        if group is None:
            return {key: bind(value) for key, value in node.items()}
        if group not in targets:
            targets[group] = lambda **arguments: functions[group](config["seed"], **arguments)
        return {
            "_target_": targets[group],
            **{key: bind(node[key]) for key in ("n", "seed", "topology") if key in node},
        }

    targets: dict[str, Any] = {}  # so that copies stay equal
    return OmegaConf.create({name: bind(config[name])}, flags={"allow_objects": True})[name]
