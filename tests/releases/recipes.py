"""Sweeps and searches whose meaning depends on the place of a recipe file, see `test_recipes.py`.

To store what they leave behind, run this in a checkout of 0.8.0 and in one of 0.9.0:

    PYTHONPATH=. python PATH/TO/recipes.py
"""

import contextlib
import sys
import tarfile
import tempfile
from pathlib import Path

import experiments
from experiments import train, tune

FOLDER = Path(__file__).resolve().parent / "former_programs"
FILES = {
    "models.py": (
        "from torch import nn\n\n\n"
        "def net(inputs, classes, hidden=(8,)):\n"
        "    return nn.Sequential(nn.Flatten(), nn.Linear(inputs, hidden[0]), nn.Linear(hidden[0], classes))\n"
    ),
    "wide.yaml": "- optimizer.lr=0.2\n- task.model.hidden=[16]\n",
    "keys.yaml": "optimizer.lr: 0.25\n",
}
SMALL = ["n=2", "rounds=1", "track=off", "progress=false"]
COMMANDS = {
    "model": "recipe=wide.yaml task.model=models.py:net",
    "typed": "task.model.hidden=[16] task.model=models.py:net",
    "files": "recipe=wide.yaml,dpsgd task.model=models.py:net",
    "swept": "optimizer.lr=0.01,0.1 recipe=wide.yaml",
    "keys": "optimizer.lr=0.01 recipe=keys.yaml",
    "keys_swept": "optimizer.lr=0.01 recipe=keys.yaml,dpsgd",
}
CASES = [
    (release, name) for release in ("0.8.0", "0.9.0") for name in COMMANDS if release == "0.9.0" or "keys" not in name
]


def sweep(name, seeds="0"):
    return ["-m", *COMMANDS[name].split(), *SMALL, f"seed={seeds}", f"hydra.sweep.dir=sweeps/{name}"]


def search(name):
    return [*COMMANDS[name].split(), *SMALL, "over={batch: [8]}", "stress=false", "jobs=1", f"out=searches/{name}"]


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch, contextlib.chdir(scratch):
        for name, text in FILES.items():
            Path(name).write_text(text)
        for release, name in CASES:
            if release == experiments.__version__:
                sys.argv = ["train", *sweep(name)]
                train.cli()
                assert tune.main(search(name)) == 0
        with tarfile.open(FOLDER / f"recipes-{experiments.__version__}.tar.xz", "w:xz") as tar:
            for file in sorted(Path().rglob("*")):
                if str(file) in FILES or (file.suffix in (".json", ".jsonl") and "runs" not in file.parts):
                    tar.add(file)
