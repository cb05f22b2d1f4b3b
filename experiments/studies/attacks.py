"""Shows which robust aggregation rule withstands which Byzantine attack, on a sparse and on a denser graph.

The workers train a small neural network on an IID split of digits for 100 rounds. On a ring of 12 with two attackers, half of
a worker's neighbours may be attackers, so only clipping at a fixed radius applies. On a random regular graph of 20 with four
attackers, every rule of `gossip.robust` is tested against every attack of `gossip.attacks`. The rules are told the largest number
of attackers among a worker's neighbours. Accuracies are those of the average of the honest workers' models.

python -m experiments.studies.attacks
"""

import math
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import torch

import gossip
import graphs
from experiments.data import models
from experiments.data.partition import iid
from experiments.data.tasks.digits import digits
from experiments.runners.pool import parallel_map
from experiments.studies import command, remembered
from gossip import attacks
from gossip.robust import RULES

MEMORY, SEEDS, ROUNDS = Path("runs/attacks/ends.jsonl"), (0,), 100
TOLERANCE = 3.0  # points below gossip without attackers, beyond which a rule has failed
SGD = partial(torch.optim.SGD, lr=0.4)
ATTACKS = {  # of these workers
    "nobody": None,
    "sign flip": attacks.SignFlip,
    "label flip": attacks.LabelFlip,
    "noise": attacks.Noise,
    "inner product": attacks.InnerProduct,
    "a little is enough": partial(
        attacks.ALittleIsEnough, z=10.0
    ),  # as in the papers' runs; the formula's z does no harm here
    "dissensus": attacks.Dissensus,
    "mimic": attacks.Mimic,
}
RING, FEW = graphs.ring(12), (0, 6)
REGULAR, MANY = graphs.random_regular(20, 8), (0, 5, 10, 15)


def most(topology: graphs.Topology, attackers: Sequence[int]) -> int:
    """The largest number of attackers among an honest worker's neighbours."""
    honest = set(range(topology.n)) - set(attackers)
    return max(len(set(topology.neighbours(i)) & set(attackers)) for i in honest)


def methods(byzantine: int) -> dict[str, gossip.Algorithm]:
    """Every rule, two of them after nearest-neighbour mixing too, and clipping at a fixed radius."""
    robust = partial(gossip.RobustGossip, SGD, byzantine=byzantine)
    found: dict[str, gossip.Algorithm] = {name.replace("_", " "): robust(rule=name) for name in RULES}
    found |= {
        f"{name.replace('_', ' ')}, premixed": robust(rule=name, premix=True) for name in ("mean", "trimmed_mean")
    }
    return found | {"ClippedGossip": gossip.ClippedGossip(SGD, tau=0.2)}


def accuracy(
    point: str, algorithm: gossip.Algorithm, topology: graphs.Topology, attack: attacks.Attack | None
) -> float:
    """Of the average of the honest workers' models in percent; the mean over seeds, NaN if one diverged."""

    def compute() -> float:
        torch.set_num_threads(1)
        bad, ends = () if attack is None else attack.workers, []
        for seed in SEEDS:
            task = digits(topology.n, iid, partial(models.mlp, hidden=[32]), seed=seed)
            run = gossip.simulate(task, algorithm, topology, ROUNDS, every=ROUNDS, seed=seed, attack=attack)
            try:
                last = next(run)
            except ValueError:  # models that are not finite
                return math.nan
            honest = last.x[[i for i in range(topology.n) if i not in bad]]
            ends.append(100 * float(task.evaluate(honest.mean(0, keepdim=True))["accuracy"]))
        return sum(ends) / len(ends)

    return remembered(MEMORY, point, compute)


def table(topology: graphs.Topology, rows: Mapping[str, gossip.Algorithm], attackers: tuple[int, ...]) -> str:
    """A row for each rule, a column for each attack; bold where the rule fails."""
    cells: list[tuple[Any, ...]] = [
        (f"{topology.n}, {rule}, {name}", algorithm, topology, attack and attack(attackers))
        for rule, algorithm in rows.items()
        for name, attack in ATTACKS.items()
    ]
    found = list(parallel_map(accuracy, *zip(*cells), unit="cell"))
    words = [f"{a:.1f}" if a >= found[0] - TOLERANCE else f"**{a:.1f}**".replace("nan", "diverged") for a in found]
    lines = [f"| rule | {' | '.join(ATTACKS)} |", "|---" + "|---:" * len(ATTACKS) + "|"]
    lines += [
        f"| {rule} | {' | '.join(words[k * len(ATTACKS) : (k + 1) * len(ATTACKS)])} |" for k, rule in enumerate(rows)
    ]
    return "\n".join(lines)


def main() -> None:
    """Print both tables."""
    ring: dict[str, gossip.Algorithm] = {"mean": gossip.DPSGD(SGD), "ClippedGossip": gossip.ClippedGossip(SGD, tau=0.2)}
    print(f"ring of 12, workers 0 and 6 attack\n\n{table(RING, ring, FEW)}\n", flush=True)
    f = most(REGULAR, MANY)
    print(f"20 workers with 8 neighbours each, of whom up to {f} attack\n\n{table(REGULAR, methods(f), MANY)}\n")
    print(f"bold: more than {TOLERANCE:g} points below the mean without attackers")


if __name__ == "__main__":
    command(main)
