"""Searches that 0.8.0 and 0.9.0 have begun, see `test_searches.py`.

To store what they leave behind, run this in a checkout of each release:

    PYTHONPATH=. python PATH/TO/searches.py VERSION
"""

import contextlib
import sys
import tarfile
import tempfile
from pathlib import Path

from experiments import tune

FOLDER = Path(__file__).resolve().parent / "former_programs"
SMALL = ["task=quadratic", "task.d=4", "n=4", "rounds=4", "jobs=1"]
OBJECTIVE = [*SMALL, "over={optimizer.lr: [0.001,0.05]}", "stress=false", "out=objective"]
# 0.9.0 has written live-trials-0.9.0.jsonl with these options and seeds=1.
LIVE = [
    *SMALL,
    "algorithm=adpsgd",
    "clock=live",
    "cost=wan",
    "over={optimizer.lr: [0.01,0.05]}",
    "stress=false",
    "out=live",
]
# The stress test steps back here, although the higher rate only starts more slowly.
STRESSED = [
    "algorithm=dpsgd",
    "n=8",
    "rounds=60",
    "validation=0.1",
    "over={optimizer.lr: [0.1,0.583]}",
    "jobs=1",
    "out=stressed",
]

if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch, contextlib.chdir(scratch):
        assert tune.main([*OBJECTIVE, "metric=consensus/distance"]) == tune.main(STRESSED) == 0
        with tarfile.open(FOLDER / f"searches-{sys.argv[1]}.tar.xz", "w:xz") as tar:
            for file in sorted([*Path().glob("*/*.jsonl"), *Path().glob("*/*.yaml")]):
                tar.add(file)
