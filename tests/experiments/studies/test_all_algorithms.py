"""The comparison of all algorithms gives each the same budget."""

import pytest

from experiments.studies import all_algorithms as study
from experiments.studies import ranking


@pytest.fixture(autouse=True)
def small(monkeypatch, tmp_path):
    for name, value in {"STEPS": 5, "MODELS": 2, "FOLDER": tmp_path}.items():
        monkeypatch.setattr(study, name, value)


@pytest.mark.parametrize("name", ["DPSGD", "Choco", "RandomWalk", "SparseLoCo"])
def test_both_budgets_are_spent(name):
    method, task = study.Method(name, "ring", "digits"), study.problem("digits", 0)
    options = method.starts()[0]
    last, budget = method.train(task, "bytes", 0, options), 2 * study.N * 32 * task.layout.d
    assert budget * last.round / (last.round + 1) < last.bits <= budget
    assert method.train(task, "gradients", 0, options).round == {"RandomWalk": 80, "SparseLoCo": 1}.get(name, 5)


def test_an_aborted_run_is_no_accuracy_of_zero():
    score = study.Method("MoniquaSGD", "ring", "digits").score("gradients", {"lr": 0.8, "theta": 1e-4})
    assert score.cell() == "failed"


def test_a_first_round_beyond_the_budget_does_not_count():
    method, options = study.Method("DPSGD-accelerated", "ring", "digits"), {"lr": 0.4, "gossip_steps": 8}
    assert method.run("gradients", 0, options)["gradients"] == 5
    assert method.run("bytes", 0, options) is None


@pytest.mark.parametrize("data", ["digits", "fashion"])
def test_the_manual_has_a_row_for_every_method(data):
    assert {score.algorithm for score in ranking.load(data)} == set(study.NAMES)


def test_a_single_row_joins_the_stored_ones(monkeypatch, tmp_path, capsys):
    monkeypatch.setattr(study, "parallel_map", lambda function, *arguments, unit: map(function, *arguments))
    study.main(["EXTRA"])
    changed = set(capsys.readouterr().out.splitlines()) ^ set(ranking.table(ranking.load("digits")).splitlines())
    assert [line.split()[1] for line in changed if line.startswith("|")] == ["EXTRA"] * 2
    assert (tmp_path / "digits.png").exists()
