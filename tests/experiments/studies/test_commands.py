"""Small forms of the studies whose tables the manual does not print run to their table and figure."""

import sys
from subprocess import CompletedProcess
from types import SimpleNamespace

import pytest

from experiments import studies, train
from experiments.studies import distances, fashion_ring, shakespeare, stragglers, tune, where_gossip_wins
from tests.support.outside import require

SHORT = ["seed=0", "rounds=20", "evaluate_every=10", "progress=false", "partition=iid"]


@pytest.fixture(autouse=True)
def sweep_in_this_process(monkeypatch, tmp_path):
    def run(command, check):
        assert command[1:3] == ["-m", "experiments.train"]
        monkeypatch.setattr(sys, "argv", command[2:])
        train.cli()
        return CompletedProcess(command, 0)

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(studies, "subprocess", SimpleNamespace(run=run))


@pytest.mark.integration
@pytest.mark.parametrize(
    ("study", "options", "label", "figures"),
    [
        (stragglers, ["n=4", "recipe=dpsgd", "cost.work.factor=2"], "asynchronous", {"stragglers"}),
        (distances, ["recipe=allreduce"], "allreduce", {"arpanet_1969", "geant_2012"}),
        (where_gossip_wins, ["n=4", "recipe=allreduce,dpsgd"], "| D-PSGD, ring |", {"where_gossip_wins"}),
    ],
    ids=["stragglers", "distances", "where_gossip_wins"],
)
def test_sweep_study_prints_table_and_saves_figures(study, options, label, figures, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(study, "TARGET", 0.3)
    study.main([*SHORT, *options])
    assert label in capsys.readouterr().out
    assert {path.stem for path in tmp_path.glob("runs/*/*/*.png")} == figures


def test_tune_study_prints_best_learning_rate(monkeypatch, capsys):
    monkeypatch.setattr(tune, "STEPS", 2)
    monkeypatch.setattr(tune, "SEEDS", (100,))
    tune.main(["recipe=dpsgd", "topology=ring", "n=4"])
    assert "best: optimizer.lr=" in capsys.readouterr().out


@pytest.mark.integration
@pytest.mark.data
def test_fashion_ring_study_saves_figure(tmp_path):
    require("fashion")
    fashion_ring.main(["recipe=dpsgd", "seed=0", "rounds=2", "n=3", "+task.test_samples=32", "progress=false"])
    assert any(tmp_path.glob("runs/fashion_ring/*/fashion_ring.png"))


@pytest.mark.data
@pytest.mark.slow
def test_shakespeare_study_prints_table_and_saves_figure(tmp_path, monkeypatch, capsys):
    require("shakespeare")
    small = {"STEPS": 30, "EVERY": 10, "OUTER": shakespeare.OUTER[:1], "METHODS": {"diloco": {"local_steps": 10}}}
    for name, value in small.items():
        monkeypatch.setattr(shakespeare, name, value)
    monkeypatch.setattr(studies, "SEEDS", (0,))
    shakespeare.main()
    assert "| diloco |" in capsys.readouterr().out
    assert (tmp_path / "runs/shakespeare/shakespeare.png").exists()
