"""A `gossip.Problem` and other task objects in `experiments.run`, in sweeps, and in the command as `task=FILE.py:NAME`."""

import sys
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pandas as pd
import pytest
import scipy.sparse
import torch

import experiments
import gossip
import graphs
from experiments import train, tune
from experiments.config.options import make_config
from experiments.record import records
from experiments.record.evaluation.metric_names import read_direction
from experiments.runners.building import build
from gossip.utils import native
from tests.support import under_torchrun
from tests.support.replay import count_ordinary_rounds

SOURCE = """
import gossip, torch

B = torch.arange(12.0, dtype=torch.float64).view(4, 3).sin()

def make(n, scale=1.0, common=False):
    b = B[[0] * n] if common else B[:n]
    loss = lambda x, i: scale * (x - b[i]).square().sum() / 2
    return gossip.Problem(loss, n, torch.zeros(3).double(), optimum=b.mean(0), noise=0.1)

problem = make(4)

def drawn(n):
    b = torch.randn(n, 3)
    return gossip.Problem(lambda x, i: (x - b[i]).square().sum(), n, torch.zeros(3))

def loss(x, i):
    return x.sum()

class Line:
    def __init__(self, shift=0.0):
        self.n, self.b = 3, torch.arange(3.0)[:, None] + shift
    def initial(self):
        return torch.zeros(1)
    def gradient(self, x, workers, step):
        return x - self.b[workers], (x - self.b[workers]).square().sum(1) / 2
    def evaluate(self, x):
        return {"error": (x - self.b.mean()).abs().sum(1)}
"""
MINE = {"__name__": "__main__"}
exec(SOURCE, MINE)
PROBLEM = MINE["problem"]
QUIET = {"rounds": 10, "folder": None, "progress": False}
DISTANCE = "eval/average/distance"


@pytest.fixture(autouse=True)
def file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("mine.py").write_text(SOURCE, encoding="utf-8")


def simulate(task=PROBLEM, algorithm=None, **options):
    *_, last = gossip.simulate(task, algorithm or gossip.DPSGD(), graphs.ring(task.n), 10, **options)
    return last.x


def test_a_run_equals_the_simulation_of_its_seed_and_has_no_note(capsys):
    result = experiments.run(PROBLEM, seed=3, keep_best="loss", **QUIET)
    assert result.models.equal(simulate(seed=3))
    assert capsys.readouterr() == ("", "")
    assert not records.read(result.folder).notes
    assert result["eval/average/suboptimality"] == pytest.approx(result[DISTANCE] ** 2 / 2)
    for name in ("loss", "gradient_norm", "suboptimality", "distance"):
        assert read_direction(f"eval/average/{name}") == (False, True)
        assert result[f"eval/worst/{name}"] > result[f"eval/best/{name}"]
    assert "data: Problem(noise=0.1)\n  model: a vector of 3 parameters in float64, gradients by autograd\n" in str(
        result
    )


def test_independent_starts_lie_around_x0():
    problem = gossip.Problem(lambda x, i: 0, 2, torch.full((5000,), 3.0))
    starts = experiments.run(problem, init="independent", **QUIET | {"rounds": 0}).models
    torch.testing.assert_close(starts.cov(), torch.eye(2), rtol=0, atol=0.1)
    assert starts.mean().item() == pytest.approx(3, abs=0.05)


@pytest.mark.parametrize(("optimum", "is_wrong"), [(0.5, False), (0.501, False), (0.7, True)])
def test_a_run_that_ends_below_the_optimum_gets_a_caveat(optimum, is_wrong):
    problem = gossip.Problem(partial(shifted, 1), 2, [0.0], optimum=[optimum])
    result = experiments.run(problem, **QUIET | {"rounds": 50})
    assert ("the given optimum does not minimize the loss" in str(experiments.compare(result))) == is_wrong


def test_rounding_at_an_optimum_of_0_gets_no_caveat():
    problem = gossip.Problem(lambda x, i: x.square().sum(), 2, [1e-8], optimum=[1e-8])
    result = experiments.run(problem, **QUIET)
    assert result["eval/average/suboptimality"] < 0
    assert not records.read(result.folder).notes


@pytest.mark.skipif(native.compiler() is None, reason="needs a C++ compiler")
@pytest.mark.parametrize("task", [PROBLEM, pytest.param(MINE["Line"](), marks=pytest.mark.slow)])
def test_a_run_compiles_a_task_object(task):
    with count_ordinary_rounds() as ordinary:
        result = experiments.run(task, compile=True, seed=1, **QUIET)
    assert len(ordinary) <= 3
    torch.testing.assert_close(result.models, simulate(task, seed=1))


def test_a_resumed_run_continues_the_noise_and_refuses_another_problem():
    options = {"seed": 2, "folder": "runs", "progress": False}
    first = experiments.run(PROBLEM, rounds=4, checkpoint_every=4, **options)
    resumed = experiments.run(MINE["make"](4), rounds=10, resume=str(first.folder), **options)
    assert resumed.models.equal(simulate(seed=2))
    with pytest.raises(ValueError, match=r"task\.loss"):
        experiments.run(MINE["make"](4, scale=2.0), rounds=10, resume=str(first.folder), **options)


def shifted(shift, x, i):
    return (x - shift * i).square().sum()


def test_problems_that_differ_in_one_argument_have_different_identities():
    def through(function):
        return lambda x, i: function(x - i).sum()

    changes = [
        {},
        {"loss": partial(shifted, 2)},
        {"loss": through(torch.square)},
        {"loss": through(torch.abs)},
        {"x0": [1.0]},
        {"noise": 0.1},
        {"optimum": [0.5]},
        {"optimum": [0.7]},
        {"gradient": lambda x, i: x},
    ]
    problems = [gossip.Problem(**{"loss": partial(shifted, 1), "n": 2, "x0": [0.0]} | each) for each in changes]
    results = [experiments.run(problem, **QUIET | {"rounds": 0}) for problem in problems]
    assert len({records.read(result.folder).setting for result in results}) == len(changes)


def test_rounding_errors_of_the_optimum_do_not_change_the_identity():
    problems = [gossip.Problem(partial(shifted, 1), 2, [0.0], optimum=[value]) for value in (0.5, 0.500001)]
    results = [experiments.run(problem, **QUIET | {"rounds": 0}) for problem in problems]
    assert len({records.read(result.folder).setting for result in results}) == 1


def count_runs(results):
    return [len(runs) for runs in experiments.compare(results).members.values()]


def test_runs_on_other_global_data_are_told_apart():
    namespace = {"__name__": "__main__"}
    loss = eval("lambda x, i: (x - targets[i]).square().sum()", namespace)
    results = []
    for last in (0.0, 5.0):
        namespace["targets"] = [torch.zeros(2)] * 9 + [torch.full((2,), last)]
        results += experiments.sweep(gossip.Problem(loss, 10, [0, 0]), over={"seed": [0, 1]}, **QUIET | {"rounds": 1})
    assert count_runs(results) == [2, 2]
    assert "older" not in str(experiments.compare(results))


@pytest.mark.parametrize("to_sparse", [scipy.sparse.csr_array, scipy.sparse.coo_matrix, torch.Tensor.to_sparse])
def test_runs_on_other_sparse_data_are_told_apart(to_sparse):
    def make(dense):
        loss = eval("lambda x, i: (A[i] @ x)[0]", {"__name__": "__main__", "A": [to_sparse(dense)] * 2})
        return gossip.Problem(loss, 2, [1.0, 2.0, 3.0], gradient=lambda x, i: x)

    matrices = torch.eye(3), torch.eye(3).flip(0)
    runs = [experiments.run(make(each), seed=seed, **QUIET | {"rounds": 1}) for each in matrices for seed in (0, 1)]
    assert count_runs(runs) == [2, 2]
    assert "older" not in str(experiments.compare(runs))


@pytest.mark.parametrize(
    "wrap",
    [
        pd.Series,
        lambda values: pd.DataFrame(dict.fromkeys(range(5), values * 500)),  # every other row differs
        lambda values: [pd.DataFrame({"a": values, "b": [[0], []]})],
        lambda values: pd.Series([np.pad(values, 1000)]),  # the array's text leaves out its middle
        lambda values: pd.Series([torch.tensor(values), torch.zeros(2)]),
    ],
)
def test_runs_on_other_tables_are_told_apart(wrap):
    def make(values):
        loss = eval("lambda x, i: len(table) * x.sum()", {"__name__": "__main__", "table": wrap(values)})
        return gossip.Problem(loss, 2, [1.0])

    seeds_and_values = enumerate([[1.0, 2.0], [1.0, 2.0], [1.0, 3.0], [1.0, 3.0]])
    runs = [experiments.run(make(values), seed=seed, **QUIET | {"rounds": 1}) for seed, values in seeds_and_values]
    assert count_runs(runs) == [2, 2]


def test_problems_whose_optimum_follows_an_argument_are_labelled_by_it():
    def make(shift):
        return gossip.Problem(lambda x, i: (x - shift).square().sum(), 2, [0.0], optimum=[shift])

    runs = experiments.sweep(over={"model": [make(1.0), make(2.0)]}, **QUIET | {"rounds": 1})
    assert [row["label"] for row in experiments.compare(runs).rows] == ["dpsgd shift=1", "dpsgd shift=2"]


def test_a_comparison_does_not_call_the_distance_of_the_optimum_its_value():
    problems = {str(b): gossip.Problem(partial(shifted, b), 2, [1.0], optimum=[b]) for b in (3, 5)}
    results = experiments.sweep(over={"model": problems}, **QUIET | {"rounds": 1})
    assert "task.initial_distance (2 for" in str(experiments.compare(results))


@pytest.mark.parametrize("n_jobs", [1, pytest.param(2, marks=pytest.mark.slow)])
def test_a_sweep_has_a_row_for_each_problem_and_new_noise_for_each_seed(n_jobs):
    problems = [MINE["make"](4, scale) for scale in (1.0, 2.0)]
    results = experiments.sweep(over={"model": problems, "seed": [0, 1]}, n_jobs=n_jobs, **QUIET)
    expected = [simulate(problem, seed=seed) for problem in problems for seed in (0, 1)]
    torch.testing.assert_close([result.models for result in results], expected)
    assert count_runs(results) == [2, 2]
    assert "suboptimality" in str(experiments.compare(results)).splitlines()[0]


@pytest.mark.parametrize(
    ("task", "options", "message"),
    [
        (SimpleNamespace(initial=0, gradient=0), {"n": 4}, r"lacks n, evaluate\..*gossip\.Problem"),
        (SimpleNamespace(initial=0, gradient=0, evaluate=0), {}, r"lacks n\..*gossip\.Problem"),
        (MINE["Line"], {}, "is the class Line. Pass an instance"),
        (PROBLEM, {"graph": graphs.ring(5)}, "the task has 4 workers. Leave out n, and use a graph of 4"),
        (None, {"task": PROBLEM}, "A task object is the first argument, model"),
        (PROBLEM, {"evaluate_objective": True}, "always records its objective"),
        (PROBLEM, {"metrics": {"size": torch.norm}}, "A Problem takes its metrics itself"),
    ],
)
def test_a_wrong_task_object_gets_an_error_that_names_the_cause(task, options, message):
    with pytest.raises((TypeError, ValueError), match=message):
        experiments.run(task, **QUIET, **options)


@pytest.mark.parametrize(
    ("overrides", "task"),
    [
        ("task=mine.py:problem", PROBLEM),
        ("task=mine.py:make n=3 task.scale=2", MINE["make"](3, 2)),
        ("task=mine.py:Line task.shift=2", MINE["Line"](2)),
    ],
)
def test_the_command_takes_a_task_or_what_makes_one(overrides, task, tmp_path):
    config = make_config([*overrides.split(), "seed=5", "rounds=10", "track=off", "progress=false"])
    assert train.run(config, tmp_path / "run", keep=1)[-1].equal(simulate(task, seed=5))
    assert records.read(tmp_path / "run").header["sources"] == {"mine.py": SOURCE}


def test_a_run_takes_the_number_of_workers_from_a_named_problem():
    assert experiments.run(task="mine.py:problem", seed=5, **QUIET).models.equal(simulate(seed=5))
    assert len(experiments.run(task="mine.py:drawn", **QUIET).models) == 16


@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        ("task=mine.py:B", "lacks n, initial, gradient, evaluate.*task=python task.path"),
        ("task=mine.py:loss", r"takes \(x, i\).*gossip\.Problem\(loss, n, x0\)"),
        ("task=mine.py:problem n=5", "n=5, but the task has 4 workers. Leave out n"),
        ("task=mine.py:problem +task.noise=1", "is an object, so it has no option noise"),
        ("task=mine.py:Line +task.shfit=1", "shift"),
    ],
)
def test_the_command_refuses_a_wrong_task(overrides, message):
    with pytest.raises(Exception, match=message):
        build(make_config(overrides.split()))


def test_every_run_gets_the_same_data_from_a_function_that_draws_them():
    tasks = [build(make_config(["task=mine.py:drawn", f"seed={seed}"])).task for seed in (0, 0, 1)]
    assert len({task.evaluate(torch.zeros(1, 3))["loss"].item() for task in tasks}) == 1


def command(*words):
    sys.argv = ["train", "task=mine.py:problem", "seed=5", "rounds=10", "track=off", "hydra.run.dir=run", *words]
    train.cli()


def read_distance(folder):
    return float(records.read(folder / "run").columns[DISTANCE][-1])


@pytest.mark.integration
def test_torchrun_equals_the_simulation(tmp_path):
    outputs = under_torchrun(2, tmp_path, command, "launch=blocks", "dtype=float32")
    expected = (simulate(seed=5).mean(0) - MINE["B"].mean(0)).norm().item()
    assert read_distance(tmp_path) == pytest.approx(expected, rel=1e-9)
    assert "dtype=… has no effect, as mine.py:problem does not use it" in outputs[0]


def train_here(overrides, folder):
    return train.run(make_config([*overrides.split(), "seed=5", "track=off", "progress=false"]), folder / "run", keep=1)


@pytest.mark.slow
@pytest.mark.parametrize("launch", ["launch=workers", "launch=blocks launch.processes=2"])
def test_processes_equal_the_simulation(launch, tmp_path):
    torch.testing.assert_close(train_here(f"task=mine.py:problem rounds=10 {launch}", tmp_path)[-1], simulate(seed=5))


@pytest.mark.slow
def test_live_workers_approach_the_optimum(tmp_path):
    train_here("task=mine.py:make n=2 task.common=true rounds=300 launch=workers algorithm=adpsgd clock=live", tmp_path)
    assert read_distance(tmp_path) < 0.2  # from 1.2, and at any speeds, as the workers have one optimum


@pytest.mark.integration
def test_tune_finds_the_rate_and_does_not_warn_of_a_test_set():
    Path("plain.py").write_text("import gossip\np = gossip.Problem(lambda x, i: (x - 1).square().sum() / 2, 2, [0.0])")
    words = (
        "task=plain.py:p over={optimizer.lr:[0.01,0.5]} rounds=5 halving=false stress=false track=off jobs=1 out=tuned"
    )
    said = []
    assert tune.main(words.split(), said.append) == 0
    assert "optimizer.lr=0.5" in "".join(said)
    assert "test set" not in "".join(said)
