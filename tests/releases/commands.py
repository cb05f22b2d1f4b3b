"""Commands whose files 0.8.0 read with another meaning than 0.7.0, see `test_commands.py`.

To store what they leave behind, run this in a checkout of 0.7.0:

    PYTHONPATH=. python PATH/TO/commands.py
"""

import contextlib
import sys
import tarfile
import tempfile
from pathlib import Path

from experiments import train, tune
from experiments.data.__main__ import main as data

ARCHIVE = Path(__file__).resolve().parent / "former_programs" / "commands-0.7.0.tar.xz"
SMALL = ["task=quadratic", "task.d=4", "n=4", "rounds=4", "track=off", "progress=false"]
FEDAVG = {"plain": [], "routed": ["cost=routed"], "killed": ["faults=kill"]}
LAZY_STAR = [*SMALL, "algorithm=adpsgd", "topology=star", "weights=max_degree", "schedule=lazy"]
SEARCH = [*SMALL[:4], "over={optimizer.lr: [0.001,0.05]}", "stress=false", "jobs=1", "out=search"]
TABLE = ["task=csv", "task.path=table.csv", "task.target=1", "n=4"]


def run(folder, *words):
    sys.argv = ["train", *words, f"hydra.run.dir={folder}"]
    train.cli()


def begin():
    for name, words in FEDAVG.items():
        for topology in ("complete", "path"):
            run(f"{name}/{topology}", *SMALL, "algorithm=fedavg", f"topology={topology}", *words)
    run("gaps/former", *LAZY_STAR)
    assert tune.main([*SEARCH, "metric=consensus/distance"]) == 0
    colours = ["red", "green", "blue"]
    rows = (f"{colours[k % 3]},{'msl'[k // 3 % 3]},{'xy'[k % 2]},{int(k % 3 == 0)}\n" for k in range(61))
    Path("table.csv").write_text("".join(rows))
    assert data([*TABLE, "save=split.json"]) == 0


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch, contextlib.chdir(scratch):
        begin()
        with tarfile.open(ARCHIVE, "w:xz") as tar:
            for file in sorted(Path().rglob("*")):
                if file.suffix in (".json", ".jsonl", ".csv") and "runs" not in file.parts:
                    tar.add(file)
