"""`experiments.sweep(…, resume=FOLDER)`."""

import gc
import json
import pickle
import signal
import sys
from functools import partial

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import experiments
import gossip
from experiments.data.tasks import own
from experiments.record import records
from tests.support import script

pytestmark = pytest.mark.integration

X = torch.randn(48, 3, generator=torch.Generator().manual_seed(0))
DATA = X, (X[:, 0] > 0).long()
TINY = {"n": 4, "rounds": 2, "batch": 4, "progress": False}
SCALE = 1.0


def scaled_loss(outputs, targets):
    return SCALE * nn.functional.cross_entropy(outputs, targets)


def sweep(over, **options):
    return experiments.sweep(**{"model": "logreg", "train": DATA, "test": DATA, **TINY, **options}, over=over)


def read_files(folder):
    return {file: file.read_bytes() for file in folder.rglob("*.json*")}


def drop_times(rows):
    return [{key: repr(value) for key, value in row.items() if key != "seconds"} for row in rows]  # NaN equals NaN


STUDY = """
import os, signal, sys, torch, experiments, gossip, graphs
from torch import nn

x = torch.randn(48, 3, generator=torch.Generator().manual_seed(0))
data = x, (x[:, 0] > 0).long()

def model():
    return nn.Sequential(nn.Linear(3, 4), nn.Dropout(0.2), nn.BatchNorm1d(4), nn.Linear(4, 2))

def drawn(n, seed, histograms):
    return graphs.erdos_renyi(n, 0.7, seed + int(histograms[0, 0]))

def study(**options):
    over = {"algorithm": ["dpsgd", "adpsgd", gossip.Choco(compressor=gossip.TopK(0.5))], "seed": [0, 1]}
    options |= dict(scheduler="cosine", weight_decay=0.01, evaluate_every=2, checkpoint_every=3, progress=False)
    return experiments.sweep(model, data, data, over=over, graph=drawn, n=4, batch=4, rounds=6, **options)
"""
KILLED = """
from experiments.record.writing import Writer

def die_after(method, name, round):
    original = getattr(Writer, method)
    def patched(self, *arguments):
        if self.folder.name == name and self.last.get("round") == round:
            os.kill(os.getpid(), signal.SIGKILL)
        return original(self, *arguments)
    setattr(Writer, method, patched)

os.chdir(sys.argv[1])
die_after(sys.argv[2], sys.argv[3], int(sys.argv[4]))
study(**({"resume": "runs/latest"} if os.path.exists("runs") else {}))
"""
COMPARED = """
import multiprocessing

multiprocessing.current_process()._config["daemon"] = False  # a real script may start processes
os.chdir(sys.argv[1])
results = study(resume="runs/latest", n_jobs=int(sys.argv[2])), study(folder="whole")
assert not results[0].failures, results[0].failures
values = lambda run: (run.rows, run.report, run.models, run.model.state_dict(), run.worker_model(1).state_dict())
torch.save([list(map(values, runs)) for runs in results], "results.pt")
"""


@pytest.mark.parametrize(
    ("kills", "n_jobs"),
    [(["log 1 0", "finish 2 6", "log 4 4"], 1), pytest.param(["log 2 4", "log 3 4"], 2, marks=pytest.mark.slow)],
    ids=["before a checkpoint, after the last, and between two", "two processes"],
)
def test_a_sweep_that_was_killed_equals_an_unbroken_one(kills, n_jobs, tmp_path):
    for kill in kills:
        code, output = script(STUDY + KILLED, tmp_path, str(tmp_path), *kill.split())
        assert code == -signal.SIGKILL, output
    finished = read_files(tmp_path / "runs/latest/0")
    code, output = script(STUDY + COMPARED, tmp_path, str(tmp_path), str(n_jobs))
    assert code == 0, output
    assert read_files(tmp_path / "runs/latest/0") == finished
    # Only a run without a checkpoint has started again.
    assert [file.parent.name for file in tmp_path.glob("runs/latest/*/cut.*")] == (["1"] if n_jobs == 1 else [])
    for (rows, report, *models), expected in zip(*torch.load(tmp_path / "results.pt"), strict=True):
        assert (drop_times(rows), report) == (drop_times(expected[0]), expected[1])
        torch.testing.assert_close(models, list(expected[2:]), rtol=0, atol=0)


def test_new_values_anywhere_on_an_axis_train_only_their_own_runs(tmp_path):
    choco = gossip.Choco(compressor=gossip.TopK(0.5))
    first = sweep({"algorithm": [choco], "lr": [0.1], "seed": [1]}, folder=tmp_path, graph="erdos_renyi", p=0.7)
    stored = read_files(first[0].folder)
    over = {"seed": [0, 1], "algorithm": [gossip.DPSGD(), choco], "lr": [0.1]}
    runs = sweep(over, resume=first.folder, graph="erdos_renyi", p=0.7)
    whole = sweep(over, folder=None, graph="erdos_renyi", p=0.7)
    assert [drop_times(run.rows) for run in runs] == [drop_times(run.rows) for run in whole]
    assert (runs.folder, runs[3].folder, read_files(first[0].folder)) == (first.folder, first[0].folder, stored)
    for source in (runs, runs.folder):
        assert [row["runs"] for row in experiments.compare(source, figure=False).rows] == [2, 2]

    again = sweep(over, resume=first.folder, graph="erdos_renyi", p=0.7)
    assert [run.folder for run in again] == [run.folder for run in runs]
    for ask in (lambda run: run.model, lambda run: run.models, lambda run: run.worker_model(0)):
        with pytest.raises(ValueError, match="checkpoint_every"):
            ask(again[0])
    assert dict(pickle.loads(pickle.dumps(again[0]))) == dict(runs[0])


@pytest.mark.parametrize(("before", "now"), [(1, 1.0), (1.0, 1)])
def test_a_whole_rate_may_change_its_spelling(before, now, tmp_path):
    first = sweep({"lr": [before], "seed": [0]}, folder=tmp_path)
    runs = sweep({"lr": [0.1, now], "seed": [0, 1]}, resume=first.folder)
    assert runs[2].folder == first[0].folder
    assert [row["runs"] for row in experiments.compare(runs, figure=False).rows] == [2, 2]


def test_an_argument_may_become_an_axis_and_a_temporary_folder_stays():
    runs = sweep({"lr": [0.1]}, folder=None, clip=1.0)
    runs = sweep({"lr": [0.1], "clip": [1.0, 2.0], "seed": range(2)}, folder=None, resume=runs.folder)
    gc.collect()
    assert len(records.find(runs.folder)) == 4
    assert [row["runs"] for row in experiments.compare(runs, figure=False).rows] == [2, 2]


@pytest.fixture(scope="module")
def stored(tmp_path_factory):
    return sweep({"lr": [0.1, 0.3], "seed": [0, 1]}, loss=scaled_loss, folder=tmp_path_factory.mktemp("runs")).folder


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"train": (X + 1, DATA[1])}, r"task\.data=\w+ before"),
        ({"validation": DATA}, "task.validation.* before"),
        ({"model": "mlp"}, "task.model=logreg before and mlp now"),
        ({"rounds": 3}, "rounds=2 before and 3 now"),
        ({"graph": "star"}, "graphs.ring before and graphs.star now"),
        ({"labels": {"site": "b"}}, "labels={} before"),
        ({"SCALE": 2.0}, "loss.SCALE=1.0 before and 2.0 now"),
        ({"over": {"lr": [0.1, 0.2], "seed": [0, 1]}}, "lr=0.3 before and 0.2 now"),
        ({"over": {"lr": [0.1, 0.3], "seed": [0, 2]}}, "seed=1 before and 2 now"),
        ({"over": {"lr": [0.1, 0.3], "seed": [0]}}, "over lacks the values of the run in"),
    ],
    ids=lambda value: "" if isinstance(value, str) else next(iter(value)),
)
def test_a_difference_is_named_and_nothing_is_written(stored, changes, message, monkeypatch):
    options = {"over": {"lr": [0.1, 0.3], "seed": range(3)}, "loss": scaled_loss, "resume": stored, **changes}
    monkeypatch.setattr(sys.modules[__name__], "SCALE", options.pop("SCALE", 1.0))
    before = read_files(stored)
    with pytest.raises(ValueError, match=message):
        sweep(**options)
    assert read_files(stored) == before


def test_other_data_inside_a_problem_or_a_task_are_refused(tmp_path):
    def make_problem(b):
        return gossip.Problem(lambda x, i: (x - b[i]).square().sum(), 4, torch.zeros(3))

    def make_task(x):
        return own.of("logreg", TensorDataset(x, DATA[1]), TensorDataset(*DATA), 4)

    def make_validated(x):
        return own.of("logreg", DATA, DATA, 4, validation=(x, DATA[1]))

    for make in (make_problem, make_task, make_validated):
        call = partial(experiments.sweep, over={"seed": [0]}, rounds=1, progress=False, folder=tmp_path)
        first = call(task := make(X))
        for same in (task, make(X)):
            assert call(same, resume=first.folder)[0].folder == first[0].folder
        with pytest.raises(ValueError, match="would differ"):
            call(make(X + 1), resume=first.folder)


def test_a_failed_run_is_tried_again_and_its_value_may_be_replaced(tmp_path):
    first = sweep({"lr": [0.1, -1.0]}, folder=tmp_path)
    assert list(sweep({"lr": [0.1, -1.0]}, resume=first.folder).failures) == [first.folder / "1"]
    mended = sweep({"lr": [0.1, 0.2]}, resume=first.folder)
    assert ([run.folder.name for run in mended], mended.failures) == (["0", "1"], {})


def test_resume_needs_the_folder_of_a_sweep_from_python(tmp_path):
    for resume in (True, tmp_path / "missing"):
        with pytest.raises(ValueError, match="resume must be the folder of a sweep"):
            sweep({"seed": [0]}, resume=resume)
    (tmp_path / records.SWEEP).write_text(json.dumps({"overrides": ["seed=0,1"]}))
    with pytest.raises(ValueError, match="a sweep of the command"):
        sweep({"seed": [0]}, resume=tmp_path)


@pytest.mark.parametrize(
    "options",
    [
        {"final_average": True, "overlap": True},
        {"overlap": True, "local_steps": 2},
        {"stop": "loss:10"},
        {"algorithm": "sgp", "faults": gossip.faults.Kill(3, round=1)},
        {"algorithm": "adpsgd", "clock": "live", "cost": "lan"},
        {"algorithm": "fedavg", "algorithm.count": 2},
        {"algorithm": "choco", "compressor": "topk", "gamma": "auto", "budget": "megabytes:0.0005"},
    ],
    ids=lambda options: " ".join(options),
)
def test_a_reused_run_has_the_models_with_which_it_ended(options, tmp_path):
    first = sweep({"seed": [1]}, folder=tmp_path, checkpoint_every=5, **options)
    before = read_files(tmp_path)
    (run,) = sweep({"seed": [1]}, resume=first.folder, **options)
    torch.testing.assert_close(run.models, first[0].models, rtol=0, atol=0, equal_nan=True)
    torch.testing.assert_close(run.model.state_dict(), first[0].model.state_dict(), rtol=0, atol=0)
    assert read_files(tmp_path) == before
