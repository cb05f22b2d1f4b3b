"""`init=independent`: every worker has its own initial model, wherever it runs."""

import pickle
import threading
from functools import partial

import pytest
import torch
from torch import nn

import experiments
import gossip
from experiments import train
from experiments.data.partition import iid
from experiments.data.supervised.task import Supervised
from experiments.record import records
from experiments.runners.building import build
from experiments.runners.initial_models import make_initial_rows
from tests.support import configs

SMALL = ("n=4", "dtype=float64", "task/model=logreg", "partition=iid", "track=off", "progress=false", "rounds=4")
SMALL += ("launch.threads=1", "evaluate_every=2", "init=independent")
INDEPENDENT = {"init": "independent", "seed": 0}
X = torch.randn(24, 3, generator=torch.Generator().manual_seed(0))
DATA = (X, (X[:, 0] > 0).long())


def config(*options):
    return configs.config(*SMALL, *options)


def run(folder, *options):
    return train.run(config(*options), folder, keep=True)[-1]


def starts(*options):
    chosen = config(*options)
    return make_initial_rows(build(chosen).task, chosen, range(4))


def assert_same(one, other):
    torch.testing.assert_close(one, other, rtol=0, atol=1e-10, equal_nan=True)


def notebook(model, **options):
    return experiments.run(model, DATA, DATA, n=3, rounds=0, folder=None, progress=False, init="independent", **options)


@pytest.mark.integration
def test_a_run_equals_a_plain_loop_from_four_different_models(tmp_path):
    setup, x = build(config()), starts()
    assert len(x.unique(dim=0)) == 4
    for step in range(4):
        x = setup.schedule(0).to_dense() @ (x - 0.1 * setup.task.gradient(x, torch.arange(4), step)[0])
    assert_same(run(tmp_path, "optimizer.lr=0.1"), x)
    assert records.read(tmp_path).rows[0]["consensus/distance"] > 0


def test_initial_models_depend_on_seed_but_not_on_worker_count():
    assert torch.equal(starts(), starts("n=8"))
    assert not (starts()[:, None] == starts("seed=1")).all(2).any()
    assert torch.equal(starts("init=common"), build(config()).task.initial().expand(4, -1))


@pytest.mark.parametrize("task", ["quadratic", "karate"])
def test_quadratic_and_graph_tasks_support_independent_init(task):
    chosen = configs.config(f"task={task}", "n=4", "init=independent")
    setup = build(chosen)
    x = make_initial_rows(setup.task, chosen, range(4))
    assert len(x.unique(dim=0)) == 4
    assert torch.equal(make_initial_rows(pickle.loads(pickle.dumps(setup.task)), chosen, [2]), x[2:3])


@pytest.mark.integration
@pytest.mark.parametrize(
    ("launch", "options"),
    [
        ("workers", ("algorithm=choco", "compressor=topk")),
        ("blocks", ("algorithm=adpsgd",)),
        ("workers", ("faults=kill", "faults.round=2")),
    ],
)
def test_independent_init_in_processes_matches_simulation(tmp_path, launch, options):
    assert_same(run(tmp_path / "real", f"launch={launch}", *options), run(tmp_path / "here", *options))


@pytest.mark.integration
def test_live_workers_start_from_their_own_models(tmp_path):
    train.run(config("launch=workers", "algorithm=adpsgd", "n=2", "topology=complete"), tmp_path / "live")
    run(tmp_path / "here", "n=2", "topology=complete")
    live, here = (records.read(tmp_path / name).rows[0]["consensus/distance"] for name in ("live", "here"))
    assert live == pytest.approx(here, rel=1e-5)


@pytest.mark.integration
@pytest.mark.parametrize(
    "options", [("algorithm=choco", "compressor=topk"), ("algorithm=adpsgd",), ("algorithm=fedavg",)]
)
def test_resumed_run_with_independent_init_matches_uninterrupted_run(tmp_path, options):
    run(tmp_path / "first", *options, "rounds=2", "checkpoint_every=2")
    assert_same(run(tmp_path / "rest", *options, f"resume={tmp_path / 'first'}"), run(tmp_path / "whole", *options))


@pytest.mark.parametrize("algorithm", ["allreduce", "diloco", "relay_grad"])
def test_independent_init_is_rejected_by_algorithms_needing_identical_models(algorithm):
    with pytest.raises(
        gossip.Incompatible,
        match=r"init=independent is not supported by \w+, which needs identical initial models\. It ",
    ):
        build(config(f"algorithm={algorithm}", *(["topology=path"] if algorithm == "relay_grad" else [])))


def wide():
    model = nn.Linear(3, 2)
    nn.init.uniform_(model.weight, 10, 11)
    return model


@pytest.mark.integration
def test_independent_init_uses_initialization_of_model_factory():
    weights = notebook(wide).models[:, :6]
    assert len(weights.unique(dim=0)) == 3
    assert weights.min() >= 10


@pytest.mark.integration
def test_the_layers_of_a_model_object_are_reset_in_a_copy(caplog):
    model = nn.Sequential(nn.Linear(3, 3).requires_grad_(False), nn.LayerNorm(3), nn.Linear(3, 2))
    before = {name: p.clone() for name, p in model.named_parameters()}
    result = notebook(model)
    assert len(result.models.unique(dim=0)) == 3
    assert all(p.equal(before[name]) for name, p in model.named_parameters())
    assert result.model[0].weight.equal(model[0].weight)
    assert "the same at all workers" not in caplog.text


@pytest.mark.integration
def test_independent_init_warns_about_identical_parameters(caplog):
    def loaded_body():
        model = nn.Sequential(nn.Linear(3, 3, bias=False), nn.Linear(3, 2))
        model[0].weight.data.copy_(X[:3])
        return model

    notebook(loaded_body)
    assert "1 of the model's 3 tensors, such as 0.weight, are the same at all workers" in caplog.text


def test_a_model_that_sets_its_own_seed_is_refused():
    def self_seeding():
        torch.manual_seed(0)
        return nn.Linear(3, 2)

    with pytest.raises(ValueError, match="the same parameters for every seed"):
        notebook(self_seeding)


def test_task_pickles_with_any_model_factory_but_independent_init_needs_picklable_one():
    def locked(lock):
        with lock:
            return nn.Linear(3, 2)

    task = Supervised(lambda: wide(), DATA, DATA, iid, n=2)
    copy = pickle.loads(pickle.dumps(pickle.loads(pickle.dumps(task))))
    assert torch.equal(make_initial_rows(copy, INDEPENDENT, [0, 1]), make_initial_rows(task, INDEPENDENT, [0, 1]))
    copy = pickle.loads(pickle.dumps(Supervised(partial(locked, threading.Lock()), DATA, DATA, iid, n=2)))
    with pytest.raises(ValueError, match="model function cannot be pickled"):
        make_initial_rows(copy, INDEPENDENT, [0])
