"""BatchNorm's statistics and random transforms in runs: under each clock, in each placement, and after a resume."""

import pytest
import torch

import gossip
from experiments.record import records
from experiments.runners import job
from experiments.runners.building import build
from tests.support import configs, slow_unless

PROBLEM = """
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
KEYS = "eval/average/loss", "eval/mean/loss", "eval/worst/loss"


@pytest.fixture
def run(tmp_path):
    (tmp_path / "problem.py").write_text(PROBLEM)
    common = "task=python", f"task.path={tmp_path}/problem.py", "partition=iid", "topology=path", "n=3", "batch=6"
    common += "rounds=8", "evaluate_every=2", "dtype=float64", "track=off", "progress=false"

    def rows(name, *options):
        job.run(configs.config(*common, *options), tmp_path / name)
        return [records.read(tmp_path / name).rows[-1][key] for key in KEYS]

    return rows


@pytest.mark.parametrize("kind", ["buffers=local", "buffers=mix", "clock=asynchronous"])
def test_a_run_resumed_in_other_processes_ends_the_same(kind, run, tmp_path):
    blocks = "launch=blocks", "launch.processes=2"
    run("first", kind, "rounds=3", "checkpoint_every=3")
    run("second", kind, "rounds=5", "checkpoint_every=5", f"resume={tmp_path}/first", *blocks)
    assert run("third", kind, f"resume={tmp_path}/second") == pytest.approx(run("whole", kind), abs=1e-10)


def test_resume_average_starts_all_with_the_pooled_statistics(run, tmp_path):
    run("first", "rounds=4", "checkpoint_every=4")
    with pytest.warns(UserWarning, match="average model"):
        run("second", "n=4", "checkpoint_every=8", "resume_average=true", f"resume={tmp_path}/first")
    saved = gossip.checkpoint.read(tmp_path / "second/checkpoint.pt")["buffers"]
    assert [int(own["1.num_batches_tracked"]) for own in saved] == [8] * 4


@pytest.mark.parametrize("launch", [slow_unless(True, "here"), slow_unless(False, "workers")])
def test_a_returning_worker_takes_the_statistics_of_its_neighbour(launch, run, tmp_path):
    run("run", "topology=ring", "faults=rejoin", "checkpoint_every=8", f"launch={launch}")
    saved = gossip.checkpoint.read(tmp_path / "run/checkpoint.pt")["buffers"]
    assert saved[1]["1.num_batches_tracked"] == saved[0]["1.num_batches_tracked"] >= 8


def test_live_workers_are_evaluated_and_resumed_with_their_statistics(run, tmp_path):
    live = "clock=live", "launch=workers", "n=2", "checkpoint_every=50", "evaluate_every=50", "clock.pace=0.005"
    run("first", *live, "rounds=10")
    _, mean, _ = run("second", *live, "rounds=60", f"resume={tmp_path}/first")
    tables = [gossip.checkpoint.read(tmp_path / f"second/live-{worker}.pt") for worker in range(2)]
    assert [int(t["buffers"][0]["1.num_batches_tracked"]) for t in tables] == [t["steps"] for t in tables]
    task = build(records.read(tmp_path / "second").config).task
    task.oracle.buffers.load(range(2), [t["buffers"][0] for t in tables])
    assert float(task.evaluate(torch.cat([t["leaves"]["x"] for t in tables]))["loss"].mean()) == pytest.approx(mean)


def test_buffers_are_mixed_in_rounds_only(run):
    with pytest.raises(gossip.Incompatible, match="Use buffers=local"):
        run("run", "buffers=mix", "clock=asynchronous")
