"""Measures on ten networks how much longer the planner's choice takes to reach the target than the best candidate.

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
from experiments.record.provenance.identity import compute_identity
from experiments.run_config import RunConfig
from experiments.studies import command
from experiments.studies.published import designed_graphs

STEP = 0.01  # seconds per local step
PLANNED = 0  # the first seed of the planner's search
SWEPT = 100  # the first seed of the search for the best candidate
FRESH = 200  # the first seed of the final comparison
SEEDS = 8
OPTIONS = ("task=digits", "partition.alpha=1", "track=off", "progress=false")
KEPT = Path("runs/planning.jsonl")


def four(slow: float = 1.0, **links: Any) -> tuple[int, gossip.Cost]:
    """Return the size and the cost model of a network of four hosts, one of which computes `slow` times slower."""
    links = dict[str, Any](latency=1e-3, nic=12.5e6) | links
    return 4, gossip.Cost(gossip.work.Slow(gossip.work.Constant(STEP), slow, (1,)), gossip.Links(**links))


def known(name: str) -> tuple[int, gossip.Cost]:
    """Return the size and the cost model of a network of Marfoq et al. 2020 (arXiv 2010.12229), with 10 Gbit/s per host."""
    links = designed_graphs.links(name)
    return designed_graphs.NETWORKS[name]().n, gossip.Cost(gossip.work.Constant(STEP), links)


def networks() -> dict[str, Callable[[], tuple[int, gossip.Cost]]]:
    """Return the study's networks by name, each as a function that gives its number of hosts and its cost model."""
    latencies = torch.full((4, 4), 0.05)
    bandwidths = torch.full((4, 4), 12.5e6)
    latencies[:2, :2] = latencies[2:, 2:] = 1e-4
    bandwidths[0, 2] = bandwidths[2, 0] = 2e5
    return {
        "LAN": lambda: four(latency=1e-4, nic=125e6),
        "slow links": lambda: four(latency=2e-2, nic=1.25e6),
        "asymmetric": lambda: four(nic=1.25e6, nic_in=12.5e6),
        "slow host": lambda: four(slow=5.0),
        "slow link": lambda: four(bandwidth=bandwidths.tolist()),
        "two clusters": lambda: four(latency=latencies.tolist()),
    } | {name: partial(known, name) for name in ("Gaia", "AWS", "Géant", "Ebone")}


class Memory:
    """A file cache of the planner's trial runs.

    Networks can share it, because the number of synchronous rounds to the target does not depend on the cost model.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.known = dict[str, tuple[float, Reached]]()
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
        for line in path.read_text().splitlines():
            key, max_rounds, reached = json.loads(line)
            self.known[key] = max_rounds, Reached(*reached)

    def __call__(self, config: RunConfig, target: Target, cost: gossip.Cost | None = None) -> Reached:
        """Return when a trial run of `config` reaches the target. It is run only if the cache does not have the answer."""
        max_rounds = config["rounds"]
        description = json.dumps([compute_identity({**config, "rounds": 0}), target, repr(cost)])
        key = hashlib.blake2b(description.encode(), digest_size=12).hexdigest()
        cached_rounds, reached = self.known.get(key, (0, Reached()))
        if reached.rounds == math.inf and cached_rounds < max_rounds:
            reached = pilot(config, target, cost)
            self.known[key] = max_rounds, reached
            with self.path.open("a") as file:
                file.write(json.dumps([key, max_rounds, reached]) + "\n")
        return reached if (1 + AROUND) * reached.rounds <= max_rounds else Reached()


def studied(name: str, memory: Memory) -> str:
    """Compare the planner's choice with the best candidate and with D-PSGD on a ring, and return the network's table row."""
    n, cost = networks()[name]()
    options = (*OPTIONS, f"n={n}")
    search = Search(cost, Target(0.9), pilot=memory)
    search.exact(options)
    candidates = entries(search, options, n)
    choices = [concluded(search, candidates, SEEDS, shown=1).best]
    search.seed = SWEPT
    choices.append(concluded(search, candidates, SEEDS, shown=1).best)
    search.seed = FRESH
    ring = next(entry for entry in candidates if entry.candidate.name == "D-PSGD, ring")
    ours, best, naive = (search.again(replace(entry, reached=()), SEEDS).seconds for entry in (*choices, ring))
    planned, swept = (entry.candidate.name for entry in choices)
    return (
        f"| {name} | {n} | {planned} | {choices[0].seconds:.3g} | {ours:.3g} | {max(1.0, ours / best):.2f} | {naive / ours:.2f} "
        f"| {swept if swept != planned else 'the same'} |"
    )


def main(names: Sequence[str]) -> None:
    """Print a table row for each named network, or for all networks."""
    torch.set_num_threads(1)
    known = networks()
    if unknown := [name for name in names if name not in known]:
        raise SystemExit(f"error: unknown network {unknown[0]!r}. Choose from {', '.join(known)}.")
    print("| network | hosts | choice | s, predicted | s, on other seeds | ÷ best | ring ÷ choice | best |")
    print("|---|---:|---|---:|---:|---:|---:|---|")
    memory = Memory(KEPT)
    for name in names or known:
        print(studied(name, memory), flush=True)


if __name__ == "__main__":
    command(main)
