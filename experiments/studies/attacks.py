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
from experiments.runners.processes.pool import parallel_map
from experiments.studies import command, remembered
from gossip import attacks
from gossip.robust import RULES

MEMORY = Path("runs/attacks/ends.jsonl")
SEEDS = (0,)
ROUNDS = 100
TOLERANCE = (
    3.0  # a rule has failed if its accuracy is more than this many points below that of gossip without attackers
)
COLLAPSED = 50.0  # below this accuracy, rounding errors can move the result by 15 points
SGD = partial(torch.optim.SGD, lr=0.4)
ATTACKS = {  # each is called with the ids of the attackers
    "nobody": None,
    "sign flip": attacks.SignFlip,
    "label flip": attacks.LabelFlip,
    "noise": attacks.Noise,
    "inner product": attacks.InnerProduct,
    # z is as in the papers' experiments, because the z of the formula does no harm here.
    "a little is enough": partial(attacks.ALittleIsEnough, z=10.0),
    "dissensus": attacks.Dissensus,
    "mimic": attacks.Mimic,
}
RING = graphs.ring(12)
FEW = (0, 6)  # the attackers on the ring
REGULAR = graphs.random_regular(20, 8)
MANY = (0, 5, 10, 15)  # the attackers on the regular graph


def most(topology: graphs.Topology, attackers: Sequence[int]) -> int:
    """Return the largest number of attackers among an honest worker's neighbours."""
    honest = set(range(topology.n)) - set(attackers)
    return max(len(set(topology.neighbours(i)) & set(attackers)) for i in honest)


def methods(byzantine: int) -> dict[str, gossip.Algorithm]:
    """Return the defences by name: every robust rule, two of them also after nearest-neighbour mixing, and ClippedGossip."""
    robust = partial(gossip.RobustGossip, SGD, byzantine=byzantine)
    defences: dict[str, gossip.Algorithm] = {name.replace("_", " "): robust(rule=name) for name in RULES}
    defences |= {
        f"{name.replace('_', ' ')}, premixed": robust(rule=name, premix=True) for name in ("mean", "trimmed_mean")
    }
    return defences | {"ClippedGossip": gossip.ClippedGossip(SGD, tau=0.2)}


def accuracy(
    point: str, algorithm: gossip.Algorithm, topology: graphs.Topology, attack: attacks.Attack | None
) -> float:
    """Train under an attack, and return the accuracy in percent of the average of the honest workers' models.

    The result is the mean over seeds, or NaN if a run diverged. It is cached under the key `point`.
    """

    def compute() -> float:
        torch.set_num_threads(1)
        attackers = () if attack is None else attack.workers
        accuracies = []
        for seed in SEEDS:
            task = digits(topology.n, iid, partial(models.mlp, hidden=[32]), seed=seed)
            run = gossip.simulate(task, algorithm, topology, ROUNDS, every=ROUNDS, seed=seed, attack=attack)
            try:
                last = next(run)
            except ValueError:  # models that are not finite
                return math.nan
            honest = last.x[[i for i in range(topology.n) if i not in attackers]]
            accuracies.append(100 * float(task.evaluate(honest.mean(0, keepdim=True))["accuracy"]))
        return sum(accuracies) / len(accuracies)

    return remembered(MEMORY, point, compute)


def table(topology: graphs.Topology, rows: Mapping[str, gossip.Algorithm], attackers: tuple[int, ...]) -> str:
    """Run every rule against every attack, and return a Markdown table of accuracies in which failures are bold."""
    cells: list[tuple[Any, ...]] = [
        (f"{topology.n}, {rule}, {name}", algorithm, topology, attack and attack(attackers))
        for rule, algorithm in rows.items()
        for name, attack in ATTACKS.items()
    ]
    accuracies = list(parallel_map(accuracy, *zip(*cells), unit="cell"))
    texts = []
    for value in accuracies:
        if value >= accuracies[0] - TOLERANCE:
            texts.append(f"{value:.1f}")
        elif math.isnan(value):
            texts.append("**diverged**")
        elif value < COLLAPSED:
            texts.append(f"**below {COLLAPSED:g}**")
        else:
            texts.append(f"**{value:.1f}**")
    lines = [f"| rule | {' | '.join(ATTACKS)} |", "|---" + "|---:" * len(ATTACKS) + "|"]
    lines += [
        f"| {rule} | {' | '.join(texts[k * len(ATTACKS) : (k + 1) * len(ATTACKS)])} |" for k, rule in enumerate(rows)
    ]
    return "\n".join(lines)


def main() -> None:
    """Print the tables for the ring and for the random regular graph."""
    ring: dict[str, gossip.Algorithm] = {"mean": gossip.DPSGD(SGD), "ClippedGossip": gossip.ClippedGossip(SGD, tau=0.2)}
    print(f"ring of 12, workers 0 and 6 attack\n\n{table(RING, ring, FEW)}\n", flush=True)
    f = most(REGULAR, MANY)
    print(f"20 workers with 8 neighbours each, of whom up to {f} attack\n\n{table(REGULAR, methods(f), MANY)}\n")
    print(f"bold: more than {TOLERANCE:g} points below the mean without attackers")


if __name__ == "__main__":
    command(main)
