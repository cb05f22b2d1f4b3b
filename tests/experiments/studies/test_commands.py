"""Small forms of the studies whose tables the manual does not print."""

from experiments.studies import tune


def test_tune_study_prints_best_learning_rate(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(tune, "STEPS", 2)
    monkeypatch.setattr(tune, "SEEDS", (100,))
    tune.main(["recipe=dpsgd", "topology=ring", "n=4"])
    assert "best: optimizer.lr=" in capsys.readouterr().out
