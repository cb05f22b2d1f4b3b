"""`tune` returns to discarded points if its leaders collapse, and its commands work after a second search in one folder."""

import shlex

import pytest

from experiments import compare, tune
from experiments.record import records
from experiments.tuning.halving import Tuner

CHOCO = [
    "task=quadratic",
    "task.curvature=[0.5,2]",
    "task.d=20",
    "n=4",
    "algorithm=choco",
    "compressor=topk",
    "compressor.ratio=0.1",
]


def search(*words):
    lines = []
    assert tune.main([*words, "jobs=1"], lines.append) == 0
    return "\n".join(lines)


@pytest.mark.parametrize("collapsed", [50.0, float("nan")])
def test_discarded_points_run_in_full_until_one_beats_the_short_trials(collapsed, tmp_path):
    def measure(options, rounds, *_):
        lr = float(options[-1].partition("=")[2])
        return collapsed if lr < 3 and rounds == 90 else lr + 1 / rounds

    tuner = Tuner(tmp_path / "trials.jsonl", "error", run=lambda jobs: [measure(*job) for job in jobs])
    trials = tuner([], [{"optimizer.lr": lr} for lr in range(9)], rounds=90)
    assert (trials[0].point, trials[0].rounds) == ({"optimizer.lr": 3}, 90)
    assert {trial.point["optimizer.lr"] for trial in trials if trial.rounds == 90} == {0, 1, 2, 3}


@pytest.mark.integration
def test_gamma_that_leads_early_and_collapses_is_not_chosen(tmp_path):
    words = [*CHOCO, "optimizer.lr=0.002", "rounds=240", "over={algorithm.gamma: [0.1,0.2,1]}"]
    text = search(*words, f"out={tmp_path}")
    assert "1 more ran in full. halving=false" in text
    recipe = (tmp_path / "all.yaml").read_text()
    assert "algorithm.gamma=0.2" in recipe
    assert "algorithm.gamma=0.2" in search(*words, "halving=false", f"out={tmp_path}")


@pytest.mark.parametrize(("final", "said"), [(200.0, "is worse than the untrained model"), (5.0, "scored 1 earlier")])
def test_collapsed_winner_gets_no_advice_to_widen_the_range(final, said, tmp_path, monkeypatch):
    def measure(options, rounds, *_):
        is_largest = "algorithm.gamma=1" in options
        return (1.0 if rounds < 30 else final) if is_largest else 2 * final

    monkeypatch.setattr(tune, "run_quietly", lambda *job: (measure(*job), []))
    monkeypatch.setattr(tune, "attach_caveats", lambda results, printed: (value for value, _ in results))
    text = search(*CHOCO, "rounds=30", "over={algorithm.gamma: [0.1,0.2,1]}", f"out={tmp_path}")
    assert said in text
    assert "halving=false" in text
    assert "widen" not in text
    assert "train longer" not in text


def test_rounding_of_a_converged_winner_is_no_collapse(tmp_path, monkeypatch):
    def measure(options, rounds, *_):
        return (3e-14 if rounds < 30 else 9e-13) if "algorithm.gamma=1" in options else 1.0

    monkeypatch.setattr(tune, "run_quietly", lambda *job: (measure(*job), []))
    monkeypatch.setattr(tune, "attach_caveats", lambda results, printed: (value for value, _ in results))
    text = search(*CHOCO, "rounds=30", "over={algorithm.gamma: [0.1,0.2,1]}", f"out={tmp_path}")
    assert "earlier in its training" not in text
    assert "algorithm.gamma: at the end of its range, widen it" in text


def test_collapsed_winner_at_the_lowest_value_is_advised_lower_values_and_no_further_full_trials(tmp_path, monkeypatch):
    def measure(options, rounds, *_):
        gamma = float(next(word for word in options if word.startswith("algorithm.gamma=")).partition("=")[2])
        return gamma if rounds < 30 else 200 * gamma

    monkeypatch.setattr(tune, "run_quietly", lambda *job: (measure(*job), []))
    monkeypatch.setattr(tune, "attach_caveats", lambda results, printed: (value for value, _ in results))
    text = search(*CHOCO, "rounds=30", "over={algorithm.gamma: [0.8,0.9,1]}", f"out={tmp_path}")
    assert "algorithm.gamma=0.8   algorithm.gamma: at the end of its range, widen it" in text
    assert "the tuned algorithm.gamma is the lowest value" in (tmp_path / "all.yaml").read_text()
    assert "2 more ran in full" in text
    assert "scored 0.8 earlier" in text
    assert "halving=false" not in text


@pytest.mark.integration
def test_printed_commands_train_and_compare_the_values_of_the_last_search(here):
    def follow(rates):
        text = search(
            *["task=quadratic", "task.d=2", "n=2", "rounds=4", "stress=false", "out=t"],
            f"over={{optimizer.lr: {rates}}}",
        )
        train, comparison = (shlex.split(line)[2:] for line in text.splitlines()[-2:])
        here(*train[:-1], "seed=0", "track=off", "hydra/launcher=basic")
        folders = comparison[:-1]
        (runs,) = compare.compare(folders, figure=False).members.values()
        return folders, [run.config["optimizer"]["lr"] for run in runs]

    assert follow([0.001, 0.002]) == (["t/runs"], [0.002])
    assert follow([0.001, 0.002]) == (["t/runs"], [0.002])
    assert follow([0.001, 0.002, 0.3]) == (["t/runs/all-2"], [0.3])
    assert follow([0.001, 0.002]) == (["t/runs/all"], [0.002])
    assert len(records.find("t/runs")) == 2
