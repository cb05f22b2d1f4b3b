"""`make demo`: the README's comparison of four methods, and the same run in one and in four processes.

python -m experiments.studies.demo [overrides of the sweep, for example seed=0 rounds=100 or topology=ring,torus]
"""

import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

import torch

from experiments import train
from experiments._overrides import read_spelling
from experiments.config import options
from experiments.studies import command, compared, sweep

TARGET = 0.9
SEEDS = "seed=0,1,2,3,4"
METHODS = "recipe=allreduce,dpsgd,adpsgd,choco_block_sign"
SWEEP = (
    METHODS,
    "topology=ring",
    SEEDS,
    "cost=stragglers",
    "scheduler=cosine",
    "evaluate_every=4",
    "evaluate_workers=false",
)


def override(defaults: Sequence[str], overrides: Sequence[str]) -> list[str]:
    """Merge two lists of key=value arguments: the `defaults` whose keys are not overridden, followed by `overrides`.

    >>> override(["topology=ring", "seed=0,1"], ["seed=7"])
    ['topology=ring', 'seed=7']
    """
    overridden = {read_spelling(argument) for argument in overrides}
    kept = [argument for argument in defaults if read_spelling(argument) not in overridden]
    return [*kept, *overrides]


def table(folder: Path) -> None:
    """Print the table that compares the runs in `folder`, and save their figure."""
    compared(
        "demo",
        folder,
        x=["megabytes", "simulated"],
        y=["eval/average/accuracy", "eval/worst/accuracy"],
        by=["recipe", "topology"],
        target=TARGET,
        plot="eval/average/accuracy",
    )
    print("allreduce averages over all workers. The three gossip methods reach only their neighbours.")
    print("One worker of 16 is ten times slower. Synchronous methods wait for it, and AD-PSGD does not.\n")


def placements(overrides: list[str]) -> float:
    """Run D-PSGD in float64 in one process and in four, and return the largest difference of any parameter between the runs."""
    trajectories = []
    with tempfile.TemporaryDirectory() as temporary:
        for launch in ("here", "blocks"):
            arguments = [
                "study=demo",
                "recipe=dpsgd",
                "dtype=float64",
                f"launch={launch}",
                *(["launch.processes=4"] if launch == "blocks" else []),
                "progress=false",
                *overrides,
            ]
            config = options.make_config(arguments)
            start = time.perf_counter()
            trajectories.append(train.run(config, Path(temporary, launch), keep=True))
            where = "one process" if launch == "here" else "four processes over torch.distributed"
            print(f"float64, {where}: {config['rounds']} rounds in {time.perf_counter() - start:.1f} s", flush=True)
    one_process, four_processes = trajectories
    assert one_process is not None
    assert four_processes is not None
    assert one_process.shape == four_processes.shape
    assert bool(one_process.isfinite().all())
    return float((one_process - four_processes).abs().max())


def main(overrides: list[str]) -> None:
    """Compare the methods, and check that one and four processes give the same models."""
    torch.set_num_threads(1)
    folder = sweep("demo", override(SWEEP, overrides))
    table(folder)
    gap = placements([o for o in overrides if o.startswith("rounds=")])
    print(f"largest difference between the two trajectories: {gap:.1e}")
    if not gap < 1e-10:
        sys.exit(
            "error: the runs in one and in four processes must agree, but their parameters differ by more than 1e-10"
        )


if __name__ == "__main__":
    command(main)
