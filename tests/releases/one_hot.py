"""Runs and searches with one-hot targets. As a script, it writes the content of one-hot-0.15.0.tar.xz to the current folder."""

from pathlib import Path

import torch

import experiments
from experiments.tuning.halving import identify_trial
from experiments.tuning.trials import Trials

TASK = """import torch
x = torch.arange(240.0).view(60, 4).sin()
y = torch.arange(60) % 5
train = test = x, {targets}
loss = torch.nn.CrossEntropyLoss()
def model():
    return torch.nn.Linear(4, 5)
"""
TARGETS = {"rows": "torch.eye(5)[y]", "classes": "y"}
# With this seed, the split by class leaves a worker too few samples for a test set.
OPTIONS = {"n": 4, "partition": "dirichlet", "alpha": 0.3, "worker_tests": 0.2, "seed": 41, "progress": False}


def train(**options):
    data = torch.arange(240.0).view(60, 4).sin(), torch.eye(5)[torch.arange(60) % 5]
    return experiments.run("logreg", data, data, loss=torch.nn.CrossEntropyLoss(), **OPTIONS | options)


def identify(name):
    return identify_trial(["task=python", f"task.path={name}.py", "n=4"], 2, [0], "eval/average/accuracy")


if __name__ == "__main__":
    train(rounds=2, checkpoint_every=2, folder="runs").folder.rename("run")
    torch.save(train(rounds=6, folder=None).models, "models.pt")
    for name, targets in TARGETS.items():
        Path(f"{name}.py").write_text(TASK.format(targets=targets))
        Trials(Path("trials.jsonl")).add(identify(name), 0.5)
    experiments.run(task="python", n=4, rounds=1, folder="sweep", **{"task.path": "rows.py"}).folder.rename("sweep/0")
