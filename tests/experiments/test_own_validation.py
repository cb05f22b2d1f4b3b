"""`validation=` with the user's own samples, in Python and in a task's file."""

from functools import partial

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, TensorDataset

import experiments
from experiments import tune
from experiments.data.partition import iid
from experiments.data.supervised.task import Supervised
from experiments.data.tasks import own
from experiments.record.reporting.setup import format_setup
from gossip import checkpoint

pytestmark = pytest.mark.integration
X = torch.randn(150, 4, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()
TRAIN, TEST = (X[:80], Y[:80]), (X[80:120], Y[80:120])
# The labels are reversed, so whatever chooses on these samples prefers the model that has learnt least.
VALIDATION = X[120:], 1 - Y[120:]
PAIRS = list(zip(*VALIDATION))
MODEL = partial(nn.Linear, 4, 2)
SMALL = {"n": 4, "batch": 8, "rounds": 6, "evaluate_every": 2, "progress": False}
VAL_LOSS = "eval/average/val_loss"
FILE = """
import torch
x = torch.randn(150, 4, generator=torch.Generator().manual_seed(0))
y = (x[:, 0] > 0).long()
train, test = (x[:80], y[:80]), (x[80:120], y[80:120])
def model():
    return torch.nn.Linear(4, 2)
"""


@pytest.fixture
def run(tmp_path):
    return partial(experiments.run, MODEL, TRAIN, TEST, folder=tmp_path, **SMALL)


def compute_loss(model):
    return pytest.approx(F.cross_entropy(model(VALIDATION[0]), VALIDATION[1]).item(), rel=1e-5)


@pytest.mark.parametrize("method", [{}, {"algorithm": "adpsgd"}, {"algorithm": "choco", "compressor": "block_sign"}])
def test_samples_are_measured_change_no_model_and_resume(run, method):
    run = partial(run, scheduler="cosine", weight_decay=0.01, **method)
    result = run(validation=VALIDATION)
    assert torch.equal(result.models, run().models)
    assert result[VAL_LOSS] == compute_loss(result.model)
    assert "30 validation samples" in result.report
    assert "validation=" not in format_setup(result.config, {})
    half = run(validation=VALIDATION, checkpoint_every=2, stop="val_loss:9")
    assert half["round"] < 6
    assert run(validation=VALIDATION, resume=half.folder, stop=None)[VAL_LOSS] == pytest.approx(result[VAL_LOSS])


def stack_doubled(items):
    inputs, targets = map(torch.stack, zip(*items))
    return 2 * inputs, targets


@pytest.mark.parametrize(
    "samples",
    [
        (VALIDATION[0].double().numpy(), VALIDATION[1][:, None].numpy()),
        PAIRS,
        lambda: iter(PAIRS),
        DataLoader(TensorDataset(*VALIDATION), batch_size=7),
        DataLoader([(x / 2, y) for x, y in PAIRS], batch_size=7, collate_fn=stack_doubled),
    ],
    ids=["arrays", "list", "stream", "loader", "collated"],
)
def test_each_form_of_a_test_set_is_taken(run, samples):
    result = run(validation=samples, rounds=1)
    assert result[VAL_LOSS] == compute_loss(result.model)


def test_columns_are_matched_by_name_also_after_a_resume(tmp_path):
    frame = partial(pytest.importorskip("pandas").DataFrame, columns=list("abcd"))
    train, test, (table, labels) = ((frame(x.numpy()), y) for x, y in (TRAIN, TEST, VALIDATION))
    run = partial(experiments.run, MODEL, train, test, validation=(table[list("dcba")], labels), folder=tmp_path)
    first = run(checkpoint_every=6, **SMALL)
    for result in (first, run(resume=first.folder, **SMALL | {"rounds": 7})):
        assert result[VAL_LOSS] == compute_loss(result.model)


def test_it_goes_with_a_stream_with_local_tests_and_with_a_task_object(run):
    task = Supervised(MODEL, TRAIN, TEST, iid, 4, validation=VALIDATION)
    small = {"n": 4, "rounds": 1, "folder": None, "progress": False}
    local = run(validation=VALIDATION, worker_tests=0.2)
    assert "eval/mean/local_loss" in local
    stream = experiments.run(MODEL, lambda: zip(*TRAIN), TEST, validation=VALIDATION, **small)
    for result in (local, stream, experiments.run(task, **small), experiments.run(task, **small)):
        assert result[VAL_LOSS] == compute_loss(result.model)


def test_keep_best_and_stop_follow_it(run):
    result = run(validation=VALIDATION, keep_best="val_loss", lr=1.0)
    losses = [row[VAL_LOSS] for row in result.rows]
    assert losses == sorted(losses)
    assert checkpoint.read(result.folder / "best" / "checkpoint.pt")["best"]["value"] == losses[0]
    assert run(validation=TEST, stop="val_loss:0.5", lr=1.0)["round"] == 2


def test_resume_refuses_other_samples_and_none(run):
    first = run(validation=VALIDATION, checkpoint_every=6)
    for other in ({"validation": TEST}, {"validation": 0.1}, {}):
        with pytest.raises(ValueError, match="validation"):
            run(rounds=8, resume=first.folder, **other)


def test_resume_refuses_a_file_whose_samples_have_changed(tmp_path):
    def run(line, **options):
        (tmp_path / "mine.py").write_text(FILE + line)
        task = {"task": "python", "task.path": str(tmp_path / "mine.py")}
        return experiments.run(folder=tmp_path, checkpoint_every=6, **task | SMALL | options)

    first = run("validation = x[120:], y[120:]")
    for line in ("validation = x[110:140], y[110:140]", ""):
        with pytest.raises(ValueError, match="had other validation samples"):
            run(line, resume=first.folder, rounds=7)
    assert run("validation = x[120:], y[120:]  # the same", resume=first.folder, rounds=7)["round"] == 7


def test_tuned_chooses_on_it_in_other_processes(tmp_path):
    over = {"lr": [0.01, 1.0], "seed": [0, 1]}
    study = experiments.sweep(MODEL, TRAIN, TEST, validation=VALIDATION, over=over, n_jobs=2, folder=tmp_path, **SMALL)
    (row,) = experiments.compare(study, y="loss", tuned="lr", figure=False).rows
    slow, fast = (sum(each["eval/average/loss"] for each in half) / 2 for half in (study[:2], study[2:]))
    assert row["eval/average/loss"].mean == pytest.approx(slow)
    assert fast < slow


def test_other_samples_get_another_row_unless_they_follow_the_seed(tmp_path):
    sweep = partial(experiments.sweep, MODEL, TRAIN, TEST, folder=tmp_path, **SMALL | {"rounds": 1})
    apart = sweep(over={"validation": [VALIDATION, TEST]})
    folds = sweep(over={("seed", "validation"): [(0, VALIDATION), (1, TEST)]})
    assert [len(experiments.compare(runs, figure=False).rows) for runs in (apart, folds)] == [2, 1]


@pytest.mark.parametrize(
    ("samples", "words"),
    [
        (X, "validation must be a pair"),
        ((X[:, :3], Y), "cannot take a validation sample"),
        ((X, Y.float()), "those of validation are torch.float32"),
        ((X.byte(), Y), "validation inputs must both be uint8"),
        ((X / 0, Y), "of validation holds NaN"),
        ([TensorDataset(X, Y)] * 4, "share one validation set"),
    ],
)
def test_samples_that_do_not_fit_are_refused_by_name(samples, words):
    with pytest.raises(ValueError, match=words):
        own.of(MODEL, TRAIN, TEST, 4, validation=samples)


def test_task_with_its_own_data_takes_only_a_fraction():
    with pytest.raises(ValueError, match="validation must be a fraction"):
        experiments.run(task="digits", validation=VALIDATION, folder=None)


@pytest.mark.parametrize("line", ["validation = 0.2", "def validation(model): ..."])
def test_file_may_use_the_name_for_something_else(tmp_path, line):
    (tmp_path / "mine.py").write_text(FILE + line)
    assert own.python(str(tmp_path / "mine.py"), n=4).own_validation is None


def test_file_offers_samples_on_which_tune_chooses(tmp_path, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "mine.py").write_text(FILE + "def validation():\n    return x[120:], 1 - y[120:]")
    run = partial(experiments.run, task="python", **{"task.path": "mine.py"}, **SMALL)
    result = run(lr=0.01)
    assert result[VAL_LOSS] == compute_loss(result.model)
    assert "held out: 8 samples for validation" in run(validation=0.1).report
    assert "in place of the task's own" in caplog.text
    lines = []
    words = "task=python task.path=mine.py partition=iid n=4 batch=8 rounds=6 track=off jobs=1 out=tuned"
    assert tune.main(["over={optimizer.lr: [0.01, 1.0]}", *words.split()], lines.append) == 0
    assert "hold out" not in str(lines)
    assert "choose by the highest eval/average/val_accuracy" in str(lines)
    assert "optimizer.lr=0.01" in str(lines)
