"""Simulates how many more steps than an all-reduce the choices of `gossip.plan` need, and compares that with its prediction.

python -m experiments.studies.planning_slowdown

Every run trains an MLP on Fashion-MNIST of 14 × 14 pixels for 640 steps, with a cosine decay. Its slowdown is 640 divided by the
number of steps that an all-reduce needs for the same final accuracy. Runs are kept in runs/planning_slowdown.jsonl, so the study
can be resumed.
"""

import json
import math
from collections.abc import Sequence
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import numpy as np
import torch
from scipy.interpolate import make_interp_spline
from scipy.optimize import least_squares
from torch.nn import functional

import gossip
import graphs
from experiments.data import models, partition
from experiments.data.supervised.task import Supervised
from experiments.data.tasks import fashion
from experiments.studies import command, remembered
from gossip.planning.candidates import METHODS
from gossip.planning.profile import heterogeneity, sketch_halves
from gossip.planning.slowdown import LAW, Lags, Law

KEPT = Path("runs/planning_slowdown.jsonl")
STEPS = (80, 160, 320, 640)  # the lengths of the all-reduce runs; all other methods use the last
MODEL = partial(models.mlp, 196, 10, (64,))
OPTIMIZERS = {"momentum": partial(torch.optim.SGD, lr=0.05, momentum=0.9), "Adam": partial(torch.optim.Adam, lr=3e-3)}
GRAPHS = {
    "": graphs.complete,
    "complete": graphs.complete,
    "ring": graphs.ring,
    "one-peer exponential": graphs.one_peer_exponential,
    "exponential": partial(graphs.exponential, directed=False),
}


class Setting(NamedTuple):
    """A training problem: the number of workers, the Dirichlet α of their data (None for IID), the optimizer and the seed."""

    n: int
    alpha: float | None
    optimizer: str
    seed: int


class Configuration(NamedTuple):
    """A method with its graph and options, as the planner may choose it."""

    method: str
    graph: str = ""
    local_steps: int = 1
    overlap: bool = False


FITTED = [
    Setting(8, 0.1, "momentum", 0),
    Setting(8, None, "momentum", 1),
    Setting(8, 1.0, "momentum", 2),
    Setting(8, 0.1, "Adam", 3),
    Setting(8, None, "Adam", 5),
]
OTHER_SIZES = [Setting(16, 0.1, "momentum", 4), Setting(4, 0.1, "momentum", 6)]
RUNS = [
    *(Configuration("D-PSGD", "ring", *options) for options in ((1, False), (1, True), (4, False), (8, True))),
    *(Configuration("D-PSGD", "one-peer exponential", *options) for options in ((1, False), (2, True), (8, False))),
    Configuration("D-PSGD", "complete", 4, True),
    *(Configuration("local SGD", "", steps) for steps in (2, 8, 32)),
    *(
        Configuration("DiLoCo, 8 bits", "", *options)
        for options in ((2, False), (8, False), (32, False), (4, True), (16, True))
    ),
]
COMPRESSED = [  # in the fitted settings only
    Configuration("D-PSGD, 16 bits", "one-peer exponential", 1, True),
    Configuration("CHOCO, block signs", "exponential", 1, True),
    Configuration("CHOCO, block signs", "complete", 4),
    Configuration("CHOCO, 3 bits", "ring", 1, True),
    Configuration("PowerSGD, rank 4"),
    Configuration("DiLoCo, 4 bits", "", 8),
    *(Configuration("corrected CHOCO, 3 bits", graph) for graph in ("ring", "exponential")),
]
REPEATED = {  # with each of `SEEDS`
    "D-PSGD, ring of 8": (FITTED[0], Configuration("D-PSGD", "ring")),
    "DiLoCo, 4 workers, 16 local steps, overlap": (OTHER_SIZES[1], Configuration("DiLoCo, 8 bits", "", 16, True)),
}
SEEDS = range(7)


def runs(setting: Setting) -> list[Configuration]:
    """Return the configurations that the study runs in a setting."""
    if setting in FITTED:
        return RUNS + COMPRESSED
    return list(RUNS)


@cache
def task(setting: Setting) -> Supervised:
    """Build the Fashion-MNIST task of a setting, with images of 14 × 14 pixels.

    Inputs are scaled so that a sample has the norm of a standardised image of 28 × 28 pixels.
    """
    data = [
        ((functional.avg_pool2d(x.view(-1, 1, 28, 28) / 255, 2).flatten(1) - 0.29) / 0.35 * 2, y)
        for x, y in fashion.load()
    ]
    split = partition.iid if setting.alpha is None else partial(partition.dirichlet, alpha=setting.alpha, min_size=32)
    return Supervised(MODEL, data[0], data[1], split, setting.n, 32, setting.seed)


def accuracy(setting: Setting, run: Configuration, steps: int = STEPS[-1]) -> float:
    """Return the averaged model's accuracy after training for `steps` steps. The result is cached on disk."""

    def simulated() -> float:
        decay = partial(torch.optim.lr_scheduler.CosineAnnealingLR, T_max=steps)
        algorithm: Any = METHODS[run.method].algorithm
        algorithm = replace(algorithm, optimizer=gossip.scheduled(OPTIMIZERS[setting.optimizer], decay))
        mixing = GRAPHS[run.graph](setting.n)
        rounds = steps // run.local_steps
        options: dict[str, Any] = {"local_steps": run.local_steps, "overlap": run.overlap, "seed": setting.seed}
        *_, last = gossip.simulate(task(setting), algorithm, mixing, rounds, every=rounds, **options)
        return float(task(setting).evaluate(last.x.mean(0, keepdim=True))["accuracy"])

    return remembered(KEPT, json.dumps([*setting, *run, steps]), simulated)


@cache
def measured(setting: Setting, run: Configuration) -> float:
    """Return the measured slowdown: the run's steps divided by those that all-reduce needs for the same accuracy.

    The accuracy of all-reduce is interpolated, and extrapolated, linearly in the logarithm of its steps.
    """
    curve = [accuracy(setting, Configuration("all-reduce"), steps) for steps in STEPS]
    log_steps_at = make_interp_spline(curve, np.log(STEPS), k=1)
    return STEPS[-1] / math.exp(float(log_steps_at(accuracy(setting, run))))


@cache
def difference(setting: Setting) -> float:
    """Return the data heterogeneity that `gossip.plan` measures on the workers' first batches."""
    model = models.seeded(setting.seed, MODEL)
    batches = zip(*task(setting).batch(torch.arange(setting.n), 0))
    halves: list[Any] = [sketch_halves(model, batch, None) for batch in batches]
    return heterogeneity(torch.stack([sketches for sketches, _ in halves]), [size for _, size in halves])


@cache
def lags(n: int, run: Configuration) -> Lags:
    """Return the `Lags` from which the planner predicts the slowdown of a method on its graph of n workers."""
    return METHODS[run.method].lags(GRAPHS[run.graph](n))


def predicted(setting: Setting, run: Configuration, law: Law = LAW) -> float:
    """Return the slowdown that the planner predicts with the constants in `law`."""
    inputs = lags(setting.n, run), run.local_steps, run.overlap, difference(setting)
    return METHODS[run.method].slowdown(*inputs, adaptive=setting.optimizer == "Adam", law=law)


def errors(settings: Sequence[Setting], law: Law = LAW) -> list[float]:
    """Return log(predicted slowdown / measured slowdown) for every run in `settings`."""
    return [
        math.log(predicted(setting, run, law) / measured(setting, run)) for setting in settings for run in runs(setting)
    ]


def main() -> None:
    """Print every measured and predicted slowdown, the prediction errors, and the constants that fit best."""
    torch.set_num_threads(1)
    settings = [*FITTED, *OTHER_SIZES]
    print("Slowdowns, measured / predicted\n")
    print("| |", " | ".join(f"n={s.n}, α={s.alpha or '∞'}, {s.optimizer}" for s in settings), "|")
    print("|---" * (1 + len(settings)) + "|")
    print("| heterogeneity |", " | ".join(f"{difference(s):.2f}" for s in settings), "|")
    for run in RUNS + COMPRESSED:
        name = ", ".join(part for part in (*run[:2], f"H={run.local_steps}", "overlap" * run.overlap) if part)
        cells = [f"{measured(s, run):.1f} / {predicted(s, run):.1f}" if run in runs(s) else "" for s in settings]
        print(f"| {name} |", " | ".join(cells), "|", flush=True)
    for title, summary in (("median error", median), ("largest error", max)):
        print(f"| {title} |", " | ".join(f"× {math.exp(summary(map(abs, errors([s])))):.2f}" for s in settings), "|")
    print("\nThe same for the seeds", *SEEDS)
    for name, (setting, run) in REPEATED.items():
        seeded = [setting._replace(seed=seed) for seed in SEEDS]
        print(f"{name}:", ", ".join(f"{measured(s, run):.2f} / {predicted(s, run):.1f}" for s in seeded), flush=True)
    fit = least_squares(lambda x: errors(FITTED, Law(*x)), LAW, bounds=(0, np.inf), loss="soft_l1", f_scale=0.2)
    print(f"\nThe first {len(FITTED)} columns are fitted best by {Law(*(float(f'{x:.2g}') for x in fit.x))}.")


if __name__ == "__main__":
    command(main)
