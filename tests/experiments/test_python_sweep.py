"""`experiments.sweep` in this process: its grid, its refusals and its failures."""

import gc
import inspect
import itertools
import pickle
import re

import pandas as pd
import pytest
import torch

import experiments
import gossip
import graphs
from experiments.api.python_grid import list_points
from experiments.record import records

X = torch.randn(32, 3, generator=torch.Generator().manual_seed(0))
DATA = X, (X[:, 0] > 0).long()
TINY = {"n": 4, "rounds": 3, "batch": 4}


def test_grids_run_in_turn_and_the_last_axis_varies_fastest():
    over = [{"lr": [1, 2], ("seed", "n"): [(0, 4), (1, 8)]}, {"algorithm": ["choco"]}]
    assert [point.arguments for point in list_points(over, {"rounds": 5}, "")] == [
        *({"rounds": 5, "lr": lr, "seed": seed, "n": n} for lr in (1, 2) for seed, n in ((0, 4), (1, 8))),
        {"rounds": 5, "algorithm": "choco"},
    ]


def test_names_become_labels_that_hide_no_other():
    over = {"train": {"clean": DATA}, "test": {"shifted": DATA}, "lr": {"slow": 0.1}, "graph": {"mine": None}}
    [point] = list_points(over, {"labels": {"graph_kind": "a"}}, "")
    labels = {"graph_kind": "a", "dataset": "clean", "test_name": "shifted", "lr_name": "slow", "graph": "mine"}
    assert point.arguments["labels"] | point.labels == labels


def test_a_users_own_key_labels_is_passed_on():
    assert list_points({"lr": [0.1]}, {"labels": "coarse"}, "")[0].arguments == {"labels": "coarse", "lr": 0.1}


@pytest.mark.parametrize(
    ("over", "message"),
    [
        ({"algorithm": ["dpsgd", "chocco"]}, "chocco"),
        ({"lr": [0.1, 0.3], "graph": ["ring", "toros"]}, "toros"),
        ({"model": ["logreg", "mpl"]}, "no model mpl"),
        ({("seed", "partition"): [(0, "iid"), (1, "dirichlett")]}, "dirichlett"),
        ({"learning_rat": [0.1]}, "learning_rat"),
        ({"seed": range(10**15)}, "at most 100,000 runs"),
        ({"seed": itertools.count()}, "at most 100,000 runs"),
        ({key: range(1000) for key in ("seed", "lr", "clip", "local_steps")}, "at most 100,000 runs"),
        ({"algorithm": "dpsgd"}, "must be a list of values"),
        ({"model": torch.nn.Sequential(torch.nn.Linear(3, 2))}, "must be a list of values"),
        ({"graph": graphs.ring(4)}, "must be a list of values"),
        ({"graph": [graphs.erdos_renyi]}, "missing a required argument: 'p'"),
        ({"algorithm": ["choco", "dpsgd"], "gamma": [0.1]}, "a list of grids"),
        ({"lr": []}, "has no values"),
        ({("lr", "seed"): [(0.1,)]}, "tuple of 2 values"),
        ({"lr": [0.1], ("lr", "seed"): [(0.1, 0)]}, "lr is in two axes"),
        ({"n": [4]}, "both an argument and in over"),
        ({1: [4]}, "Each key of over"),
        (None, "over must be a dict"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_bad_grid_is_refused_before_any_run(tmp_path, over, message):
    model = None if "model" in (over or {}) else "logreg"
    with pytest.raises(ValueError, match=message):
        experiments.sweep(model, DATA, DATA, over=over, folder=tmp_path, **TINY)
    assert not list(tmp_path.iterdir())


def test_values_that_a_loop_has_bound_late_are_refused():
    problems, noisy, models, methods = {}, {}, [], []
    for spread in (1, 10):
        b = spread * X[:4]

        def loss(x, i):
            return (x - b[i]).square().sum()  # noqa: B023

        problems[f"spread {spread}"] = gossip.Problem(loss, 4, torch.zeros(3), optimum=b.mean(0))
        noisy[spread] = gossip.Problem(loss, 4, torch.zeros(3), noise=spread)
        models.append(lambda: torch.nn.Linear(3, spread))  # noqa: B023
        methods.append(gossip.DPSGD(lambda parameters: torch.optim.SGD(parameters, 1 / spread)))  # noqa: B023
    with pytest.raises(ValueError, match="model=spread 1 and model=spread 10 have the same code.*make_problem"):
        experiments.sweep(over={"model": problems})
    for over in ({"model": models}, {"algorithm": methods}):
        with pytest.raises(ValueError, match="#1 and .* #2 have the same code"):
            list_points(over, {}, "")

    def make(b):
        return gossip.Problem(lambda x, i: (x - b[i]).square().sum(), 4, torch.zeros(3))

    bound = [gossip.Problem(lambda x, i, k=k: (x - k).square().sum(), 4, torch.zeros(3)) for k in (1, 2)]
    for values in (noisy, bound, [make(X), make(2 * X)], {"a": models[0], "b": models[0]}):
        assert len(list_points({"model": values}, {}, "")) == 2
    assert len(list_points({("seed", "model"): list(enumerate(models))}, {}, "")) == 2


def test_costs_with_equal_links_differ_only_in_their_work():
    works = [gossip.work.Constant(1.0), gossip.work.Exponential(0.1), gossip.work.Slow()]
    costs = [gossip.Cost(work, gossip.Links(latency=0.01, bandwidth=1e6)) for work in works]
    costs.append(gossip.Cost(works[1], gossip.Links(latency=0.02, bandwidth=1e6)))
    runs = experiments.sweep(task="quadratic", over={"cost": costs}, n=4, rounds=1, folder=None, progress=False)
    same, other = (experiments.compare(each, by="cost.work", figure=False) for each in (runs[:3], runs[::3]))
    assert [row["label"] for row in same.rows] == ["Constant", "Exponential", "Slow"]
    assert not [note for note in same.notes if "differ in" in note]
    assert set(re.findall(r"cost\.links[.\w]*", " ".join(other.notes))) == {"cost.links.latency"}


def test_objects_that_cannot_be_copied_are_refused_before_any_run(tmp_path):
    losses = (loss for loss in [torch.nn.functional.cross_entropy])
    arguments = {"loss": lambda *batch: next(losses)(*batch), "n_jobs": 2, "folder": tmp_path}
    with pytest.raises(ValueError, match="Pass n_jobs=1"):
        experiments.sweep("logreg", DATA, DATA, over={"seed": [0, 1]}, **arguments, **TINY)
    assert not list(tmp_path.iterdir())


def test_the_callable_module_shows_the_functions_arguments():
    assert "over" in inspect.signature(experiments.sweep).parameters


@pytest.mark.integration
def test_each_run_equals_the_single_call_under_one_bar(tmp_path, capsys):
    algorithms = ["dpsgd", "choco", "adpsgd"]
    common = {"scheduler": "cosine", "weight_decay": 0.01, "seed": 1, "folder": tmp_path, **TINY}
    runs = experiments.sweep("logreg", DATA, DATA, over={"algorithm": algorithms}, **common)
    printed = capsys.readouterr().err
    assert "sweep: 100%" in printed
    assert "rounds:" not in printed
    for run, algorithm in zip(runs, algorithms, strict=True):
        alone = experiments.run("logreg", DATA, DATA, algorithm=algorithm, **common)
        assert torch.equal(run.models, alone.models)
        assert run.config == alone.config


@pytest.mark.integration
def test_a_failed_run_loses_no_other(tmp_path, caplog):
    runs = experiments.sweep("logreg", DATA, DATA, over={"lr": [-1, 0.1]}, folder=tmp_path, progress=False, **TINY)
    assert [run.config["optimizer"]["lr"] for run in runs] == [0.1]
    assert list(runs.failures) == [runs.folder / "0"]
    assert "The run with lr=-1 has failed" in caplog.text
    assert records.read(runs.folder / "0").status["status"] == "failed"
    with pytest.raises(RuntimeError, match="All 1 runs have failed. The first was lr=-1"):
        experiments.sweep("logreg", DATA, DATA, over={"lr": [-1]}, folder=tmp_path, progress=False, **TINY)


@pytest.mark.integration
def test_without_a_folder_the_records_go_with_the_last_result():
    run = experiments.sweep("logreg", DATA, DATA, over={"seed": [0]}, folder=None, progress=False, **TINY)[0]
    gc.collect()
    folder = run.folder
    assert folder.exists()
    del run
    gc.collect()
    assert not folder.parent.exists()


@pytest.mark.integration
def test_an_interrupt_names_the_folder_with_the_finished_runs(tmp_path):
    def interrupt():
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt) as stop:
        experiments.sweep(None, DATA, DATA, over={"model": ["logreg", interrupt]}, folder=tmp_path, **TINY)
    [folder] = tmp_path.glob("*/*")
    assert str(folder) in stop.value.__notes__[-1]
    assert records.read(folder / "0").complete


@pytest.mark.integration
def test_names_replace_the_classes_of_components_and_compare_takes_the_axes_as_spelt(tmp_path):
    over = {"optimizer": {"plain": torch.optim.SGD, "Adam": torch.optim.Adam}, "weight_decay": [0.1, 0.2]}
    runs = experiments.sweep("logreg", DATA, DATA, over=over | {"num_rounds": [2]}, n=4, folder=tmp_path)

    def list_rows(**options):
        return [row["label"] for row in experiments.compare(runs, figure=False, **options).rows]

    assert list_rows() == [f"dpsgd {name} weight_decay={decay}" for name in ("plain", "Adam") for decay in (0.1, 0.2)]
    assert list_rows(tuned="weight_decay", where={"num_rounds": 2}) == ["dpsgd plain", "dpsgd Adam"]
    table = experiments.compare(runs, columns="optimizer", tuned="weight_decay", figure=False)
    assert str(table).splitlines()[1].split() == ["algorithm", "plain", "Adam"]


@pytest.mark.integration
def test_results_name_their_axes_and_point_to_load(tmp_path, caplog):
    data = X, X.sum(1)
    runs = experiments.sweep("logreg", data, data, over={"lr": [0.1, 1e30], "seed": [2]}, folder=tmp_path, **TINY)
    assert "(lr=0.1 seed=2)" in repr(runs[0])
    assert len(re.findall(r"The run with lr=1e\+30 seed=2 diverged.*lower optimizer.lr", caplog.text)) == 1
    with pytest.raises(ValueError, match="has diverged"):
        runs[1].worker_model(0)
    with pytest.raises(AttributeError, match=r"experiments\.load"):
        runs.to_pandas()
    with pytest.raises(TypeError, match=r"experiments\.load"):
        runs["lr"]
    assert torch.equal(pickle.loads(pickle.dumps(runs))[0].model(X), runs[0].model(X))

    table = pd.DataFrame(runs, columns=["run"])
    table.loc[0, "run"] = runs[1]
    assert table["run"][0] is runs[1]
    run = runs[0]
    for names in (run, pd.DataFrame(run)[0], pd.DataFrame(columns=run), run.history[run]):
        assert list(names) == run.keys()
    assert pd.Index(["round", "other"]).isin(run).tolist() == [True, False]


@pytest.mark.integration
def test_the_model_of_a_result_follows_an_edit_of_its_models():
    data = X, X.sum(1)
    (run,) = experiments.sweep("logreg", data, data, over={"seed": [0]}, folder=None, **TINY)
    run.models.fill_(3)
    assert all((parameter == 3).all() for parameter in run.model.parameters())


@pytest.mark.integration
def test_a_graph_of_a_fixed_size_sets_n(tmp_path):
    (tmp_path / "edges.txt").write_text("0 1\n1 2\n2 0\n")
    over = [
        {"graph": ["karate", "ring"]},
        {"topology": ["file"], "path": [str(tmp_path / "edges.txt")], "algorithm": ["dpsgd", "allreduce"]},
        {"graph": ["karate"], "schedule": ["one_peer_exponential"]},  # which ignores the graph
    ]
    runs = experiments.sweep(task="quadratic", over=over, rounds=1, folder=None)
    assert [len(run.models) for run in runs] == [34, 16, 3, 16, 16]
    with pytest.raises(ValueError, match="n=16, but the schedule connects 34"):
        experiments.run(task="quadratic", graph="karate", n=16, folder=None)
