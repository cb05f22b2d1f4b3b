"""What `tune` can search, that every point gets the same means, and what it says about its result."""

import json
import math
import shutil

import pytest
import yaml

from experiments import tune
from experiments.config.options import make_config
from experiments.tuning import ranges, report
from experiments.tuning.halving import Trial, Tuner, measured
from experiments.tuning.local import choose_with_margin, search_locally
from experiments.tuning.search import find_start, normalise_point, plan_trial, search

QUADRATIC = ["task=quadratic", "n=4", "progress=false"]
DIGITS = ["task=digits", "n=4", "task.model.hidden=[4]", "progress=false"]
DISTANCE = "eval/average/distance"


def run_tune(folder, *words):
    """What the command prints, and its trials as (options, rounds, seeds, value)."""
    lines = []
    assert tune.main([*words, "stress=false", "jobs=1", f"out={folder}"], lines.append) == 0
    stored = map(json.loads, (folder / "trials.jsonl").read_text().splitlines())
    return "\n".join(lines), [(*json.loads(name)[:3], value) for name, value in stored]


@pytest.fixture(autouse=True)
def no_figure(monkeypatch, request):
    if "figure" not in request.node.name:
        monkeypatch.setattr(tune, "figure", lambda *_: type("Blank", (), {"savefig": lambda *_, **__: None})())


def search_on(cost, space, start, trials):
    tried = []
    search_locally(ranges.read(space), start, trials, lambda point: tried.append(point) or cost(point))
    return tried


def test_local_search_finds_an_optimum_in_five_options_that_even_points_miss():
    space = "{lr: loguniform(1e-3, 10), steps: [1, 2, 4, 8, 16], graph: [ring, torus, cube], a: uniform(0, 1), b: [1, 2, 3]}"

    def cost(point):
        rest = (point["graph"] != "cube") + 4 * abs(point["a"] - 0.7) + abs(point["b"] - 2)
        return abs(math.log(point["lr"] / 0.225)) + abs(math.log(point["steps"] / 2)) + rest

    tried = search_on(cost, space, {"lr": 0.1, "steps": 8, "graph": "ring", "a": 0.5, "b": 2}, 20)
    assert len(tried) == len({repr(point) for point in tried}) == 20
    assert min(map(cost, tried)) == pytest.approx(0, abs=1e-9)
    assert min(map(cost, ranges.points(ranges.read(space), 20))) > 0.5


def test_a_new_momentum_keeps_the_effective_learning_rate_of_its_own_optimizer():
    space = "{outer.momentum: [0.5, 0.9], outer.lr: loguniform(0.01, 10), lr: loguniform(0.01, 10)}"
    tried = search_on(lambda _: 1.0, space, {"outer.momentum": 0.5, "outer.lr": 1.0, "lr": 0.3}, 2)
    assert tried[1] == {"outer.momentum": 0.9, "outer.lr": 0.2, "lr": 0.3}


def test_local_search_escapes_a_diverging_start_and_does_not_count_invalid_points():
    def cost(point):
        if point["steps"] == 1:
            return None
        return math.inf if point["lr"] > 0.35 else -point["lr"]

    tried = search_on(cost, "{steps: [1, 2], lr: loguniform(0.01, 10)}", {"steps": 2, "lr": 1.0}, 4)
    assert [(point["steps"], point["lr"]) for point in tried] == [(2, 1), (1, 1), (2, 0.667), (2, 0.445), (2, 0.297)]


@pytest.mark.parametrize(("beyond", "chosen"), [(0.1, 0.1), (math.nan, 0.1), (0.78, 0.15)])
def test_local_search_keeps_a_distance_from_a_learning_rate_that_broke_down(beyond, chosen, tmp_path):
    def run(jobs):
        rates = [float(options[-1].partition("=")[2]) for options, *_ in jobs]
        return [0.7 + rate if rate < 0.16 else beyond for rate in rates]

    tuner = Tuner(tmp_path / "trials.jsonl", run=run)
    trials = search(tuner, [*QUADRATIC, "optimizer.lr=0.1"], {"optimizer.lr": (0.01, 1, True)}, 4, "local")
    assert sorted(trial.point["optimizer.lr"] for trial in trials) == [0.1, 0.15, 0.184, 0.225]
    assert trials[0].point == {"optimizer.lr": chosen}


@pytest.mark.parametrize(("beyond", "chosen"), [(0.9, 0.1), (math.nan, 0.1), (0.7, 0.15)])
def test_doubled_or_diverged_loss_counts_as_a_breakdown(beyond, chosen):
    trials = [Trial((), {"lr": lr}, 9, loss) for lr, loss in ((0.15, 0.4), (0.1, 0.5), (0.18, beyond))]
    assert choose_with_margin(trials, {"lr": (0.01, 1, True)}, higher_is_better=False).point == {"lr": chosen}


def test_local_search_begins_at_the_options_given_or_the_nearest_allowed():
    space = (
        "{optimizer.lr: loguniform(1e-3, 0.2), local_steps: [1, 4, 8], topology: [ring, torus], clip: uniform(1, 3)}"
    )
    start = find_start([*QUADRATIC, "optimizer.lr=0.5", "local_steps=5", "topology=torus"], ranges.read(space))
    assert start == {"optimizer.lr": 0.2, "local_steps": 4, "topology": "torus", "clip": 2.0}


def test_normalise_point_rounds_integer_options_and_drops_inapplicable_ones():
    over = "{local_steps: uniform(1, 8), optimizer.lr: uniform(0, 2), compressor: [sign, nearest], "
    over += "compressor.bits: uniform(2, 4)}"
    method, space = [*QUADRATIC, "algorithm=choco", "optimizer.lr=1"], ranges.read(over)
    point = {"local_steps": 2.7, "optimizer.lr": 0.4, "compressor": "nearest", "compressor.bits": 3.2}
    assert normalise_point(method, space, point) == point | {"local_steps": 3, "compressor.bits": 3}
    assert "compressor.bits" not in normalise_point(method, space, point | {"compressor": "sign"})


def test_more_local_steps_or_accumulation_get_no_more_epochs():
    method = [*DIGITS, "epochs=16", "batch=10"]
    full = make_config(method)["rounds"]
    for point, rounds in [({"local_steps": 4}, full / 4), ({"accumulate": 2}, full / 2), ({"optimizer.lr": 1}, full)]:
        assert plan_trial(method, point, full)[1] == math.ceil(rounds)
        assert plan_trial(method, point, full // 3)[1] == pytest.approx(rounds / 3, abs=1)


def test_trial_budget_scales_with_its_rung(tmp_path):
    method = [*QUADRATIC, "cost=wan", "budget=simulated:0.6"]
    _, trials = run_tune(tmp_path, "over={local_steps: [1, 2, 4]}", f"metric={DISTANCE}", *method)
    short = [measured(options, None, [1000], "simulated") for options, *_ in trials[:3]]
    assert all(0.14 < seconds <= 0.21 for seconds in short)
    options, _, _, value = trials[3]
    assert 0.54 < measured(options, None, [1000], "simulated") <= 0.6
    assert measured(yaml.safe_load((tmp_path / "all.yaml").read_text()), None, [1000], DISTANCE) == value


def test_without_halving_every_trial_has_full_length_and_averages_its_seeds(tmp_path):
    over = "over={optimizer.lr: [0.01, 0.03, 0.1]}"
    printed, trials = run_tune(
        tmp_path, over, "halving=false", "seeds=2", "rounds=15", f"metric={DISTANCE}", *QUADRATIC
    )
    assert [(rounds, seeds) for _, rounds, seeds, _ in trials] == [(15, [1000, 1001])] * 3
    each = [measured(trials[0][0], 15, [seed], DISTANCE) for seed in (1000, 1001)]
    assert each[0] != each[1]
    assert trials[0][3] == pytest.approx(sum(each) / 2)
    assert "one seed" not in printed
    assert "warning" not in printed


def test_the_command_searches_both_momenta_steps_bits_accumulation_and_the_graph_with_a_figure(tmp_path):
    over = (
        "over={optimizer.momentum: [0.0, 0.5], algorithm.outer.momentum: [0.2, 0.4], local_steps: [1, 2], "
        "compressor.bits: [2, 4], accumulate: [1, 2], topology: [ring, complete]}"
    )
    method = ["algorithm=noloco", "compressor=nearest", "optimizer=momentum", "epochs=0.5", "validation=0.2", *DIGITS]
    printed, trials = run_tune(tmp_path, over, "sampler=local", "trials=7", *method)
    tuned = {option for options, *_ in trials for option in options[len(method) :]}
    assert len(trials) == 7
    assert len(tuned) == 12
    # The search is too short to learn, or to notice that its winner is unstable.
    expected = ("warning: the best trial is at chance", "warning: the best trial: algorithm.gamma is beyond")
    assert all(line.startswith(expected) for line in printed.splitlines() if "warning" in line)
    assert (tmp_path / "tuned.png").stat().st_size > 5_000


def test_invalid_point_is_skipped_and_reported(tmp_path):
    printed, trials = run_tune(tmp_path, "over={overlap: [3, 1]}", "local_steps=2", "rounds=4", *QUADRATIC)
    assert [options[-1] for options, *_ in trials] == ["overlap=1"]
    assert "local_steps=2, got overlap=3" in printed
    with pytest.raises(ValueError, match="local_steps=1, got overlap=4"):
        search(Tuner(tmp_path / "more.jsonl", DISTANCE), QUADRATIC, {"overlap": [3, 4]}, 2)


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["validation=0"], "chosen on the test set, which makes the result optimistic. validation=0.1"),
        (
            ["validation=0.1", "metric=eval/average/loss"],
            "chosen on the test set, which makes the result optimistic. Leave out",
        ),
        (["validation=0.1", "over={local_steps: [2]}"], "a larger local_steps gets more computation"),
    ],
)
def test_an_unfair_search_is_warned_of_before_it_runs(words, said, tmp_path):
    printed, _ = run_tune(tmp_path, "over={optimizer.lr: [0.1]}", "rounds=1", *DIGITS, *words)
    assert printed.startswith("warning:")
    assert said in printed.splitlines()[0]
    assert "seeds=2" in printed


@pytest.mark.parametrize(
    ("tried", "values", "said"),
    [
        ((1.14, 0.5, 0.1), (0.05, 3, True), "increase trials="),
        ((2.8, 0.5, 0.1), (0.05, 3, True), "widen it"),
        ((0.055, 0.5, 1), (0.05, 3, True), "widen it"),
        ((0.3, 0.5, 1), (0.05, 3, True), "increase trials="),
        ((4, 2, 1), [1, 2, 4], "widen it"),
        ((4, 2, 1), [1, 2, 4, 8], "increase trials="),
        ((0.0, 0.5, 0.9), [0.0, 0.5, 0.9], None),
        ((0.5, 1.14, 0.1), (0.05, 3, True), None),
    ],
)
def test_a_wider_range_is_advised_only_near_its_end(tried, values, said):
    advice = report.advise([Trial((), {"lr": lr}, 9, 0.5) for lr in tried], {"lr": values})
    assert [line.rpartition(", ")[2] for line in advice] == ([said] if said else [])


def test_a_tuned_recipe_works_in_a_copy_of_the_project_and_is_tracked(tmp_path, monkeypatch):
    (tmp_path / "first/conf/study").mkdir(parents=True)
    (tmp_path / "first/conf/study/paper.yaml").write_text("# @package _global_\nstudy: paper\nrounds: 3\n")
    monkeypatch.chdir(tmp_path / "first")
    words = ["--config-dir", "conf", "study=paper", "over={optimizer.lr: [0.02]}", "track=off", *QUADRATIC]
    run_tune(tmp_path / "first/tuned", *words)
    monkeypatch.chdir(tmp_path)
    shutil.move("first", "copy")
    monkeypatch.chdir("copy")
    chosen = make_config(["recipe=tuned/all.yaml"])
    assert (chosen["rounds"], chosen["optimizer"]["lr"], chosen["track"]) == (3, 0.02, "offline")


def test_tune_rereads_each_recipe_file_and_writes_a_tuned_recipe(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "b.yaml").write_text("- rounds=2")
    for rounds in (3, 4):
        (tmp_path / "a.yaml").write_text(f"- rounds={rounds}")
        _, trials = run_tune(tmp_path / "tuned", "recipe=a.yaml,b.yaml", "over={optimizer.lr: [0.02]}", *QUADRATIC)
        assert make_config(["recipe=tuned/recipe-a.yaml.yaml"])["rounds"] == rounds
    assert [trial[1] for trial in trials] == [3, 2, 4]


def test_a_later_search_has_the_length_of_the_edited_config(tmp_path):
    for rounds in (3, 4):
        (file := tmp_path / "mine.yaml").write_text(f"- rounds={rounds}")
        tuner = Tuner(tmp_path / f"{rounds}.jsonl", DISTANCE, plan_trial=plan_trial)
        (trial,) = search(tuner, [*QUADRATIC, f"recipe={file}"], {"optimizer.lr": [0.02]}, 1)
        assert trial.rounds == rounds


@pytest.mark.parametrize(("first", "metric"), [([], "val_accuracy"), (["validation=0"], "accuracy")])
def test_a_search_spares_the_test_set_by_default_and_goes_on_as_it_began(first, metric, tmp_path):
    words = ["over={optimizer.lr: [0.1]}", "rounds=1", *DIGITS]
    printed, trials = run_tune(tmp_path, *words, *first)
    assert f"eval/average/{metric}" in (tmp_path / "trials.jsonl").read_text()
    assert ("chosen on the test set" in printed) == bool(first)
    assert ("validation=0\n" in (tmp_path / "all.yaml").read_text()) == bool(first)
    assert "validation=0.1" not in (tmp_path / "all.yaml").read_text()
    assert run_tune(tmp_path, *words)[1] == trials
