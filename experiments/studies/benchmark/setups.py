"""Short descriptions of an entry's optimizer, graph and compression, for the benchmark's tables."""

from collections.abc import Mapping, Sequence
from typing import Any

from experiments.config.options import compose_cached, make_config
from experiments.runners.building import check_parts, clock_of

COLUMNS = ("optimizer", "graph", "compression", "overlap", "batches a round")
_OPTIMIZERS = {"sgd": "SGD", "momentum": "SGD", "adam": "Adam", "adamw": "AdamW"}
_OPTIMIZERS |= dict.fromkeys(("muon", "muon_hidden", "muon_batched"), "Muon")


def describe_setup(options: Sequence[str]) -> dict[str, str]:
    """Describe a run with these options by a short text for each of the table's `COLUMNS`.

    >>> describe_setup(["algorithm=diloco", "compressor=nearest", "compressor.bits=4", "local_steps=6", "overlap=2"])
    {'optimizer': 'SGD', 'graph': 'all', 'compression': '4 bits', 'overlap': 'yes', 'batches a round': '6'}
    """
    config = make_config(options)
    choices = compose_cached(tuple(options), hydra=True).hydra.runtime.choices
    graph = choices["topology"] if choices["schedule"] == "static" else choices["schedule"]
    if check_parts(config).algorithm.averages_all:
        graph = "all"
    overlap = "yes" if config["overlap"] else "no"
    if clock_of(config) is not None:
        overlap = "asynchronous"
    batches = str(config["local_steps"] * config["accumulate"])
    if config["interval"]:
        batches = f"{1000 * config['interval']:g} ms"
    optimizer = _OPTIMIZERS.get(choices["optimizer"], choices["optimizer"])
    if choices["algorithm"] == "diloco/outer_muon":
        optimizer += ", outer Muon"
    compression = _describe_compression(config["algorithm"], choices["compressor"])
    return dict(zip(COLUMNS, (optimizer, graph.replace("_", " "), compression, overlap, batches)))


def _describe_compression(algorithm: Mapping[str, Any], compressor: str) -> str:
    if "compressor" in algorithm and compressor == "nearest":
        return f"{algorithm['compressor']['bits']} bits"
    if "compressor" in algorithm and compressor != "identity":
        return compressor.replace("_", " ")
    if "rank" in algorithm:
        return f"rank {algorithm['rank']}"
    if "density" in algorithm:
        return f"density {algorithm['density']:g}"
    return algorithm.get("message_dtype") or "none"
