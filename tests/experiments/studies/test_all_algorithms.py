"""The comparison of all algorithms gives each the same budget."""

import pytest

from experiments.studies import all_algorithms as study
from experiments.studies import ranking


@pytest.fixture(autouse=True)
def small(monkeypatch, tmp_path):
    for name, value in {"STEPS": 5, "MODELS": 2, "FOLDER": tmp_path}.items():
        monkeypatch.setattr(study, name, value)


@pytest.mark.parametrize("name", ["DPSGD", "Choco", "RandomWalk", "SparseLoCo"])
def test_training_uses_up_byte_and_gradient_budgets(name):
    method, task = study.Method(name, "ring", "digits"), study.problem("digits", 0)
    options = method.starts()[0]
    last, budget = method.train(task, "bytes", 0, options), 2 * study.N * 32 * task.layout.d
    assert budget * last.round / (last.round + 1) < last.bits <= budget
    assert method.train(task, "gradients", 0, options).round == {"RandomWalk": 80, "SparseLoCo": 1}.get(name, 5)


def test_aborted_run_is_reported_as_failed():
    score = study.Method("MoniquaSGD", "ring", "digits").score("gradients", {"lr": 0.8, "theta": 1e-4})
    assert score.cell() == "failed"


def test_run_fails_if_first_round_exceeds_byte_budget():
    method, options = study.Method("DPSGD-accelerated", "ring", "digits"), {"lr": 0.4, "gossip_steps": 8}
    assert method.run("gradients", 0, options)["gradients"] == 5
    assert method.run("bytes", 0, options) is None


@pytest.mark.parametrize("name", ["AllReduce", "DecentLaM", "SparseLoCo"])
def test_tuning_gives_each_algorithm_equal_trials_and_all_momenta(name, monkeypatch):
    trials = []
    monkeypatch.setattr(study.Method, "run", lambda self, budget, seed, options: trials.append((seed, options)))
    study.methods(name, "digits")[0].tuned("bytes")
    assert len(set(map(str, trials))) == len(trials) == study.TRIALS
    assert {(seed, options["momentum"]) for seed, options in trials} == {(study.TUNING, m) for m in study.MOMENTA}


@pytest.mark.parametrize("name", ["AllReduce", "QGDSGDm"])
@pytest.mark.parametrize("budget", ranking.BUDGETS)
def test_momentum_and_decay_take_effect(name, budget, monkeypatch):
    monkeypatch.setattr(study, "MODELS", 8)
    (method,), task = study.methods(name, "digits"), study.problem("digits", 0)
    plain, heavy = (method.train(task, budget, 0, {"lr": 0.1, "momentum": m}).x for m in (0.0, 0.9))
    monkeypatch.setattr(study, "LEAST_RATE", 1.0)
    constant = method.train(task, budget, 0, {"lr": 0.1}).x
    assert not plain.equal(heavy)
    assert (plain - task.initial()).norm() < 0.95 * (constant - task.initial()).norm()


def test_every_method_has_stored_scores():
    rows = {(method.name, method.graph) for name in study.NAMES for method in study.methods(name, "digits")}
    assert {(score.algorithm, score.graph) for score in ranking.load("digits")} == rows
    assert {("AllReduce", "none"), ("PowerSGD", "none"), ("DPSGD", "ring")} <= rows


def test_rerunning_one_algorithm_replaces_only_its_table_row(monkeypatch, tmp_path, capsys):
    monkeypatch.setattr(study, "parallel_map", lambda function, *arguments, unit: map(function, *arguments))
    study.main(["EXTRA"])
    changed = set(capsys.readouterr().out.splitlines()) ^ set(ranking.table(ranking.load("digits")).splitlines())
    assert [line.split()[1] for line in changed if line.startswith("|")] == ["EXTRA"] * 2
    assert (tmp_path / "digits.png").exists()
