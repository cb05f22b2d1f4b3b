"""The config as it ran. Every config has a topology, weights and a compressor, even if its run uses none of them."""

import re
from collections.abc import Mapping
from typing import Any

from experiments.deprecated import AVERAGED_ALL_WITHOUT_BY
from experiments.record.user_code import is_user_code

IDENTITY = {"_target_": "gossip.Identity"}
GRAPH = ("topology", "weights", "schedule")
OWN_MIXING = "own_mixing"  # in a header: the algorithm chooses its own W, which its config does not tell


def with_own_mixing(config: Mapping[str, Any], header: Mapping[str, Any]) -> Mapping[str, Any]:
    """A config from which `drop_unused_parts` also drops the graph if the run's header says that it is unused."""
    return {**config, OWN_MIXING: True} if header.get(OWN_MIXING) is True else config


def drop_unused_parts(config: Mapping[str, Any]) -> dict[str, Any]:
    """A config without the parts that its run does not use.

    Topology, weights and schedule are None for a method without a graph. A schedule that has its own graphs takes the place of
    the topology, and an unused compressor becomes the identity. Keys that follow from a budget have their formulas.

    >>> ring, one_peer = {"_target_": "graphs.ring"}, {"_target_": "graphs.one_peer_exponential"}
    >>> config = {"algorithm": {"_target_": "gossip.DPSGD"}, "topology": ring, "weights": ring, "schedule": one_peer}
    >>> drop_unused_parts(config)["topology"]
    {'_target_': 'graphs.one_peer_exponential'}
    >>> print(drop_unused_parts(config | {"algorithm": {"_target_": "gossip.AllReduce"}})["topology"])
    None
    """
    config = with_formulas(config)
    used = without_refused_compressor(config)
    if used.pop(OWN_MIXING, False) and "topology" in used:
        used["topology"] = None
    algorithm, schedule = config.get("algorithm"), config.get("schedule")
    if not isinstance(algorithm, Mapping) or not isinstance(schedule, Mapping):  # not a config of the command
        return used
    if "compressor" in config and "compressor" not in algorithm and not contains_part(algorithm, config["compressor"]):
        used["compressor"] = IDENTITY
    if not uses_graph(config):
        used |= dict.fromkeys(GRAPH)
    else:
        used["weights"] = config.get("weights") if contains_part(schedule, config.get("weights")) else None
        if not contains_part(schedule, config.get("topology")):
            used["topology"] = used["weights"] or schedule
    if config.get("faults") and used.get("topology") != config.get("topology"):  # it says who goes on after a loss
        faults = config["faults"]
        used["faults"] = {
            **(faults if isinstance(faults, Mapping) else {"events": faults}),
            "topology": config.get("topology"),
        }
    return used


def with_formulas(config: Mapping[str, Any]) -> Mapping[str, Any]:
    """A config whose keys that follow from its budget have their formulas. Their values may differ from seed to seed.

    >>> with_formulas({"rounds": 57, "budget": "simulated:5", "fitted": {"rounds": "by the budget"}})
    {'rounds': 'by the budget', 'budget': 'simulated:5', 'fitted': None}
    """
    formulas = config.get("fitted")
    if not config.get("budget") or not isinstance(formulas, Mapping):
        return config
    for key, formula in formulas.items():
        config = _with_value(config, key, formula)
    return {**config, "fitted": None}


def _with_value(node: Any, key: str, value: Any) -> Any:
    """A copy of a node in which a dotted key has this value, if the node has that key."""
    name, _, rest = key.partition(".")
    if not isinstance(node, Mapping) or name not in node:
        return node
    return {**node, name: _with_value(node[name], rest, value) if rest else value}


def without_refused_compressor(config: Mapping[str, Any]) -> dict[str, Any]:
    """A copy of a config that names no compressor if its algorithm has the identity in place of the named one."""
    algorithm = config.get("algorithm")
    if "compressor" in config and isinstance(algorithm, Mapping) and algorithm.get("compressor") == IDENTITY:
        return {**config, "compressor": IDENTITY}
    return dict(config)


def uses_graph(config: Mapping[str, Any]) -> bool:
    """Whether a run mixes by W at all, and not only averages over all workers."""
    algorithm = config.get("algorithm")
    if not isinstance(algorithm, Mapping) or config.get("buffers") == "mix" or config.get("attack"):
        return True
    if config.get(OWN_MIXING):
        return False
    gossips_too = algorithm.get("by") in ("neighbours", "graph") or algorithm.get("period", 1) != 1
    if isinstance(cost := config.get("cost"), Mapping) and cost.get("average") == "graph":
        return True
    # The config must tell, as records are read without importing torch.
    reaches_all = "by" in algorithm or class_of(algorithm) in AVERAGED_ALL_WITHOUT_BY
    return is_user_code(algorithm) or not reaches_all or gossips_too


def is_derived(config: Mapping[str, Any]) -> bool:
    """Whether the schedule of an effective config makes other graphs of its topology, as matchings do."""
    schedule = config.get("schedule")
    return isinstance(schedule, Mapping) and schedule != config.get("topology") and class_of(schedule) != "as_schedule"


def contains_part(node: Any, part: Any) -> bool:
    """Whether a node of a config is a copy of a part, or has one at any depth."""
    if node == part:
        return part is not None
    inner = node.values() if isinstance(node, Mapping) else node if isinstance(node, list) else ()
    return any(contains_part(value, part) for value in inner if isinstance(value, Mapping | list))


def class_of(node: Any) -> str:
    """The name of the class or function that makes a part of a config; empty for anything else.

    >>> class_of({"_target_": "gossip.TopK"}), class_of({"_target_": "make", "_file_": "mine.py:Mine"}), class_of(None)
    ('TopK', 'Mine', '')
    """
    name = node.get("_file_") or node.get("_target_") or node.get("kind") if isinstance(node, Mapping) else None
    return re.split("[.:]", str(name or ""))[-1]
