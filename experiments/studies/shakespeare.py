"""A character transformer on Shakespeare: bits per character against the bytes that a worker sends.

Each of 8 workers has an eighth of the roles. D-PSGD and CHOCO-SGD with signs on a ring, DiLoCo with 10 local steps and an
all-reduce, all with Adam, take equally many gradient steps. The learning rate of each is searched by halving and doubling, in a
third of the steps and on a seed that no reported run uses. DiLoCo's outer learning rate and momentum are first chosen from a
grid in the same way. Finished runs are kept in `runs/shakespeare`, so an interrupted study continues where it stopped.

python -m experiments.studies.shakespeare
"""

import math
from collections.abc import Mapping
from functools import cache, partial
from pathlib import Path
from typing import Any

import torch

import experiments
from experiments.compare import Comparison
from experiments.data import feature_skew
from experiments.data.supervised.task import Supervised
from experiments.data.tasks import shakespeare
from experiments.data.transformer import GPT
from experiments.result import Result
from experiments.studies import TUNING, command, compared, remembered, titled, tuned

N, BATCH, STEPS, EVERY = 8, 8, 300, 50  # the last two in gradient steps
METHODS: Mapping[str, Mapping[str, Any]] = {
    "dpsgd": {},
    "choco": {"compressor": "sign"},
    "diloco": {"local_steps": 10},
    "allreduce": {},
}
OUTER = [
    {"algorithm.outer.lr": lr, "algorithm.outer.momentum": beta}
    for lr in (0.35, 0.5, 0.7, 1.0, 1.4)
    for beta in (0.01, 0.3, 0.6, 0.9)  # Nesterov's method needs a momentum above 0
]
LR = 0.032  # where the search starts
METRIC, FOLDER = "eval/average/bits_per_character", Path("runs/shakespeare")


@cache
def task(seed: int) -> Supervised:
    """One layer of width 32 that sees 32 characters."""
    roles = partial(feature_skew.by_column, column="role")
    model = partial(GPT, layers=1, width=32)
    return shakespeare.shakespeare(n=N, partition=roles, model=model, context=32, batch=BATCH, seed=seed)


def trained(algorithm: str, lr: float, seed: int, folder: Path | None, **overrides: float) -> Result:
    """A method with a learning rate; a trial has a third of the steps, and is evaluated at its end only."""
    chosen: dict[str, Any] = {**METHODS[algorithm], **overrides}
    local = chosen.get("local_steps", 1)
    steps, every = (STEPS, EVERY) if folder else (STEPS // 3, STEPS // 3)
    options: dict[str, Any] = {
        "rounds": steps // local,
        "evaluate_every": every // local,
        "seed": seed,
        "progress": False,
        **chosen,
    }
    return experiments.run(task(seed), algorithm=algorithm, optimizer="adam", lr=lr, folder=folder, **options)


def outer_trial(outer: Mapping[str, float]) -> float:
    """Bits per character of DiLoCo with these options of the outer optimizer, on the tuning seed."""

    def compute() -> float:
        result = trained("diloco", LR, TUNING, None, **outer)
        return result[METRIC] if result.status == "done" else math.inf

    return remembered(FOLDER / "outer.jsonl", str(outer), compute)


def table(comparison: Comparison) -> str:
    """With what the last third of the steps has still gained: none of these runs has converged."""
    for row in comparison.rows:
        bits = comparison.curves[row["label"]]["megabytes", METRIC].y
        row["gained"] = f"{bits[-1 - STEPS // EVERY // 3] - bits[-1]:.2f}"
    columns = {
        "bits per character": METRIC,
        "of the workers' own models": "eval/mean/bits_per_character",
        "MB sent per worker": "megabytes",
        f"gained in the last {STEPS // 3} steps": "gained",
    }
    return titled(comparison, columns)


def main() -> None:
    """Tune, run and compare."""
    torch.set_num_threads(1)
    outer = min(OUTER, key=outer_trial)
    print("diloco:", *(f"{key}={value:g}" for key, value in outer.items()))
    for algorithm in METHODS:
        overrides = outer if algorithm == "diloco" else {}
        tuned(FOLDER / algorithm, partial(trained, algorithm, **overrides), METRIC, LR)
    metrics = [METRIC, "eval/mean/bits_per_character"]
    compared("shakespeare", FOLDER, table, x=["megabytes"], y=metrics, by=["algorithm"], plot=[METRIC], xscale="log")


if __name__ == "__main__":
    command(main)
