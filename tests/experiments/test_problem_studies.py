"""Problems with minibatches and starts, and functions that make problems, in runs, resumes, processes, sweeps and tables."""

import random
import re
import shutil
from enum import Enum
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch

import experiments
import gossip
import graphs
from experiments import train, watch
from experiments.config.options import make_config
from experiments.data.heterogeneity import heterogeneity
from experiments.record import records
from experiments.runners import timing
from experiments.runners.building import build
from gossip import Problem
from tests.support import sampled_problems, slow_unless
from tests.support.sampled_problems import FORMS, RING, SEED, STARTS, UNEQUAL, M, N, Twin, family, make

pytestmark = pytest.mark.integration

FILE = sampled_problems.__file__
QUIET = {"rounds": 6, "folder": None, "progress": False}
UNRANKED = "the rows solve different problems, so they are not ranked"
assert_same = partial(np.testing.assert_allclose, rtol=0, atol=1e-11)

DECAYS = {"scheduler": "cosine", "weight_decay": 0.1}
METHODS = {"dpsgd": {}, "choco": {"algorithm": "choco", "compressor": "sign"}, "adpsgd": {"algorithm": "adpsgd"}}
CLOCKS = "adaptive", "asynchronous", "hybrid", "live", "paced", "swarm"
SETTINGS = {
    **{name: method | DECAYS for name, method in METHODS.items()},
    **{
        f"{name}-{fault}": method | {"faults": fault}
        for name, method in METHODS.items()
        for fault in ("kill", "rejoin")
    },
    **{clock: {"algorithm": "adpsgd", "clock": clock, "cost": "stragglers"} for clock in CLOCKS},
    "accumulate": {"accumulate": 2, "local_steps": 2},
    "fedavg": {"algorithm": "fedavg"},
}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def run(task=None, /, **options):
    return experiments.run(task, **QUIET | {"seed": SEED} | options)


def sweep(task=None, /, **options):
    return experiments.sweep(task, **QUIET | {"rounds": 2} | options)


def compare(runs, **options):
    """Return the number of runs in each row, and the text of the table with its notes."""
    found = experiments.compare(runs, figure=False, **options)
    return sorted(map(len, found.members.values())), str(found)


def cross(settings):
    """Pair each setting with each form. All pairs but one for each setting are slow."""
    return [
        slow_unless(j == k % len(FORMS), form, setting)
        for k, setting in enumerate(settings)
        for j, form in enumerate(FORMS)
    ]


@pytest.mark.parametrize(("form", "setting"), cross(SETTINGS))
def test_a_run_has_the_models_and_metrics_of_its_numpy_twin(form, setting):
    options = SETTINGS[setting] | {"evaluate_every": 3}
    found = run(make(form), **options)
    expected = run(Twin(form), init="independent", **options)
    assert_same(found.models, expected.models)
    for ours, theirs in zip(found.rows, expected.rows, strict=True):
        keys = [key for key in theirs if key.startswith("eval/") and (form != "no_loss" or key.endswith("size"))]
        if "weight_decay" in options:  # only a Problem's gradient counts it, as test_optimum.py checks
            keys = [key for key in keys if not key.endswith("gradient_norm")]
        assert_same([ours[key] for key in keys], [theirs[key] for key in keys])


@pytest.mark.parametrize(("form", "method"), cross(METHODS))
def test_a_resumed_run_continues_the_draws(form, method):
    first = run(make(form), rounds=3, checkpoint_every=3, folder="runs", **METHODS[method])
    resumed = run(make(form), resume=first.folder, **METHODS[method])
    whole = run(make(form), **METHODS[method])
    assert resumed.models.equal(whole.models)
    assert resumed["gradients"] == whole["gradients"]


@pytest.mark.parametrize(
    ("changes", "key"),
    [({"batch": 3}, "task.batch"), ({"samples": 5}, "task.worker_samples"), ({"x0": STARTS[::-1].copy()}, "task.x0")],
)
def test_a_resume_refuses_other_batches_or_starts(changes, key):
    first = run(make(), rounds=1, checkpoint_every=1, folder="runs")
    with pytest.raises(ValueError, match=key):
        run(make(**changes), resume=first.folder)


def test_a_resume_needs_the_functions_arguments():
    first = run(family, n=N, kappa=2, rounds=3, checkpoint_every=3, folder="runs")
    assert run(family, n=N, kappa=2, resume=first.folder).models.equal(run(family, n=N, kappa=2).models)
    with pytest.raises(ValueError, match=r"task\.kappa"):
        run(family, n=N, kappa=3, resume=first.folder)


@pytest.mark.parametrize("source", ["problem", "lambda: problem"])
def test_a_resume_names_a_global_value_that_has_changed(source, capsys):
    namespace = {"__name__": "__main__", "RIDGE": 0.1, "Problem": Problem}
    text = source.replace("problem", "Problem(lambda x, i: RIDGE * (x - i).square().sum(), 2, [0.0])")
    first = run(eval(text, namespace), rounds=1, checkpoint_every=1, folder="runs")
    namespace["RIDGE"] = 0.2
    assert run(eval(text, namespace), resume=first.folder)["round"] == 6
    assert "RIDGE=0.1 before and 0.2 now" in "".join(capsys.readouterr())


def train_in_processes(words):
    overrides = [f"task={FILE}:named", *words.split(), f"seed={SEED}", "track=off", "progress=false"]
    return train.run(make_config(overrides), Path("run"), keep=1), records.read(Path("run"))


@pytest.mark.parametrize(
    ("form", "method", "launch"),
    [
        ("unequal", "choco", "launch=blocks launch.processes=2"),
        slow_unless(False, "no_loss", "dpsgd", "launch=blocks launch.processes=2"),
        slow_unless(False, "numpy", "dpsgd", "launch=workers"),
    ],
)
def test_processes_have_the_models_and_metrics_of_one(form, method, launch):
    options = " ".join(f"{key}={value}" for key, value in METHODS[method].items())
    models, record = train_in_processes(f"task.form={form} rounds=6 {options} {launch}")
    expected = run(make(form), **METHODS[method])
    assert_same(models[-1], expected.models)
    for key in filter(lambda key: key.startswith("eval/") or key == "gradients", expected.rows[-1]):
        assert_same(record.rows[-1][key], expected.rows[-1][key])


@pytest.mark.slow
@pytest.mark.parametrize("method", ["algorithm=adpsgd", "algorithm=choco compressor=sign"])
def test_live_workers_begin_at_their_starts_and_finish(method):
    _, record = train_in_processes(f"rounds=200 optimizer.lr=0.01 launch=workers clock=live {method}")
    assert_same(record.rows[0]["eval/worst/loss"], Twin().evaluate(torch.from_numpy(STARTS))["loss"].max())
    assert record.complete


@pytest.mark.slow
def test_live_workers_need_no_loss():
    _, record = train_in_processes("task.form=no_loss rounds=50 launch=workers clock=live algorithm=adpsgd")
    assert record.complete


def test_the_heterogeneity_needs_no_loss():
    assert heterogeneity(make("no_loss")) == pytest.approx(heterogeneity(make()))


def test_steps_are_timed_without_a_loss():
    setup = build(make_config([f"task={FILE}:named", "task.form=no_loss"]))
    assert len(timing.steps(setup, 0, seconds=0)) == 10


class Full(gossip.Method):
    def round(self, s, run):
        s.x = run.mix(s.x) - run.lr * (run.grad(s.x) + run.grad(s.x, full=True))


def test_the_axes_count_samples():
    result = run(make("unequal"), algorithm=Full())
    assert (result["samples"], result["epoch"], result["gradients"]) == (6 * 2, 3, 6 * (2 + np.mean(UNEQUAL)))
    assert experiments.run(make(), epochs=2, folder=None, progress=False)["round"] == 2 * M // 2


def test_round_0_has_the_given_starts():
    assert_same(run(make(), rounds=0).models, STARTS)
    assert_same(run(make(), algorithm="allreduce", rounds=0).models, [STARTS.mean(0)] * N)
    with pytest.raises(ValueError, match="Leave out init=independent"):
        run(make(), init="independent")


@pytest.mark.parametrize("n_jobs", [1, 2])
def test_a_sweep_of_a_function_has_a_row_for_each_problem_and_ranks_only_within_it(n_jobs):
    over = {"task.kappa": [1, 10], "algorithm": ["dpsgd", "adpsgd"], "seed": [0, 1]}
    runs = sweep(family, over=over, n=N, n_jobs=n_jobs)
    assert runs[-1].models.equal(run(family(10, N, 1), algorithm="adpsgd", seed=1, rounds=2).models)
    sizes, text = compare(runs)
    assert sizes == [2] * 4
    assert "dpsgd family kappa=10" in text
    assert UNRANKED in text
    assert "leads" not in text
    for text in (compare(runs, columns="task.kappa")[1], compare(runs[:4])[1]):
        assert "different" not in text
        assert "leads" in text


@pytest.mark.slow
def test_other_processes_get_finished_problems():
    runs = sweep(over={"model": [make(form) for form in FORMS]}, n_jobs=2, seed=SEED)
    for result, form in zip(runs, FORMS, strict=True):
        assert result.models.equal(run(make(form), rounds=2).models)


def test_a_named_function_has_the_rows_of_the_function_itself():
    named, direct = (
        sweep(function, over={"task.kappa": [1, 10], "seed": [0, 1]}, n=N, **options)
        for function, options in ((None, {"task": f"{FILE}:family"}), (family, {}))
    )
    assert_same([result.models for result in named], [result.models for result in direct])
    assert compare(named) == compare(direct)


def penalized(weight, batch=1):
    """At its start, the loss and the gradient do not depend on the weight."""
    return Problem(lambda x, i, j: (x - j).square() + weight * x.square(), 2, [0.0], samples=3, batch=batch)


def test_problems_that_agree_at_the_start_are_not_ranked_but_their_batches_are():
    runs = sweep(penalized, over={"task.weight": [0.1, 1], "task.batch": [1, 2], "seed": [0, 1]})
    assert UNRANKED in compare(runs)[1]
    assert "leads" in compare(runs[:4])[1]
    assert "tuning has picked the easiest" in compare(runs, tuned="task.weight")[1]
    sizes, text = compare(runs, tuned="task.batch")
    assert sizes == [2, 2]
    assert "easiest" not in text


def test_an_argument_that_varies_with_the_seed_keeps_the_ranking():
    over = {"lr": [0.1, 0.2], ("seed", "task.weight"): [(0, 0.1), (1, 0.2)]}
    sizes, text = compare(sweep(penalized, over=over))
    assert sizes == [2, 2]
    assert UNRANKED not in text


def test_tuning_keeps_the_best_rate_of_each_problem():
    runs = sweep(family, over={"task.kappa": [1, 10], "lr": [1e-3, 0.3], "seed": [0, 1]}, n=N, **{"task.batch": None})
    found = experiments.compare(runs, tuned="lr", figure=False)
    kept = {member.folder for members in found.members.values() for member in members}
    assert kept == {result.folder for result in (*runs[2:4], *runs[6:])}
    assert "began with different losses" not in str(found)


class Agent:
    def __init__(self, points):
        self.points = points


def test_data_that_no_hash_covers_get_a_caveat_by_their_first_loss():
    def hide(scale):
        agents = [Agent(scale * torch.ones(1)) for _ in range(10)]
        return Problem(lambda x, i: (x - agents[i].points).square().sum(), 10, [0.0])

    first = run(hide(1), rounds=1)
    assert "began with different losses" in compare([first, run(hide(3), rounds=1, seed=0)])[1]
    assert UNRANKED in compare([first, run(hide(3), rounds=1, algorithm="extra")])[1]
    same = [run(hide(1), rounds=1, seed=seed, init=init) for seed, init in enumerate(["common", *["independent"] * 2])]
    assert not re.search("different (losses|problems)", compare([first, *same])[1])


def test_a_function_gets_torchs_dtypes_as_they_are():
    def line(dtype=torch.float64):
        return Problem(lambda x, i: (x - i).square().sum(), 2, torch.zeros(1, dtype=dtype))

    runs = sweep(line, over={"task.dtype": [torch.float32, torch.float64]})
    assert [result.models.dtype for result in runs] == [torch.float32, torch.float64]
    sizes, text = compare([*runs, run(line, rounds=2)])
    assert sizes == [1, 2]
    assert "dtype=float32" in text


CELL = """
def make(n):
    def loss(x, i, j):
        calls[0] += 1
        return (x - j).square() + ridge * x @ x

    return Problem(loss, n, [0.0], samples=4, batch=BATCH)
"""


@pytest.mark.parametrize(
    ("edit", "difference"),
    [("ridge = 1.0", "ridge"), (CELL.replace("x @ x", "x.abs()"), "its code"), ("BATCH = 3", ""), ("", "")],
    ids=["penalty", "code", "batch", "counter"],
)
def test_rows_are_not_ranked_if_the_function_or_its_global_values_differ(edit, difference):
    notebook = {"__name__": "__main__", "Problem": Problem, "ridge": 0.1, "BATCH": 1, "calls": [0]}
    exec(CELL, notebook)
    first = run(notebook["make"], n=N)
    exec(edit, notebook)
    text = compare([first, run(notebook["make"], n=N, algorithm="gradient_tracking")])[1]
    assert "".join(re.findall("may solve different problems, .* differs in (.*), so they are not", text)) == difference
    assert ("not ranked" in text) == bool(difference)


def test_advice_on_a_sweep_from_python_names_no_command_and_works():
    options = {"n": N, "kappa": 2, "checkpoint_every": 2}
    runs = sweep(family, over={"seed": [0, 1]}, folder="short", **options)
    folder = runs[0].folder.parent
    with pytest.raises(FileNotFoundError, match="holds a sweep") as error:
        run(family, resume=str(folder), **options)
    over = eval(str(error.value).partition("over=")[2].removesuffix("."), {"runs": runs})
    longer = sweep(family, over=over, rounds=4, **options)
    assert longer[1].models.equal(run(family, seed=1, rounds=4, **options).models)

    shutil.rmtree(runs[1].folder)
    said = []
    watch.main([str(folder)], said.append)
    assert "nothing is running: to continue the sweep, repeat its call with resume=" in "".join(said)


Weight = Enum("Weight", ["light", "strong"])


@pytest.mark.parametrize("values", [[Path("light"), Path("strong")], list(Weight)])
def test_paths_and_enums_tell_problems_apart(values):
    runs = [
        run(lambda source: penalized(len(source.name)), source=each, seed=k, rounds=1) for k, each in enumerate(values)
    ]
    sizes, text = compare(runs)
    assert sizes == [1, 1]
    assert "source=strong" in text
    assert UNRANKED in text


def test_a_function_gets_the_number_of_workers_or_gives_it():
    assert len(run(partial(family, 2, n=3)).models) == 3
    assert len(run(lambda seed: family(1, 5, seed)).models) == 5
    assert len(run(family, kappa=1, graph=graphs.ring(6)).models) == 6


@pytest.mark.parametrize(
    ("function", "options", "message"),
    [
        (family, {}, "missing a required argument: 'kappa'"),
        (family, {"task.kapa": 1}, "unexpected keyword argument 'kapa'"),
        (lambda: torch.nn.Linear(2, 2), {}, "returned a Linear.*pass train and test"),
    ],
)
def test_a_wrong_function_gets_an_error_that_names_the_cause(function, options, message):
    with pytest.raises(ValueError, match=message):
        run(function, **options)


class Damped(gossip.Method):
    rho: float = 1.0

    def round(self, s, run):
        s.x = s.x + self.rho * (run.mix(s.x) - s.x)

    def metrics(self, s):
        return {"error": s.x.var(0).sum()}


def test_global_generators_follow_the_functions_seed_and_are_restored():
    def drawn():
        return Problem(None, N, np.array([torch.rand(()).item(), np.random.rand(), random.random()]))  # noqa: NPY002

    def start(function, **options):
        return run(function, algorithm=Damped(), rounds=0, **options).models[0]

    def read_generators():
        return gossip.rng.host_generators(), torch.get_rng_state().tolist()

    assert start(drawn, seed=1).equal(start(drawn, seed=2))
    before = read_generators()
    first, second = (start(lambda seed: drawn(), seed=seed) for seed in (1, 2))
    assert read_generators() == before
    assert (first != second).all()
    assert start(lambda seed: drawn(), seed=2, **{"task.seed": 1}).equal(first)


def test_a_methods_option_is_swept_and_tuned_without_a_loss():
    method = Damped(rho=0.9)
    runs = sweep(Problem(None, N, STARTS), over={"algorithm.rho": [0.2, 0.5]}, algorithm=method)
    for result, rho in zip(runs, (0.2, 0.5), strict=True):
        assert_same(result.models, np.linalg.matrix_power(np.eye(N) + rho * (RING - np.eye(N)), 2) @ STARTS)
    assert method.rho == 0.9
    tuned = experiments.compare(runs, y="algorithm/error", tuned="algorithm.rho", figure=False)
    assert [member.folder for members in tuned.members.values() for member in members] == [runs[1].folder]


@pytest.mark.parametrize(
    ("dtype", "spread", "is_reached"), [(torch.float32, 1, False), (torch.float64, 1, True), (torch.float32, 0, True)]
)
def test_a_target_below_the_rounding_of_the_loss_is_not_reached(dtype, spread, is_reached):
    centers = (1 + spread * torch.arange(4.0)).to(dtype)
    problem = Problem(lambda x, i: (x - centers[i]).square().sum() / 2, 4, centers[:1] * 0, optimum=centers.mean())
    result = run(problem, algorithm="gradient_tracking", graph="complete", lr=0.3, rounds=60, evaluate_every=4)
    for models in ("average", "mean", "worst", "best"):
        text = compare([result], y=f"eval/{models}/suboptimality", target=1e-11)[1]
        assert ("never" not in text) == is_reached
        assert ("Give x0 and the data in float64" not in text) == is_reached
        assert ("no target counts" not in text) == is_reached
    text = compare([result], y="suboptimality")[1]
    assert ("rounding error of the loss" in text) == bool(spread)
    assert "target" not in text


def test_l1_counts_in_the_suboptimality_and_the_optimum_gets_no_blame():
    problem = Problem(lambda x, i: (x - i - 1).square().sum() / 2, 4, np.zeros(1), optimum=[1.5])
    result = run(problem, algorithm="prox_dgd", l1=1.0, rounds=50)
    assert result.rows[0]["eval/average/suboptimality"] == pytest.approx(1.5**2 / 2)
    assert "does not minimize" not in compare([result])[1]


def test_a_problem_without_a_loss_keeps_its_distance():
    result = run(make("no_loss", metrics=None, optimum=STARTS[0]), algorithm="prox_dgd", l1=0.1, weight_decay=0.1)
    assert "eval/average/distance" in result


class OwnStart(gossip.Method):
    personalizes = True

    def start(self, s, run):
        s.x = s.previous = s.x + 10

    def round(self, s, run):
        s.previous = s.x
        s.x = run.mix(s.x) - run.lr * run.grad(s.x)

    def metrics(self, s):
        return {"step": (s.x - s.previous).norm()}


LINE = Problem(lambda x, i: (x - i).square().sum() / 2, 3, [0.0])


def test_a_start_that_moves_the_models_gets_no_false_point_or_note():
    first = run(LINE, algorithm=OwnStart(), evaluate_every=1, rounds=3, checkpoint_every=3, folder="runs")
    result = run(LINE, algorithm=OwnStart(), evaluate_every=1, resume=first.folder)
    assert ["algorithm/step" in row for row in result.rows[:2]] == [False, True]
    text = compare([result])[1]
    assert "twice its first value" not in text
    assert "personalized" in text
    assert "worker_tests" not in text


def test_a_loss_that_grows_after_such_a_start_gets_a_warning():
    assert "twice its first value" in compare([run(LINE, algorithm=OwnStart(), evaluate_every=1, lr=2.2)])[1]


def test_a_file_may_name_a_graph_object():
    Path("nets.py").write_text("import graphs\nPATH = graphs.path(4)\n", encoding="utf-8")
    assert run(make(), topology="nets.py:PATH").models.equal(run(make(), graph=graphs.path(4)).models)
