"""The command with an optimizer that is not element-wise."""

from pathlib import Path

import pytest
import torch

import experiments
from experiments.config.options import make_config
from experiments.record import records
from experiments.train import run
from gossip.state._trials import Finding
from gossip.utils.once import forget_warnings

pytestmark = pytest.mark.integration

SOURCE = """import torch

class Factored(torch.optim.Adafactor):
    def __init__(self, params, lr: float = 0.05, weight_decay: float = 0.1):
        super().__init__(params, lr, weight_decay=weight_decay)

class Clipping(torch.optim.SGD):
    def __init__(self, params, lr: float = 0.05):
        super().__init__(params, lr, momentum=0.5)

    def step(self):
        torch.nn.utils.clip_grad_norm_(self.param_groups[0]["params"], 1000)
        super().step()

class Coarse(torch.optim.Optimizer):
    def __init__(self, params, lr: float = 0.05):
        super().__init__(params, {"lr": lr})
        for p in self.param_groups[0]["params"]:
            self.state[p]["scale"] = torch.ones_like(p)

    def step(self):
        for p in self.param_groups[0]["params"]:
            total = self.state[p].setdefault("total", torch.zeros_like(p, dtype=torch.bfloat16))
            p.data -= self.param_groups[0]["lr"] * total.add_(p.grad / p.grad.norm()) * self.state[p].get("scale", 1)

def decay(optimizer):
    return torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.8)
"""
RUN = ("task=digits", "n=3", "track=off", "optimizer=mine.py:Factored", "scheduler=mine.py:decay")


@pytest.fixture(autouse=True)
def file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("mine.py").write_text(SOURCE, encoding="utf-8")


def train(folder, *options, **keywords):
    return run(make_config([*RUN, *options], **keywords), folder, keep=1)[-1]


@pytest.mark.parametrize(
    "options",
    [
        ("algorithm=dpsgd", "clip=1", "decay_biases=false"),
        ("algorithm=choco",),
        ("algorithm=adpsgd",),
        pytest.param(("algorithm=fedavg", "algorithm.count=2"), marks=pytest.mark.slow),
    ],
    ids=lambda options: options[0],
)
def test_resumed_run_equals_the_whole_one(options, tmp_path):
    whole = train(tmp_path / "whole", *options, "rounds=4")
    half = train(tmp_path / "half", *options, "rounds=2", "checkpoint_every=2")
    assert not torch.equal(half, whole)
    assert torch.equal(train(tmp_path / "rest", *options, "rounds=4", resume=str(tmp_path / "half")), whole)


@pytest.mark.parametrize("on_rows", [False, True])
@pytest.mark.parametrize(
    "options",
    [
        (),
        pytest.param(("resume_average=true",), marks=pytest.mark.filterwarnings("ignore:A checkpoint of n=3")),
        pytest.param(("algorithm=adpsgd",), marks=pytest.mark.slow),
        pytest.param(("algorithm=adpsgd", "clock=live", "launch=here", "cost=stragglers"), marks=pytest.mark.slow),
    ],
)
def test_a_resumed_run_keeps_the_optimizer_of_its_checkpoint(options, on_rows, tmp_path, monkeypatch, caplog):
    options = (*options, "optimizer=mine.py:Clipping")
    with monkeypatch.context() as patch:
        if on_rows:  # as releases before 0.14.0 did
            patch.setattr("gossip.state.by_parameter.look_for_difference", lambda *_: Finding.NOTHING)
        train(tmp_path / "half", *options, "rounds=2", "checkpoint_every=2")
    forget_warnings()
    train(tmp_path / "rest", *options, "rounds=4", resume=str(tmp_path / "half"))
    assert records.read(tmp_path / "rest").rows[-1]["round"] == 4
    assert ("Start a new run" in caplog.text) is on_rows


def test_workers_keep_their_own_optimizers_if_the_trial_now_finds_nothing(tmp_path, monkeypatch):
    whole = train(tmp_path / "whole", "optimizer=mine.py:Clipping", "rounds=4")
    train(tmp_path / "half", "optimizer=mine.py:Clipping", "rounds=2", "checkpoint_every=2")
    monkeypatch.setattr("gossip.state.by_parameter.look_for_difference", lambda *_: Finding.NOTHING)
    assert torch.equal(
        train(tmp_path / "rest", "optimizer=mine.py:Clipping", "rounds=4", resume=str(tmp_path / "half")), whole
    )


def test_buffers_resume_in_the_dtype_of_the_rows_and_without_the_initial_ones(tmp_path, monkeypatch):
    def add_buffers(self, rows):  # as 0.14.0 did
        self.buffers["total"] = torch.zeros_like(rows)

    with monkeypatch.context() as patch:
        patch.setattr("gossip.state.by_shape._Part.add_buffers", add_buffers)
        whole = train(tmp_path / "whole", "optimizer=mine.py:Coarse", "rounds=4")
        train(tmp_path / "half", "optimizer=mine.py:Coarse", "rounds=2", "checkpoint_every=2")
    assert torch.equal(
        train(tmp_path / "rest", "optimizer=mine.py:Coarse", "rounds=4", resume=str(tmp_path / "half")), whole
    )


@pytest.mark.slow
def test_processes_agree_with_the_simulation(tmp_path):
    for launch in ("here", "workers"):
        run(make_config([*RUN, "rounds=4", "checkpoint_every=2", f"launch={launch}"]), tmp_path / launch)
    here, real = (records.read(tmp_path / launch).rows[-1]["train/loss"] for launch in ("here", "workers"))
    assert real == pytest.approx(here, rel=1e-4)


def test_an_optimizer_with_a_tensor_as_rate_equals_one_with_a_float():
    data = torch.arange(16.0).sin().view(8, 2), torch.arange(8) % 2
    model, rate = torch.nn.Linear(2, 2), torch.tensor(0.25)
    optimizers = [torch.optim.SGD(model.parameters(), lr=lr) for lr in (rate, 0.25)]
    runs = [
        experiments.run(model, data, data, n=2, rounds=3, optimizer=each, scheduler="cosine") for each in optimizers
    ]
    torch.testing.assert_close(runs[0].model.weight, runs[1].model.weight)
    assert rate == 0.25
