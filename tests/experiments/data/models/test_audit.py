"""Every way to simulate a user's model audits it, and records the verdict."""

import pickle
import re
from functools import partial

import pytest
import torch
from torch import nn

import experiments
import gossip
import graphs
from experiments import tune
from experiments.data.models.graph_models import gcn
from experiments.data.partition import iid
from experiments.data.tasks import own
from experiments.data.tasks.digits import digits
from experiments.data.tasks.named_graphs import load
from experiments.data.tasks.nodes import Nodes
from experiments.record import records
from gossip.oracle.audit import comparison, verdict
from graphs.pyg import import_pyg
from tests.support.audited_layers import Annealed, Logging, Masked, X, Y, build

pytestmark = pytest.mark.integration
DIFFERS = "differs from a plain loop"


def run(model, **options):
    return experiments.run(model, (X, Y), (X, Y), n=4, batch=4, rounds=3, folder=None, progress=False, **options)


def read(result):
    return "{status}: {reason}".format(**records.read(result.folder).header["audit"])


@pytest.mark.parametrize(
    "options", [{}, {"algorithm": "choco", "dtype": "float64"}, {"algorithm": "adpsgd", "cost": "stragglers"}]
)
def test_a_failed_audit_refuses_the_run(options):
    model = nn.Sequential(nn.Dropout(), build(Annealed))
    with pytest.raises(ValueError, match=r"'1.2' \(Annealed\) changes 'temperature'.*audit=false"):
        run(model, **options)
    assert read(run(model, audit=False, **options)) == "skipped: audit=false"


def test_an_audit_changes_no_result():
    model = nn.Sequential(nn.Dropout(), build(Logging))
    assert torch.equal(run(model).models, run(model, audit=False).models)


def test_built_in_and_large_models_are_audited_only_on_request(monkeypatch):
    assert read(run("mlp")) == "skipped: the model is built in"
    assert read(run(build(Logging))).startswith("passed")
    monkeypatch.setattr(verdict, "LARGEST", 100)
    assert "audit=true forces" in read(run(partial(build, Masked)))
    with pytest.raises(ValueError, match=DIFFERS):
        run(partial(build, Masked), audit=True)
    with pytest.raises(ValueError, match="audit='always' is not one of"):
        run("mlp", audit="always")


def test_factory_that_takes_a_plain_backbone_is_audited():
    factory = partial(lambda backbone: nn.Sequential(backbone, Annealed()), nn.Linear(8, 3))
    with pytest.raises(ValueError, match=DIFFERS):
        run(factory)


def test_error_in_the_audit_does_not_end_the_run(monkeypatch):
    monkeypatch.setattr(comparison, "clone", lambda *_: 1 / 0)
    result = run(build(Logging))
    assert read(result).startswith("skipped")
    assert "ZeroDivisionError" in read(result)
    assert records.read(result.folder).complete


def test_audit_that_cannot_finish_says_so(monkeypatch, caplog):
    monkeypatch.setattr(comparison, "clone", lambda *_: 1 / 0)
    list(gossip.simulate(own.of(build(Logging), (X, Y), (X, Y), 2), gossip.DPSGD(), graphs.complete(2), 1))
    assert "was not audited" in caplog.text


def test_simulate_refuses_a_hook_however_the_task_got_its_model():
    hooked = nn.Linear(64, 10)
    hooked.weight.register_hook(torch.tril)
    built = own.of(partial(build, Masked), (X, Y), (X, Y), 2)
    for task in (pickle.loads(pickle.dumps(built)), built, digits(n=2, partition=iid, model=hooked)):
        list(gossip.simulate(task, gossip.DPSGD(), graphs.complete(2), 1, audit=False))
        for _ in range(2):
            with pytest.raises(ValueError, match="has a hook"):
                list(gossip.simulate(task, gossip.DPSGD(), graphs.complete(2), 1))


TASK = """
import torch

class Counting(torch.nn.Linear):
    steps = 1

    def forward(self, x):
        self.steps += self.training
        return super().forward(x) / self.steps

model = Counting(4, 2)
train = test = torch.randn(16, 4), torch.arange(16) % 2
"""


def test_a_search_is_refused_before_its_first_trial(tmp_path, capsys):
    (tmp_path / "counting.py").write_text(TASK)
    options = f"task=python task.path={tmp_path}/counting.py partition=iid n=2 rounds=2 out={tmp_path}"
    assert tune.main(["over={optimizer.lr: [0.1, 0.2]}", *options.split()], print) == 2
    assert DIFFERS in capsys.readouterr().err
    assert not (tmp_path / "trials.jsonl").exists()


class OnGraph(nn.Module):
    def __init__(self, layer, inputs=34):
        super().__init__()
        self.conv = import_pyg("nn").GCNConv(inputs, 8, cached=True)
        self.head = nn.Sequential(nn.BatchNorm1d(8), nn.Dropout(), layer(), nn.Linear(8, 4))

    def forward(self, x, edge_index):
        return self.head(self.conv(x, edge_index))


class RequiresMode(OnGraph):
    def train(self, mode):
        super().train(mode)


@pytest.mark.parametrize(
    ("make", "expected"),
    [
        (lambda: gcn, "skipped: the model is built in"),
        (lambda: OnGraph(Logging), "passed"),
        (lambda: OnGraph(Logging, inputs=-1), "passed"),
        (lambda: RequiresMode(Logging), "passed"),
        (lambda: OnGraph(Masked), "'head.2' (Masked) has a hook"),
        (lambda: partial(OnGraph, Annealed), "'head.2' (Annealed) changes 'temperature'"),
    ],
)
def test_node_task_is_audited_and_keeps_its_result(make, expected):
    model = make()

    def train(audit):
        return experiments.run(Nodes(load("KarateClub"), 3, model), rounds=2, audit=audit, folder=None, progress=False)

    if "head.2" in expected:
        with pytest.raises(ValueError, match=re.escape(expected)):
            train("auto")
        return
    audited, unaudited = train("auto"), train(False)
    assert expected in read(audited)
    assert torch.equal(audited.models, unaudited.models)
