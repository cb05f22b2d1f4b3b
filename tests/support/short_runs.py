"""The options and the environment of short runs of the command, and the rows that they record."""

import os
from pathlib import Path

import pytest

from experiments import train
from experiments.config.options import make_config
from experiments.record import records
from tests.support import configs

ROOT = Path(train.__file__).parents[1]
SMALL = ("n=4", "rounds=4", "evaluate_every=2", "task=quadratic", "track=off")
ENV = {k: v for k, v in os.environ.items() if not k.startswith(("RANK", "WORLD"))} | {"OMP_NUM_THREADS": "1"}
SMALL_FLOAT64 = (
    "n=4",
    "rounds=8",
    "evaluate_every=2",
    "track=off",
    "progress=false",
    "dtype=float64",
    "task=quadratic",
)
SIX_WORKERS = (
    "n=6",
    "rounds=60",
    "evaluate_every=20",
    "track=off",
    "progress=false",
    "partition=iid",
    "launch.threads=1",
)
QUIET = ["track=off", "progress=false"]
FULL_BATCH = ["n=3", "batch=479", "task.model=logreg", "partition=iid", *QUIET]  # 1,437 digits: a step is an epoch
BATCH_NORM_TASK = """
import torch
from torch import nn

class Jittered(torch.utils.data.TensorDataset):
    def __getitem__(self, i):
        x, y = super().__getitem__(i)
        return x + 0.1 * torch.randn(4), y

x = torch.randn(60, 4) + 3
train = test = Jittered(x, (x[:, 0] > 3).long())

def model():
    return nn.Sequential(nn.Linear(4, 5), nn.BatchNorm1d(5), nn.Dropout(0.1), nn.Linear(5, 2))
"""


def config(*overrides):
    return configs.config(*SMALL_FLOAT64, *overrides)


def rows(folder, at_least=0):
    """The rows of a record without wall time."""
    return [
        {k: v for k, v in row.items() if k != "seconds"}
        for row in records.read(folder).rows
        if row["round"] >= at_least
    ]


def assert_same(got, expected):
    assert len(got) == len(expected) > 0
    for one, other in zip(got, expected):
        assert one.keys() == other.keys()
        for name in one:
            assert one[name] == pytest.approx(other[name], rel=0, abs=1e-10, nan_ok=True), (name, one["round"])
        assert one["bits"] == other["bits"]


def configured(*overrides):
    return configs.config(*SIX_WORKERS, *overrides)


def rows_of(folder, *options):
    train.run(make_config([*FULL_BATCH, *options]), folder)
    return records.read(folder).rows
