"""`tune` says what it will try, covers its ranges beside lists, and keeps the recipes of other methods."""

import collections
import math

import pytest
import yaml

from experiments import tune
from experiments.tuning import ranges, search, search_plan

SMALL = ["task=quadratic", "n=2", "rounds=5", "jobs=1", "stress=false"]
RATES = (0.003, 10.0, True)


@pytest.fixture(autouse=True)
def blank_figure(monkeypatch):
    monkeypatch.setattr(tune, "figure", lambda *_: type("Blank", (), {"savefig": lambda _, path, **__: path.touch()})())


def run_tune(folder, *words):
    lines = []
    assert tune.main([*words, f"out={folder}"], lines.append) == 0
    return "\n".join(lines)


@pytest.mark.parametrize("trials", [1, 4, 9, 18, 26, 27, 40])
@pytest.mark.parametrize("sizes", [(), (1,), (2,), (3,), (3, 3), (2, 4), (2, 3, 5)])
def test_lists_never_leave_a_range_with_its_ends_alone(sizes, trials):
    space = {"lr": RATES} | {f"list{k}": list(range(size)) for k, size in enumerate(sizes)}
    points = search_plan.spread_points(space, trials)
    combinations = math.prod(sizes)
    if combinations == 1 or trials >= 3 * combinations:
        assert points == ranges.points(space, trials)
        return
    rates = [point.pop("lr") for point in points]
    assert len(set(rates)) == len(points) == max(trials, combinations, 3)
    assert (min(rates), max(rates)) == RATES[:2]
    counts = collections.Counter(map(repr, points))
    assert len(counts) == combinations
    assert max(counts.values()) - min(counts.values()) <= 1


def test_every_value_of_a_list_meets_the_middle_of_the_range():
    points = search_plan.spread_points({"lr": RATES, "momentum": [0.0, 0.5, 0.9], "batch": [16, 32, 64]}, 18)
    middle = [point for point in points if 0.04 < point["lr"] < 0.8]
    assert {point["momentum"] for point in middle} == {0.0, 0.5, 0.9}
    assert {point["batch"] for point in middle} == {16, 32, 64}


def test_plan_is_printed_before_any_trial_and_names_unequal_numbers(tmp_path, monkeypatch):
    monkeypatch.setattr(tune, "search", lambda *_: 1 / 0)
    lines = []
    over = "over={optimizer.lr: loguniform(0.01, 1), algorithm.gamma: [0.1, 0.2, 0.3, 0.4, 0.5, 1.0]}"
    with pytest.raises(ZeroDivisionError):
        tune._tune([*SMALL, "rounds=45", "algorithm=dpsgd,choco", "trials=3", over, f"out={tmp_path}"], lines.append)
    assert lines[-3].splitlines() == [
        "plan: choose by the lowest eval/average/suboptimality, with 1 seed in each trial",
        "  algorithm=dpsgd: 3 configurations for 15 rounds, the best 1 for 45; optimizer.lr: 3 values from 0.01 to 1",
        "  algorithm=choco: 6 configurations for 15 rounds, the best 2 for 45; optimizer.lr: 6 values from 0.01 to 1; "
        "algorithm.gamma: 0.1, 0.2, 0.3, 0.4, 0.5, 1.0",
    ]
    assert lines[-2].startswith("warning: algorithm=choco gets 6 configurations and algorithm=dpsgd only 3")
    assert lines[-1].startswith(
        "warning: a combination of the lists of algorithm=choco gets only 1 value of optimizer.lr"
    )


@pytest.mark.parametrize(
    ("space", "trials", "warning", "enough"),
    [
        ({"lr": RATES, "a": [0, 1], "b": [0, 1]}, 4, "a combination of the lists gets only 1 value of lr,", 12),
        ({"lr": RATES, "a": [0, 1], "b": [0, 1]}, 11, "a combination of the lists gets only 2 values of lr,", 12),
        ({"lr": RATES, "gamma": RATES, "a": [0, 1, 2]}, 8, "the range of lr gets only two values", 9),
        ({"lr": RATES}, 2, "the range of lr gets only two values", 3),
    ],
)
def test_too_few_values_of_a_range_get_a_warning_whose_remedy_works(space, trials, warning, enough):
    def find_weaknesses(trials):
        points = search_plan.spread_points(space, trials)
        return search_plan.find_weaknesses({"all": search_plan.Plan(space, points, len(points), 45, True)})

    first, *_ = find_weaknesses(trials)
    assert first.startswith(warning)
    assert first.endswith(f"pass trials={enough}")
    assert find_weaknesses(enough) == []


def test_a_range_of_two_integers_is_covered_by_both():
    space = {"local_steps": (1.0, 2.0, False), "a": [0, 1]}
    points = [{"local_steps": steps, "a": a} for steps in (1, 2) for a in (0, 1)]
    assert search_plan.find_weaknesses({"all": search_plan.Plan(space, points, 4, 45, True)}) == []
    assert search_plan.find_weaknesses({"all": search_plan.Plan(space, points[:3], 3, 45, True)}) != []


def test_a_stored_search_keeps_the_ends_of_its_range(tmp_path, monkeypatch):
    words = [*SMALL, "trials=4", "over={optimizer.lr: loguniform(0.01, 1), clip: [1, 2]}"]
    with monkeypatch.context() as patch:
        patch.setattr(search, "spread_points", ranges.points)
        run_tune(tmp_path, *words)
    stored = (tmp_path / "trials.jsonl").read_text()
    text = run_tune(tmp_path, *words)
    assert "began before 0.9.0 and keeps its points" in text
    assert "the range of optimizer.lr gets only two values" in text
    assert (tmp_path / "trials.jsonl").read_text() == stored
    for _ in range(2):
        text = run_tune(tmp_path / "new", *words)
        assert "optimizer.lr: 4 values from 0.01 to 1" in text
        assert "keeps its points" not in text


@pytest.mark.parametrize(
    ("words", "warning"),
    [
        (["over={optimizer.lr: [1e-6, 1e-5]}", "stress=true"], "is at chance"),
        (["over={optimizer.lr: [1e-6]}", "metric=eval/average/val_loss"], "is hardly better than the untrained model"),
        (["over={optimizer.lr: [1e-6, 0.5]}"], None),
    ],
)
def test_a_winner_that_has_not_learned_gets_a_warning(words, warning, tmp_path):
    digits = ["n=2", "rounds=12", "task/model=logreg", "partition=iid", "validation=0.1", "jobs=1", "stress=false"]
    text = run_tune(tmp_path, *digits, *words)
    assert ("warning" in text) == bool(warning)
    assert not warning or f"warning: the best trial {warning}" in text
    assert "survived" not in text
    assert (tmp_path / "all.yaml").exists()


def test_a_second_method_in_the_same_folder_keeps_the_first_recipe(tmp_path):
    def tune_method(*words):
        return run_tune(tmp_path, *SMALL, "over={optimizer.lr: [0.1]}", *words)

    def read_methods():
        options = {path.name: yaml.safe_load(path.read_text()) for path in tmp_path.glob("*.yaml")}
        return {name: [option for option in recipe if "algorithm" in option] for name, recipe in options.items()}

    assert "/runs/all" in tune_method("algorithm=dpsgd")
    assert "another method" not in tune_method("algorithm=dpsgd", "rounds=6")
    text = tune_method("algorithm=sgp")
    assert read_methods() == {"algorithm-dpsgd.yaml": ["algorithm=dpsgd"], "all.yaml": ["algorithm=sgp"]}
    assert f"which is now {tmp_path / 'algorithm-dpsgd.yaml'}" in text
    assert (tmp_path / "tuned-algorithm-dpsgd.png").exists()
    assert "/runs/all-algorithm-sgp" in text
    assert "/runs/all-algorithm-sgp" in tune_method("algorithm=sgp")
    assert "algorithm-dpsgd.yaml is an earlier recipe of the same method" in tune_method("algorithm=dpsgd")
    assert read_methods()["algorithm-sgp.yaml"] == ["algorithm=sgp"]


def test_methods_that_differ_in_an_unused_compressor_share_a_search(tmp_path):
    said = []
    options = [
        "task=quadratic",
        "n=4",
        "rounds=3",
        "algorithm=dpsgd,choco",
        "compressor=sign,topk",
        "stress=false",
        "jobs=1",
    ]
    assert tune.main(["over={optimizer.lr: [0.1, 0.2]}", *options, f"out={tmp_path}"], said.append) == 0
    assert len((tmp_path / "trials.jsonl").read_text().splitlines()) == 6
    assert said[-1].count("gossip-sgd train") == 3
    assert "takes no compressor" not in "".join(said)
    assert "optimizer.lr=0.2" in (tmp_path / "algorithm-dpsgd-compressor-topk.yaml").read_text()
