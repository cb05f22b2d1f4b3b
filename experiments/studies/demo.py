"""`make demo`: the README's comparison of four methods, AD-PSGD with a straggler, and the same run in one and in four processes.

python -m experiments.studies.demo [overrides of the sweep, for example seed=0 rounds=100 or topology=ring,torus]
"""

import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

import torch

from experiments import train
from experiments.config import options
from experiments.studies import command, compared, sweep

TARGET = 0.9
SEEDS = "seed=0,1,2,3,4"
METHODS = "recipe=allreduce,powersgd,dpsgd,choco_block_sign"
SWEEP = (METHODS, "topology=ring", SEEDS, "evaluate_every=4", "evaluate_workers=false")


def override(defaults: Sequence[str], overrides: Sequence[str]) -> list[str]:
    """The overrides, after the defaults whose keys they do not set.

    >>> override(["topology=ring", "seed=0,1"], ["seed=7"])
    ['topology=ring', 'seed=7']
    """
    keys = {word.partition("=")[0] for word in overrides}
    return [*(word for word in defaults if word.partition("=")[0] not in keys), *overrides]


def table(folder: Path) -> None:
    """The comparison table and the figure."""
    compared(
        "demo",
        folder,
        x=["megabytes", "round"],
        y=["eval/average/accuracy", "eval/worst/accuracy"],
        by=["recipe", "topology"],
        target=TARGET,
        plot="eval/average/accuracy",
    )
    print("allreduce and powersgd average over all workers. dpsgd and choco_block_sign reach only their neighbours.\n")


def straggler(overrides: list[str]) -> None:
    """All-reduce, D-PSGD and AD-PSGD in simulated time, with one worker that is ten times slower than the others."""
    compared(
        "demo_straggler",
        sweep("demo_straggler", override([SEEDS], overrides)),
        x="simulated",
        y=["eval/average/accuracy", "idle/mean"],
        by="recipe",
        target=TARGET,
        plot="eval/average/accuracy",
        xscale="log",
    )
    print("One worker of 16 is ten times slower. Synchronous methods wait for it, and AD-PSGD does not.\n")


def placements(overrides: list[str]) -> float:
    """D-PSGD in float64, all rows here and spread over four processes: the largest difference of any parameter."""
    trajectories = []
    with tempfile.TemporaryDirectory() as temporary:
        for launch in ("here", "blocks"):
            chosen = [
                "study=demo",
                "recipe=dpsgd",
                "dtype=float64",
                f"launch={launch}",
                *(["launch.processes=4"] if launch == "blocks" else []),
                "progress=false",
                *overrides,
            ]
            config = options.make_config(chosen)
            start = time.perf_counter()
            trajectories.append(train.run(config, Path(temporary, launch), keep=True))
            where = "one process" if launch == "here" else "four processes over torch.distributed"
            print(f"float64, {where}: {config['rounds']} rounds in {time.perf_counter() - start:.1f} s", flush=True)
    here, blocks = trajectories
    assert here is not None
    assert blocks is not None
    assert here.shape == blocks.shape
    assert bool(here.isfinite().all())
    return float((here - blocks).abs().max())


def main(overrides: list[str]) -> None:
    """Sweep, compare, and check the placements."""
    torch.set_num_threads(1)
    folder = sweep("demo", override(SWEEP, overrides))
    table(folder)
    straggler([o for o in overrides if o.startswith(("rounds=", "seed="))])
    gap = placements([o for o in overrides if o.startswith("rounds=")])
    print(f"largest difference between the two trajectories: {gap:.1e}")
    if not gap < 1e-10:
        sys.exit("error: the placements drifted apart by more than 1e-10, which they must not")


if __name__ == "__main__":
    command(main)
