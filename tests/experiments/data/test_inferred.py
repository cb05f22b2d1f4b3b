"""Every run on a user's data prints and records what it has inferred, in a few lines."""

import numpy as np
import pytest

import experiments
from experiments.config.options import make_config
from experiments.data.protocols import report_of
from experiments.record import records
from experiments.runners.building import build

X, Y = np.arange(40.0).reshape(20, 2) % 7, np.arange(20) % 2
SPLIT = "classification with 16 training and 4 test samples, drawn at random from each class"


@pytest.fixture
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    np.savez("a.npz", x=X, y=Y)
    (tmp_path / "a.csv").write_text("u,v,y\n1,1,\n" + "".join(f"{u},{v},{y}\n" for (u, v), y in zip(X, Y)))
    (tmp_path / "a.svm").write_text("".join(f"{y} 1:{u} 2:{v}\n" for (u, v), y in zip(X, Y)))
    (tmp_path / "a.py").write_text(
        "import torch\ntrain = test = torch.rand(20, 2), torch.rand(20, 1)\nmodel = torch.nn.Linear(2, 1)\n"
    )


@pytest.mark.parametrize(
    ("options", "phrases"),
    [
        ("task=csv task.path=a.csv task.target=y", ["1 rows without y", "y: 2 classes (0, 1)", SPLIT, "inputs u, v"]),
        ("task=arrays task.path=a.npz", ["y: 2 classes (0, 1)", SPLIT]),
        (
            "task=libsvm task.path=a.svm task.test=a.svm",
            ["2 classes (0, 1)", "20 test samples, which are those of a.svm"],
        ),
        ("task=logistic task.data=a.svm", ["logistic regression", "2 classes (0, 1)"]),
        ("task=python task.path=a.py", ["regression, with the loss squared_error", "rmse"]),
    ],
)
def test_inferred_task_settings_appear_in_the_setup_and_the_report(files, options, phrases):
    setup = build(make_config([*options.split(), "n=2", "partition=iid"]))
    assert len(setup.read) <= 3
    for phrase in phrases:
        assert phrase in "\n".join(setup.read)
        assert phrase in report_of(setup.task)


def test_run_from_python_records_the_inferred_task_kind_and_loss(tmp_path):
    result = experiments.run("logreg", (X, Y), (X, Y), n=2, rounds=1, folder=tmp_path, progress=False)
    (line,) = records.read(result.folder).header["read"]
    assert line.startswith("classification, with the loss cross_entropy")
