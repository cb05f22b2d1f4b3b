"""Compares the time to the target of the planner's choice with that of the best of all its candidates, on ten networks.

python -m experiments.studies.planning [LAN Gaia …]

A second search finds the best candidate, with pilots (short simulated runs) on seeds that the planner has not used. The planner's
choice, the best candidate and D-PSGD on a ring then run on seeds that neither search has used. Pilots are kept in
runs/planning.jsonl, so an interrupted study continues where it stopped.
"""

import hashlib
import json
import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import torch

import gossip
from experiments.planning.pilot import AROUND, Reached, Target, pilot
from experiments.planning.planner import concluded, entries
from experiments.planning.search import Search
from experiments.record.identity import compute_identity
from experiments.run_config import RunConfig
from experiments.studies import command
from experiments.studies.published import designed_graphs

STEP = 0.01  # seconds
PLANNED, SWEPT, FRESH = 0, 100, 200  # the first of each search's seeds
SEEDS = 8
OPTIONS = ("task=digits", "partition.alpha=1", "track=off", "progress=false")
KEPT = Path("runs/planning.jsonl")


def four(slow: float = 1.0, **links: Any) -> tuple[int, gossip.Cost]:
    """Four hosts; the local steps of one take `slow` times as long."""
    links = dict[str, Any](latency=1e-3, nic=12.5e6) | links
    return 4, gossip.Cost(gossip.work.Slow(gossip.work.Constant(STEP), slow, (1,)), gossip.Links(**links))


def known(name: str) -> tuple[int, gossip.Cost]:
    """A network of Marfoq et al. 2020 (arXiv 2010.12229), with 10 Gbit/s at each host."""
    links = designed_graphs.links(name)
    return designed_graphs.NETWORKS[name]().n, gossip.Cost(gossip.work.Constant(STEP), links)


def networks() -> dict[str, Callable[[], tuple[int, gossip.Cost]]]:
    """By name: hosts, and what steps and messages take between them."""
    far, lines = torch.full((4, 4), 0.05), torch.full((4, 4), 12.5e6)
    far[:2, :2] = far[2:, 2:] = 1e-4
    lines[0, 2] = lines[2, 0] = 2e5
    return {
        "LAN": lambda: four(latency=1e-4, nic=125e6),
        "slow links": lambda: four(latency=2e-2, nic=1.25e6),
        "asymmetric": lambda: four(nic=1.25e6, nic_in=12.5e6),
        "slow host": lambda: four(slow=5.0),
        "slow link": lambda: four(bandwidth=lines.tolist()),
        "two clusters": lambda: four(latency=far.tolist()),
    } | {name: partial(known, name) for name in ("Gaia", "AWS", "Géant", "Ebone")}


class Memory:
    """Runs a pilot, or finds it in a file: under lockstep its rounds are the same whatever steps and messages cost."""

    def __init__(self, path: Path) -> None:
        self.path, self.known = path, dict[str, tuple[float, Reached]]()
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
        for line in path.read_text().splitlines():
            key, most, found = json.loads(line)
            self.known[key] = most, Reached(*found)

    def __call__(self, config: RunConfig, target: Target, cost: gossip.Cost | None = None) -> Reached:
        """The pilot of a config."""
        most, told = config["rounds"], json.dumps([compute_identity({**config, "rounds": 0}), target, repr(cost)])
        key = hashlib.blake2b(told.encode(), digest_size=12).hexdigest()
        ran, found = self.known.get(key, (0, Reached()))
        if found.rounds == math.inf and ran < most:
            found = pilot(config, target, cost)
            self.known[key] = most, found
            with self.path.open("a") as file:
                file.write(json.dumps([key, most, found]) + "\n")
        return found if (1 + AROUND) * found.rounds <= most else Reached()


def studied(name: str, memory: Memory) -> str:
    """The line of a network."""
    n, cost = networks()[name]()
    options, search = (*OPTIONS, f"n={n}"), Search(cost, Target(0.9), pilot=memory)
    search.exact(options)
    candidates = entries(search, options, n)
    choices = [concluded(search, candidates, SEEDS, shown=1).best]
    search.seed = SWEPT
    choices.append(concluded(search, candidates, SEEDS, shown=1).best)
    search.seed = FRESH
    ring = next(f for f in candidates if f.candidate.name == "D-PSGD, ring")
    ours, best, naive = (search.again(replace(f, reached=()), SEEDS).seconds for f in (*choices, ring))
    planned, swept = (f.candidate.name for f in choices)
    return (
        f"| {name} | {n} | {planned} | {choices[0].seconds:.3g} | {ours:.3g} | {max(1.0, ours / best):.2f} | {naive / ours:.2f} "
        f"| {swept if swept != planned else 'the same'} |"
    )


def main(names: Sequence[str]) -> None:
    """Print a line for each network."""
    torch.set_num_threads(1)
    known = networks()
    if strange := [name for name in names if name not in known]:
        raise SystemExit(f"error: {strange[0]} is no network here. There are {', '.join(known)}. Choose some of them.")
    print("| network | hosts | choice | s, predicted | s, on other seeds | ÷ best | ring ÷ choice | best |")
    print("|---|---:|---|---:|---:|---:|---:|---|")
    memory = Memory(KEPT)
    for name in names or known:
        print(studied(name, memory), flush=True)


if __name__ == "__main__":
    command(main)
