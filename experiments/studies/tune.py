"""Tune recipes' learning rates, and γ where they have one, on seeds that no reported run uses.

    python -m experiments.studies.tune recipe=choco_topk,choco_sign [other overrides]

Each value starts at that of the config, and is halved or doubled until neither helps. The score is the workers' mean accuracy
after 300 local steps, with two seeds, on both of the demo's graphs unless the recipe or an override names one. The study does not
edit `conf/recipe/`, so copy the best values there. Finished runs are kept in `runs/tune`.
"""

import math
from collections.abc import Sequence
from pathlib import Path

import torch

from experiments.config import optional_compressor, options
from experiments.record.provenance.effective import IDENTITY
from experiments.run_config import RunConfig
from experiments.studies import climbed, command, remembered
from experiments.tune import methods
from experiments.tuning.halving import measured

DEMO = "study=demo"
STEPS = 300
GRAPHS = ("ring", "torus")
SEEDS = (100, 101)
MEMORY = Path("runs/tune/scores.jsonl")


def config(overrides: Sequence[str]) -> RunConfig:
    """Compose the demo's config with `overrides`. It trains on digits, split by Dirichlet(0.1) over 16 workers."""
    return options.make_config([DEMO, *overrides])


def _list_cases(overrides: Sequence[str]) -> list[list[str]]:
    """Return the extra overrides of each run: one run per graph of the demo, unless `overrides` already choose a graph."""
    names_graph = any(override.startswith("topology=") for override in overrides)
    if names_graph or config(overrides)["topology"] != config([])["topology"]:
        return [[]]
    return [[f"topology={graph}"] for graph in GRAPHS]


def score(overrides: Sequence[str]) -> float:
    """Return the workers' mean accuracy, averaged over the graphs and the seeds, or 0 if a run diverges."""
    total = 0.0
    rounds = max(1, STEPS // config(overrides)["local_steps"])
    cases = _list_cases(overrides)
    for case in cases:
        accuracy = measured([DEMO, *overrides, *case], rounds, SEEDS, "eval/mean/accuracy")
        if math.isnan(accuracy):
            return 0.0
        total += accuracy
    return total / len(cases)


def tuned(overrides: Sequence[str]) -> dict[str, float]:
    """Tune the learning rate and then γ, if the algorithm uses it, and return the best values. Prints each trial."""
    start = config(overrides)
    best = {"optimizer.lr": float(start["optimizer"]["lr"])}
    # without its optional compressor, an algorithm has no use for γ
    is_uncompressed = optional_compressor.applies_to(start) and start["compressor"] == IDENTITY
    if "gamma" in start["algorithm"] and not is_uncompressed:
        best["algorithm.gamma"] = start["algorithm"]["gamma"] or 0.5
    for key, initial in list(best.items()):

        def value(option: float, key: str = key) -> float:
            point = [*overrides, *(f"{k}={v:g}" for k, v in (best | {key: option}).items())]
            configs = [config([*point, *case]) for case in _list_cases(point)]
            accuracy = remembered(MEMORY, " ".join(point), lambda: score(point), configs)
            print(f"{key}={option:g}: {accuracy:.4f}", flush=True)
            return accuracy

        best[key] = climbed(value, initial)
    return best


def main(overrides: list[str]) -> None:
    """Tune each recipe, and print every trial and the best values."""
    torch.set_num_threads(1)
    for recipe in methods(overrides).values():
        print(*recipe, flush=True)
        print("best:", *(f"{key}={value:g}" for key, value in tuned(recipe).items()), flush=True)


if __name__ == "__main__":
    command(main)
