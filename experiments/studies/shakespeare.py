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
from experiments.api.result import Result
from experiments.compare import Comparison
from experiments.data.models.transformer import GPT
from experiments.data.partition import feature_skew
from experiments.data.supervised.task import Supervised
from experiments.data.tasks import shakespeare
from experiments.studies import TUNING, command, compared, remembered, titled, tuned

N = 8
BATCH = 8
STEPS = 300  # gradient steps per run
EVERY = 50  # gradient steps between evaluations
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
METRIC = "eval/average/bits_per_character"
FOLDER = Path("runs/shakespeare")


@cache
def task(seed: int) -> Supervised:
    """Build the Shakespeare task, with a transformer of one layer, width 32 and a context of 32 characters."""
    roles = partial(feature_skew.by_column, column="role")
    model = partial(GPT, layers=1, width=32)
    return shakespeare.shakespeare(n=N, partition=roles, model=model, context=32, batch=BATCH, seed=seed)


def trained(algorithm: str, lr: float, seed: int, folder: Path | None, **overrides: float) -> Result:
    """Train with an algorithm and a learning rate, and return the result.

    Without a `folder` it is a tuning trial, which has a third of the steps and is evaluated only at its end.
    """
    method_options: dict[str, Any] = {**METHODS[algorithm], **overrides}
    local_steps = method_options.get("local_steps", 1)
    steps = STEPS if folder else STEPS // 3
    every = EVERY if folder else steps
    options: dict[str, Any] = {
        "rounds": steps // local_steps,
        "evaluate_every": every // local_steps,
        "seed": seed,
        "progress": False,
        **method_options,
    }
    return experiments.run(task(seed), algorithm=algorithm, optimizer="adam", lr=lr, folder=folder, **options)


def outer_trial(outer: Mapping[str, float]) -> float:
    """Return the bits per character of a DiLoCo tuning trial with these options of the outer optimizer."""

    def compute() -> float:
        result = trained("diloco", LR, TUNING, None, **outer)
        return result[METRIC] if result.status == "done" else math.inf

    return remembered(FOLDER / "outer.jsonl", str(outer), compute)


def table(comparison: Comparison) -> str:
    """Format the results as a table. It includes the gain over the last third of the steps, as no run has converged."""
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
    """Tune and run each method, and compare them."""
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
