"""Writes and reads the file of `cost=file`: seconds of steps, and latency and bandwidth of links, as plain data."""

import os
import shlex
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
import yaml

import gossip
import graphs
from experiments.record.files import read_regular_file
from experiments.run_config import RunConfig
from gossip.cost.compute import Constant
from gossip.cost.model import AVERAGES

FIELDS = ("latency", "bandwidth", "nic", "crowding", "burst", "per_message", "handshake")
LARGEST = 2**26  # bytes; two tables for 1,000 workers have 40 MB


def format_cost_file(steps: Sequence[Sequence[float]], links: gossip.Links, config: RunConfig) -> str:
    """The text of the cost file, from the seconds of each worker's steps and the links between the workers."""
    means = torch.tensor([sum(s) / len(s) for s in steps], dtype=torch.float64)
    similar = float(means.max()) <= 1.25 * float(means.min())
    node = {
        "_target_": "gossip.Cost",
        "work": {"_target_": "gossip.work.Constant", "seconds": float(means.mean()) if similar else means.tolist()},
        "links": {"_target_": "gossip.Links", **{name: getattr(links, name) for name in FIELDS}},
        "average": "ring",
    }
    name, task = (str(config[k]["_target_"]).rsplit(".", 1)[-1] for k in ("algorithm", "task"))
    head = [
        f"Measured {time.strftime('%Y-%m-%d')} by experiments.calibrate: {len(steps)} processes, {os.cpu_count()} cores here.",
        f"Steps of {name} on {task}; seconds, and bytes per second.",
    ]
    return "".join(f"# {line}\n" for line in head) + yaml.safe_dump(node, sort_keys=False)


def read(path: str, processing: float = 0.0, relay: bool = True) -> gossip.Cost:
    """The cost in a file written by `experiments.calibrate`. It is read as plain data, and no code in it is run.

    `processing` and `relay` are those of `gossip.Cost`. The file's steps include the compression of the calibrated algorithm.

    Raises ValueError if there is no such file, or if it has other keys than a cost file, or values that are no numbers.
    """
    if not Path(path).exists():
        command = shlex.join(["gossip-sgd", "calibrate", f"out={path}"])
        raise ValueError(f"cost.path={path} is no file. {command} measures one and writes it.")
    try:
        data = read_regular_file(Path(path), LARGEST)
        if b"&" in data or data.count(b"[") > 10**4:  # a short file with aliases can expand to more than the memory
            raise ValueError("it has anchors, or more lists than two tables of 1,000 workers")
        node = yaml.safe_load(data)
        work, links, average = node["work"], node["links"], node.get("average", "ring")
        targets = [part.pop("_target_", None) for part in (node, work, links)]
        known = {"work", "links", "average", "exchange"}, {"seconds"}, set(FIELDS)
        if targets != ["gossip.Cost", "gossip.work.Constant", "gossip.Links"] or average not in AVERAGES:
            raise ValueError(f"it describes {', '.join(map(str, targets))}, average: {average}")
        if unknown := [key for part, names in zip((node, work, links), known) for key in part if key not in names]:
            raise ValueError(f"it has the key {unknown[0]}")
        if wrong := [
            key
            for part in (work, links, node.get("exchange", {}))
            for key, value in part.items()
            if not _is_numeric(key, value)
        ]:
            raise ValueError(f"{wrong[0]} is no number")
        cost = gossip.Cost(Constant(work["seconds"]), gossip.Links(**links), average)
    except (yaml.YAMLError, ValueError, LookupError, TypeError, AttributeError, RecursionError) as error:
        reason = " ".join(str(error).split())[:200]
        raise ValueError(
            f"cost.path={path} is no cost file ({reason}). It holds the seconds of a step and the figures of the links. "
            "Write one by gossip-sgd calibrate out=cost.yaml."
        ) from None
    return replace(cost, processing=processing, relay=relay)


def exchange_seconds(path: str) -> dict[str, float]:
    """The processor seconds of an exchange by method, where a plan has measured the file; `read` has checked it before."""
    return yaml.safe_load(read_regular_file(Path(path), LARGEST)).get("exchange", {})


def _is_numeric(key: str, value: Any, depth: int = 2) -> bool:
    """Whether a value is a number other than NaN, a list of numbers, or a list of such lists."""
    if isinstance(value, list):
        return depth > 0 and all(_is_numeric(key, v, depth - 1) for v in value)
    return isinstance(value, int | float) and value == value and isinstance(value, bool) == (key == "handshake")


def summarize_cost(cost: gossip.Cost, n: int, d: int) -> str:
    """The cost in words: seconds of a step, of a message, and of a round of some methods, for a model of d float32."""
    work = cost.first_steps(n)
    empty, full = (cost.message(0, 1, bytes) for bytes in (0, 4 * d))
    lines = [
        f"a local step {float(work.mean()) * 1e3:.3g} ms, an empty message {empty * 1e3:.3g} ms, "
        f"a message of {d:,} float32 values {full * 1e3:.3g} ms"
    ]
    ring, peer = graphs.ring(n), graphs.one_peer_exponential(n)
    for name, graph, average in (("ring", ring, False), ("one-peer", peer, False), ("all-reduce", ring, "fastest")):
        seconds = gossip.seconds_per_round(cost, graph, 4 * d, all_reduce=average)
        lines.append(f"{name:>10} {seconds * 1e3:.3g} ms a round")
    return "\n".join(lines)
