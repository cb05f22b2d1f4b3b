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
from experiments.record.effective import IDENTITY
from experiments.run_config import RunConfig
from experiments.studies import climbed, command, remembered
from experiments.tune import methods
from experiments.tuning.halving import measured

DEMO = "study=demo"
STEPS, GRAPHS, SEEDS = 300, ("ring", "torus"), (100, 101)
MEMORY = Path("runs/tune/scores.jsonl")


def config(overrides: Sequence[str]) -> RunConfig:
    """Of a run on digits split by Dirichlet(0.1) over 16 workers."""
    return options.make_config([DEMO, *overrides])


def _list_cases(overrides: Sequence[str]) -> list[list[str]]:
    """The further options of each run: one of the demo's graphs, unless the overrides choose a graph."""
    own = any(o.startswith("topology=") for o in overrides) or config(overrides)["topology"] != config([])["topology"]
    return [[]] if own else [[f"topology={graph}"] for graph in GRAPHS]


def score(overrides: Sequence[str]) -> float:
    """Mean over workers' accuracy, over the graphs and the seeds; 0 if a run diverges."""
    total, rounds = 0.0, max(1, STEPS // config(overrides)["local_steps"])
    cases = _list_cases(overrides)
    for case in cases:
        reached = measured([DEMO, *overrides, *case], rounds, SEEDS, "eval/mean/accuracy")
        if math.isnan(reached):
            return 0.0
        total += reached
    return total / len(cases)


def tuned(overrides: Sequence[str]) -> dict[str, float]:
    """The best value of each option, printed as they are tried."""
    start = config(overrides)
    found = {"optimizer.lr": float(start["optimizer"]["lr"])}
    # without its optional compressor, an algorithm has no use for γ
    is_plain = optional_compressor.applies_to(start) and start["compressor"] == IDENTITY
    if "gamma" in start["algorithm"] and not is_plain:
        found["algorithm.gamma"] = start["algorithm"]["gamma"] or 0.5
    for key, begin in list(found.items()):

        def value(option: float, key: str = key) -> float:
            point = [*overrides, *(f"{k}={v:g}" for k, v in (found | {key: option}).items())]
            configs = [config([*point, *case]) for case in _list_cases(point)]
            reached = remembered(MEMORY, " ".join(point), lambda: score(point), configs)
            print(f"{key}={option:g}: {reached:.4f}", flush=True)
            return reached

        found[key] = climbed(value, begin)
    return found


def main(overrides: list[str]) -> None:
    """Print every point, and the best of each recipe."""
    torch.set_num_threads(1)
    for recipe in methods(overrides).values():
        print(*recipe, flush=True)
        print("best:", *(f"{key}={value:g}" for key, value in tuned(recipe).items()), flush=True)


if __name__ == "__main__":
    command(main)
