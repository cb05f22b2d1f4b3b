"""BatchNorm's statistics and random transforms in runs: under each clock, in each placement, and after a resume."""

import copy

import pytest
import torch
from torch import nn

import experiments
import gossip
import graphs
from experiments import export
from experiments.data.partition import iid
from experiments.data.supervised.task import Supervised
from experiments.jobs import job
from experiments.record import records
from experiments.runners.building import build
from gossip.state.batchnorm import estimate_statistics
from tests.support import configs, slow_unless
from tests.support.pace import live_workers_in_step
from tests.support.short_runs import BATCH_NORM_TASK

KEYS = "eval/average/loss", "eval/mean/loss", "eval/worst/loss"


@pytest.fixture
def run(tmp_path):
    (tmp_path / "problem.py").write_text(BATCH_NORM_TASK)
    common = "task=python", f"task.path={tmp_path}/problem.py", "partition=iid", "topology=path", "n=3", "batch=6"
    common += "rounds=8", "evaluate_every=2", "dtype=float64", "track=off", "progress=false"

    def rows(name, *options):
        job.run(configs.config(*common, *options), tmp_path / name)
        return [records.read(tmp_path / name).rows[-1][key] for key in KEYS]

    return rows


@pytest.mark.integration
@pytest.mark.parametrize("kind", ["buffers=local", "buffers=mix", "clock=asynchronous"])
def test_batchnorm_run_resumed_in_other_processes_matches_uninterrupted_run(kind, run, tmp_path):
    blocks = "launch=blocks", "launch.processes=2"
    run("first", kind, "rounds=3", "checkpoint_every=3")
    run("second", kind, "rounds=5", "checkpoint_every=5", f"resume={tmp_path}/first", *blocks)
    assert run("third", kind, f"resume={tmp_path}/second") == pytest.approx(run("whole", kind), abs=1e-10)


@pytest.mark.parametrize("method", ["algorithm=dpsgd", "recipe=choco_topk", "recipe=adpsgd"])
def test_each_worker_resumes_with_its_own_statistics_momentum_and_rate(method, run, tmp_path):
    options = method, "optimizer=momentum", "warmup_steps=6", "audit=false"
    run("first", *options, "rounds=3", "checkpoint_every=3")
    assert run("second", *options, f"resume={tmp_path}/first") == pytest.approx(run("whole", *options), abs=1e-10)


@pytest.mark.integration
def test_resume_average_starts_all_with_the_pooled_statistics(run, tmp_path):
    run("first", "rounds=4", "checkpoint_every=4")
    with pytest.warns(UserWarning, match="average model"):
        run("second", "n=4", "checkpoint_every=8", "resume_average=true", f"resume={tmp_path}/first")
    saved = gossip.checkpoint.read(tmp_path / "second/checkpoint.pt")["buffers"]
    assert [int(own["1.num_batches_tracked"]) for own in saved] == [8] * 4


@pytest.mark.integration
@pytest.mark.parametrize("launch", [slow_unless(True, "here"), slow_unless(False, "workers")])
def test_rejoining_worker_copies_batchnorm_statistics_from_neighbour(launch, run, tmp_path):
    run("run", "topology=ring", "faults=rejoin", "checkpoint_every=8", f"launch={launch}")
    saved = gossip.checkpoint.read(tmp_path / "run/checkpoint.pt")["buffers"]
    assert saved[1]["1.num_batches_tracked"] == saved[0]["1.num_batches_tracked"] >= 8


@pytest.mark.integration
@live_workers_in_step()
def test_live_workers_are_evaluated_and_resumed_with_their_statistics(run, tmp_path):
    live = "clock=live", "launch=workers", "n=2", "checkpoint_every=50", "evaluate_every=50"
    run("first", *live, "rounds=10")
    _, mean, _ = run("second", *live, "rounds=60", f"resume={tmp_path}/first")
    tables = [gossip.checkpoint.read(tmp_path / f"second/live-{worker}.pt") for worker in range(2)]
    assert [int(t["buffers"][0]["1.num_batches_tracked"]) for t in tables] == [t["steps"] for t in tables]
    task = build(records.read(tmp_path / "second").config).task
    task.oracle.buffers.load(range(2), [t["buffers"][0] for t in tables])
    assert float(task.evaluate(torch.cat([t["leaves"]["x"] for t in tables]))["loss"].mean()) == pytest.approx(mean)


def test_buffer_mixing_is_rejected_with_asynchronous_clock(run):
    with pytest.raises(gossip.Incompatible, match="Set buffers=local"):
        run("run", "buffers=mix", "clock=asynchronous")


def skewed(frozen=False):
    """Two well-separated classes, one at each worker, so that the workers' running statistics fit their average badly."""
    y = torch.arange(96) % 2
    x = torch.randn(96, 4, dtype=torch.float64) + 3 * y[:, None]
    model = nn.Sequential(
        nn.Linear(4, 5), nn.BatchNorm1d(5), nn.ReLU(), nn.Linear(5, 5), nn.BatchNorm1d(5), nn.Linear(5, 2)
    )
    model[1].train(not frozen)
    return model.double(), (x, y)


def by_torch(model, task, workers):
    """The statistics that torch's update_bn finds on each worker's batches, pooled by hand."""
    each = []
    for worker in workers:
        own, batches = copy.deepcopy(model), range(-(-32 // task.n))
        torch.optim.swa_utils.update_bn([task.each_batch(torch.tensor([worker]), t)[0] for t in batches], own)
        each.append((own[4].running_mean, own[4].running_var))
    means, variances = (torch.stack(part) for part in zip(*each))
    return means.mean(0), variances.mean(0) + means.var(0, correction=0)


@pytest.mark.integration
@pytest.mark.parametrize(
    "options", [{}, {"clock": "asynchronous"}, {"faults": "kill", "faults.worker": 2, "faults.round": 2}]
)
def test_averaged_model_batchnorm_statistics_match_update_bn(options):
    model, data = skewed()
    result = experiments.run(
        model, data, data, n=3, rounds=6, batch=8, dtype="float64", partition="iid", folder=None, **options
    )
    mean, variance = by_torch(result.model, result._task, range(2 if "faults" in options else 3))
    torch.testing.assert_close((result.model[4].running_mean, result.model[4].running_var), (mean, variance))
    with torch.no_grad():
        loss = nn.functional.cross_entropy(result.model(data[0]), data[1])
    assert float(loss) == pytest.approx(result["eval/average/loss"], rel=1e-9)


@pytest.mark.integration
def test_batchnorm_pooling_changes_evaluation_but_not_training():
    model, data = skewed()
    common = {
        "n": 3,
        "rounds": 6,
        "evaluate_every": 2,
        "batch": 8,
        "dtype": "float64",
        "partition": "iid",
        "folder": None,
    }
    estimated, pooled = (experiments.run(model, data, data, batchnorm=way, **common) for way in ("estimate", "pool"))
    assert torch.equal(estimated.models, pooled.models)
    assert estimated["eval/mean/loss"] == pooled["eval/mean/loss"]
    assert abs(estimated["eval/average/loss"] - pooled["eval/average/loss"]) > 1e-3
    means = torch.stack([own["4.running_mean"] for own in pooled._buffers])
    torch.testing.assert_close(pooled.model[4].running_mean, means.mean(0))


@pytest.mark.integration
def test_the_average_of_a_simulation_is_tested_with_estimated_statistics():
    model, data = skewed()
    task = Supervised(model, data, data, iid, n=3, batch=8, dtype="float64")
    *_, last = gossip.simulate(task, gossip.DPSGD(), graphs.ring(3), 6)
    result = experiments.run(task, algorithm=gossip.DPSGD(), graph=graphs.ring(3), rounds=6, folder=None)
    assert torch.equal(result.models, last.x)
    assert float(task.evaluate(last.x.mean(0, keepdim=True))["loss"]) == pytest.approx(result["eval/average/loss"])


def test_frozen_layers_keep_their_statistics_and_their_mode():
    model, (x, _) = skewed(frozen=True)
    model[1].running_mean += 7
    estimate_statistics(model, x.split(8), model)
    assert model[1].running_mean.tolist() == [7] * 5
    assert not model[1].training
    assert int(model[4].num_batches_tracked) == 12
    assert model[4].momentum == 0.1


@pytest.mark.integration
def test_exported_model_reproduces_recorded_test_loss(run, tmp_path, capsys, monkeypatch):
    loss = run("run", "checkpoint_every=8")[0]
    options = "task=python", f"task.path={tmp_path}/problem.py", "partition=iid", "n=3", "batch=6", "dtype=float64"
    task = build(records.read(tmp_path / "run").config).task
    losses = []
    for given in (options, ()):
        assert export.main([str(tmp_path / "run"), f"out={tmp_path}/model.pt", *given]) == 0
        model = copy.deepcopy(task.oracle.model).eval()
        model.load_state_dict(torch.load(tmp_path / "model.pt"))
        with torch.no_grad():
            losses += [float(nn.functional.cross_entropy(model(x), y)) for x, y in task.blocks(task.test, 64)]
    assert losses == pytest.approx([loss, loss])
    table = gossip.checkpoint.read(tmp_path / "run" / "checkpoint.pt")
    del table["average_buffers"]  # as after a round without an evaluation
    gossip.checkpoint.write(tmp_path / "run" / "checkpoint.pt", table)
    assert export.main([str(tmp_path / "run"), f"out={tmp_path}/model.pt", *options]) == 0
    assert capsys.readouterr().out.count("it has the record's test loss") == 2
    assert export.main([str(tmp_path / "run"), f"out={tmp_path}/model.pt"]) == 0
    assert capsys.readouterr().out.count("statistics are pooled") == 1

    def fail(*arguments):
        raise ValueError("no statistics")

    monkeypatch.setattr("experiments.jobs.exported.with_estimated_statistics", fail)
    assert export.main([str(tmp_path / "run"), f"out={tmp_path}/other.pt", *options]) == 2
    assert not (tmp_path / "other.pt").exists()  # not even with pooled statistics
    assert export.main([str(tmp_path / "run"), f"out={tmp_path}/run/checkpoint.pt"]) == 2
    assert "is the checkpoint itself" in capsys.readouterr().err


@pytest.mark.integration
@pytest.mark.parametrize(
    ("options", "is_noted"),
    [({}, True), ({"buffers": "mix"}, False), ({"partition": "iid"}, False), ({"graph": "path", "n": 12}, False)],
)
def test_note_names_local_statistics_only_if_workers_agree_and_fall_behind(options, is_noted):
    y = torch.arange(200) % 4
    x = 3 * torch.eye(4)[y] + torch.randn(200, 4, generator=torch.Generator().manual_seed(0))
    model = lambda: nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4))  # noqa: E731
    options = {"graph": "complete", "partition": "sorted", "n": 4, "lr": 0.3, "rounds": 20} | options
    result = experiments.run(model, (x, y), (x, y), folder=None, progress=False, **options)
    notes = str(records.read(result.folder).status.get("notes"))
    assert ("statistics of BatchNorm" in notes) == is_noted
    is_behind = result["eval/average/accuracy"] > result["eval/mean/accuracy"] + 0.03
    assert is_behind == (is_noted or options["graph"] == "path")
