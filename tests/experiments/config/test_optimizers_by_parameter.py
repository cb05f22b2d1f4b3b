"""The command with an optimizer that is not element-wise."""

from pathlib import Path

import pytest
import torch

from experiments.config.options import make_config
from experiments.record import records
from experiments.train import run

pytestmark = pytest.mark.integration

SOURCE = """import torch

class Factored(torch.optim.Adafactor):
    def __init__(self, params, lr: float = 0.05, weight_decay: float = 0.1):
        super().__init__(params, lr, weight_decay=weight_decay)

def decay(optimizer):
    return torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.8)
"""
RUN = ("task=digits", "n=3", "track=off", "optimizer=mine.py:Factored", "scheduler=mine.py:decay")


@pytest.fixture(autouse=True)
def file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("mine.py").write_text(SOURCE, encoding="utf-8")


def train(folder, *options, **keywords):
    return run(make_config([*RUN, *options], **keywords), folder, keep=1)[-1]


@pytest.mark.parametrize(
    "options",
    [
        ("algorithm=dpsgd", "clip=1", "decay_biases=false"),
        ("algorithm=choco",),
        ("algorithm=adpsgd",),
        pytest.param(("algorithm=fedavg", "algorithm.count=2"), marks=pytest.mark.slow),
    ],
    ids=lambda options: options[0],
)
def test_resumed_run_equals_the_whole_one(options, tmp_path):
    whole = train(tmp_path / "whole", *options, "rounds=4")
    half = train(tmp_path / "half", *options, "rounds=2", "checkpoint_every=2")
    assert not torch.equal(half, whole)
    assert torch.equal(train(tmp_path / "rest", *options, "rounds=4", resume=str(tmp_path / "half")), whole)


@pytest.mark.slow
def test_processes_agree_with_the_simulation(tmp_path):
    for launch in ("here", "workers"):
        run(make_config([*RUN, "rounds=4", "checkpoint_every=2", f"launch={launch}"]), tmp_path / launch)
    here, real = (records.read(tmp_path / launch).rows[-1]["train/loss"] for launch in ("here", "workers"))
    assert real == pytest.approx(here, rel=1e-4)
