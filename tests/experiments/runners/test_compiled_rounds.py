"""`compile=true` compiles the rounds of a convex task in the command and in `experiments.run`."""

import pytest
import torch

import experiments
from experiments.record import records
from gossip import checkpoint
from gossip._replay import choice
from tests.support.replay import DECLINED, SGD, Normalized, count_ordinary_rounds, make_task, needs_compiler

pytestmark = [needs_compiler, pytest.mark.integration]
JOB = "task=quadratic", "task.sigma=0.1", "n=5", "dtype=float64", "progress=false", "track=off", "optimizer.lr=0.02"


def read_leaves(folder):
    return checkpoint.read(folder / "checkpoint.pt")["leaves"]


def list_notes(folder):
    return [note.text for note in records.read(folder).notes]


def test_evaluations_checkpoints_and_a_resume_change_no_bit(here, tmp_path):
    def train(name, *overrides):
        method = "algorithm=choco", "compressor=qsgd", "scheduler=inverse_time", "optimizer.momentum=0.5"
        here(*JOB, *method, *overrides, f"hydra.run.dir={name}")
        return read_leaves(tmp_path / name)

    ordinary = train("ordinary", "rounds=30", "checkpoint_every=30")
    with count_ordinary_rounds() as in_python:
        whole = train("whole", "rounds=30", "checkpoint_every=30", "evaluate_every=30", "compile=true")
        train("first", "rounds=13", "checkpoint_every=5", "evaluate_every=3", "compile=true")
        resumed = train("second", "rounds=30", "checkpoint_every=7", "resume=first", "compile=true")
    assert in_python == [0, 0]  # the round that creates the momentum buffer
    torch.testing.assert_close(whole, ordinary, rtol=0, atol=1e-9)
    torch.testing.assert_close(resumed, whole, rtol=0, atol=0)


def test_sweep_compiles_once_and_says_why_adpsgd_is_declined(here, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    grid = "algorithm=dpsgd,adpsgd", "seed=0,1", "rounds=9", "hydra/launcher=basic", "hydra.sweep.dir=sweep"
    here("-m", *JOB, *grid, "compile=true")
    assert len(list(tmp_path.glob("gossip-sgd/compiled/*.so"))) == 1
    jobs = sorted(file.parent for file in tmp_path.glob("sweep/*/metrics.jsonl"))
    declined = {job: list_notes(job).count(f"{DECLINED}the clock is asynchronous.") for job in jobs}
    assert sorted(declined.values()) == [0, 0, 1, 1]


def test_auto_keeps_ordinary_rounds_and_names_the_option(here, tmp_path, monkeypatch):
    monkeypatch.setattr(choice, "SLOW_SECONDS", 0.0)
    with count_ordinary_rounds() as in_python:
        here(*JOB, "rounds=4", "compile=auto", "hydra.run.dir=run")
    assert in_python == [0, 1, 2, 3]
    assert sum("With compile=true" in text for text in list_notes(tmp_path / "run")) == 1


def test_diverging_run_of_a_users_method_ends_alike(tmp_path):
    def train(compile, algorithm):
        options = {"rounds": 400, "evaluate_every": 100, "folder": tmp_path, "progress": False}
        return records.read(experiments.run(make_task(), algorithm=algorithm, compile=compile, **options).folder)

    class Diverging(Normalized):
        def compute(self, state, grad):
            state.opt.step(state.x, 1e7 * grad(state.x))
            return state

    for algorithm, status in ((Normalized(SGD), "done"), (Diverging(SGD), "diverged")):
        ordinary = train(False, algorithm)
        with count_ordinary_rounds() as in_python:
            compiled = train(True, algorithm)
        assert len(in_python) <= 1
        assert compiled.status["status"] == ordinary.status["status"] == status
        assert (compiled.progress, compiled.reason) == (ordinary.progress, ordinary.reason)
