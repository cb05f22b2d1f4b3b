"""A rate that a `Method` never reads gets a note, and nothing advises another."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from torch import nn

import experiments
import gossip
from experiments import tune
from experiments.record import records
from tests.support import PATIENCE

pytestmark = pytest.mark.integration
SOURCE = """
import gossip

class Own(gossip.Method):
    eta: float = 0.01

    def round(self, s, run):
        s.x = run.mix(s.x - self.eta * run.grad(s.x))
"""
QUIET = {"n": 3, "progress": False}
X = torch.randn(200, 4, generator=torch.Generator().manual_seed(0))


class Own(gossip.Method):
    eta: float = 0.01

    def round(self, s, run):
        s.x = run.mix(s.x - self.eta * run.grad(s.x))


class Rare(gossip.Method):
    def round(self, s, run):
        s.x = run.mix(s.x - run.lr * run.grad(s.x) if run.k == 110 else s.x)


@pytest.fixture(autouse=True)
def file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("mine.py").write_text(SOURCE, encoding="utf-8")


def read_texts(folder):
    record = records.read(Path(folder))
    return " ".join([str(record.status), *(note.text for note in record.notes)])


@pytest.mark.parametrize(("rate", "is_noted"), [({}, False), ({"lr": 0.1}, True), ({"lr": 1.0}, True)])
def test_run_at_chance_is_not_told_to_try_another_rate(rate, is_noted):
    model = nn.Linear(4, 2)
    nn.init.zeros_(model.weight)
    data = X, torch.arange(200) % 2
    texts = read_texts(experiments.run(model, data, data, algorithm=Own(eta=0.0), rounds=100, **rate, **QUIET).folder)
    assert "Try another step size in the method" in texts
    assert ("has not read run.lr" in texts) == is_noted


@pytest.mark.parametrize("eta", [50.0, 1e200])
def test_run_that_diverges_is_not_told_to_lower_the_rate(eta):
    [run] = experiments.sweep(task="quadratic", algorithm=Own(eta=eta), over={"lr": [0.5]}, rounds=200, **QUIET)
    texts = read_texts(run.folder)
    assert "ower the method's step size" in texts
    assert "ower optimizer.lr" not in texts
    assert "has not read run.lr" in texts


def test_rate_of_a_late_round_gets_no_note_even_after_a_resume():
    options = {"task": "quadratic", "algorithm": Rare(), "lr": 0.05, "evaluate_every": 10, **QUIET}
    first = experiments.run(rounds=112, checkpoint_every=112, **options)
    assert "run.lr" not in read_texts(experiments.run(rounds=115, resume=str(first.folder), **options).folder)


def test_best_of_a_grid_of_unread_rates_is_at_no_edge():
    experiments.sweep(task="quadratic", algorithm=Own(), over={"lr": [0.1, 0.5]}, rounds=3, folder="grid", **QUIET)
    text = " ".join(str(experiments.compare("grid", tuned="optimizer.lr", figure=False)).split())
    assert "the learning rate has no effect" in text
    assert "of the grid" not in text


@pytest.mark.parametrize(("eta", "outcome"), [(0.01, "the learning rate has no effect"), (1e200, "in the method")])
def test_tune_advises_no_other_rate(eta, outcome):
    said = []
    options = f"algorithm=mine.py:Own algorithm.eta={eta} task=quadratic n=3 rounds=20 jobs=1 halving=false out=tuned"
    tune.main(["over={optimizer.lr: [0.1, 0.3, 1]}", *options.split()], said.append)
    text = " ".join(said)
    assert outcome in text
    assert not any(advice in text for advice in ("widen", "increase trials", "stress test", "smaller values"))


@pytest.mark.slow
def test_note_comes_from_real_processes(tmp_path):
    words = "algorithm=mine.py:Own task=quadratic n=2 rounds=3 optimizer.lr=0.5 launch=workers hydra.run.dir=run"
    command = [sys.executable, "-m", "experiments.train", *words.split()]
    environment = os.environ | {"PYTHONPATH": str(Path(gossip.__file__).parents[1])}
    subprocess.run(command, cwd=tmp_path, env=environment, check=True, capture_output=True, timeout=PATIENCE)
    assert "has not read run.lr" in read_texts("run")


def test_weight_decay_alone_is_no_given_rate(caplog):
    experiments.run(task="quadratic", algorithm=Own(), weight_decay=1e-3, rounds=2, folder=None, **QUIET)
    assert "run.lr" not in caplog.text
    experiments.run(task="quadratic", algorithm=Own(), weight_decay=1e-3, lr=0.1, rounds=2, folder=None, **QUIET)
    assert "run.lr" in caplog.text
