"""`budget=` gives a run the most rounds that cost no more, with a learning-rate schedule that ends with it."""

import math
import warnings
from functools import partial

import pytest
import torch

import experiments
import gossip
import graphs
from experiments import train
from experiments.comparison.comparison import compare
from experiments.config import options
from experiments.config.validation import unused
from experiments.record import names, records
from experiments.record.provenance import settings
from experiments.runners import trainer
from experiments.runners.building import build
from tests.support import configs
from tests.support.command import here  # noqa: F401
from tests.support.pace import live_workers_in_step

COMMON = ("task=random_quadratic", "n=4", "cost=wan", "optimizer.lr=0.05", "evaluate_every=1000", "track=off")
COMMON += ("progress=false", "scheduler=cosine")


def config_of(words):
    given = {word.partition("=")[0] for word in words.split()}
    return configs.config(*(word for word in COMMON if word.partition("=")[0] not in given), *words.split())


def run_to_end(config):
    rows = []
    with warnings.catch_warnings(action="ignore"):
        trainer.train(config, build(config), rows.append)
    return {key: value for key, value in rows[-1].items() if key != "seconds"}


@pytest.mark.integration
@pytest.mark.parametrize(
    ("budget", "words"),
    [
        ("simulated:0.5", "algorithm=allreduce accumulate=2"),
        ("megabytes:0.01", "final_average=true"),
        ("megabytes:0.01", "final_average=timed cost.average=doubling"),
        ("simulated:0.9", "final_average=timed"),
        ("simulated:0.9", "final_average=timed faults=kill"),
        ("simulated:0.5", "final_average=timed algorithm=adpsgd cost/work=slow"),
        ("simulated:0.9", "faults=rejoin algorithm=choco compressor=topk algorithm.gamma=0.2"),
        ("megabytes:0.006", "faults=kill"),
        ("simulated:0.5", "algorithm=adpsgd cost/work=slow"),
        ("simulated:0.9", "algorithm=diloco interval=0.05 cost/work=exponential"),
        ("megabytes:0.0005", "algorithm=choco compressor=threshold algorithm.gamma=0.2 rounds=10"),
        ("gradients:9", "algorithm=choco compressor=sign optimizer.weight_decay=0.01 final_average=timed faults=kill"),
        ("gradients:200", "task=least_squares batch=4 algorithm=adpsgd accumulate=2 local_steps=3 final_average=true"),
        ("gradients:100", "task=least_squares batch=4 algorithm=gt_hsgd"),
        ("gradients:20", "algorithm=fedavg algorithm.count=2 local_steps=3"),
        ("gradients:30", "algorithm=diloco interval=0.05 cost/work=exponential"),
    ],
)
def test_budget_picks_the_most_rounds_that_fit_and_matches_fixed_length_run(budget, words):
    axis, amount = budget.split(":")
    budgeted = config_of(f"{words} budget={budget}")
    rounds, last = budgeted["rounds"], run_to_end(budgeted)
    assert last["round"] == rounds > 3
    assert last == run_to_end(config_of(f"{words} rounds={rounds}"))
    assert last[axis] <= float(amount) < run_to_end(config_of(f"{words} rounds={rounds + 1}"))[axis]


@pytest.mark.parametrize("algorithm", ["dpsgd", "adpsgd"])
def test_a_timed_final_average_costs_a_ring_all_reduce(algorithm):
    words = (
        f"task=quadratic algorithm={algorithm} rounds=5 cost.average=ring cost.links.latency=0.01 cost.links.nic=1000"
    )
    apart, free, timed = (run_to_end(config_of(f"{words} final_average={value}")) for value in (False, True, "timed"))
    model_bytes = 10 * 4
    assert free["simulated"] == apart["simulated"]
    assert timed["simulated"] - apart["simulated"] == pytest.approx(6 * (0.01 + model_bytes / 4 / 1000))
    assert timed["bits"] - apart["bits"] == pytest.approx(6 * 8 * model_bytes / 4)
    assert timed | {"simulated": 0} == free | {"simulated": 0}


@pytest.mark.parametrize("way", ["doubling", "direct", "graph", "fastest", "server"])
def test_timed_final_average_costs_one_all_reduce_round(way):
    words = f"n=6 cost=routed cost.links.topology=ring cost.links.latency=0.01 cost.average={way} rounds=1"
    apart, timed = (run_to_end(config_of(f"{words} final_average={value}")) for value in (False, "timed"))
    one_round = run_to_end(config_of(f"{words} algorithm=allreduce cost.work.seconds=0"))
    for axis in ("simulated", "bits"):
        assert timed[axis] - apart[axis] == pytest.approx(one_round[axis])


@pytest.mark.parametrize(("text", "value"), [("1", True), ("yes", True), ("off", False), ("0", False)])
def test_final_average_takes_every_spelling_of_true_and_false(text, value):
    assert config_of(f"final_average={text}")["final_average"] is value


def test_unknown_final_average_raises():
    with pytest.raises(ValueError, match="final_average must be true, false or timed, got 'timd'"):
        config_of("final_average=timd")


@pytest.mark.slow
def test_multiprocess_run_spends_the_budget_predicted_by_dry_run(tmp_path):
    config = config_of("launch=blocks launch.processes=2 launch.threads=1 cost/work=exponential budget=simulated:0.5")
    train.run(config, tmp_path)
    assert config["rounds"] == config_of("cost/work=exponential budget=simulated:0.5")["rounds"]
    assert 0.4 < records.read(tmp_path).rows[-1]["simulated"] <= 0.5


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("rounds=400 warmup_steps=20", {"rounds": 100, "warmup_steps": 5, "T_max": 100}),
        ("rounds=100 local_steps=8 warmup_steps=200", {"rounds": 12, "warmup_steps": 24, "T_max": 96}),
        ("task=digits epochs=3 warmup_epochs=0.15 local_steps=50", {"rounds": 2, "warmup_steps": 5, "epochs": None}),
        ("rounds=400 warmup_steps='${gossip.share:0.1,${rounds}}'", {"warmup_steps": 10}),
        ("interval=0.1 rounds=40 warmup_steps=20", {"rounds": 10, "warmup_steps": 5, "T_max": 100}),
        ("scheduler=multistep", {"steps": 100, "milestones": [0.5, 0.75]}),
        (
            "task=digits epochs=200 scheduler=multistep scheduler.milestones=[60,120]",
            {"milestones": [30, 60], "unit": "steps"},
        ),
        ("rounds=400 scheduler=step", {"step_size": 25}),
    ],
)
def test_budget_rescales_lr_schedule_proportionally(words, expected):
    config = config_of(f"{words} cost=compute cost.work.seconds=0.01 budget=simulated:1")  # 100 steps
    found = config | config["scheduler"]
    assert {key: found[key] for key in expected} == expected


def test_last_of_budget_and_rounds_overrides_wins():
    words = ["task=random_quadratic", "n=4", "cost=wan"]
    first = options.make_config([*words, "budget=simulated:1", "rounds=7"])
    assert (first["rounds"], first["budget"], first["fitted"]) == (7, None, None)
    assert "budget=… has no effect" in next(unused.make_notes(first, ["budget=simulated:1", "rounds=7"]))
    assert options.make_config([*words, "budget=simulated:1", "rounds=7"], budget="simulated:1.0")["rounds"] == 49


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("budget=10", "must have the form AXIS:NUMBER.* got 10"),
        ("budget=seconds:10", "as in simulated:7.5.* got seconds:10"),
        ("budget=simulated:0.001", r"is spent before round 1 ends, at simulated:0.02"),
        ("budget=simulated:1 cost=none", "without a cost model.*cost=wan"),
        ("budget=megabytes:1 clock=live launch=workers", "clock=live cannot be used with budget.*clock=asynchronous"),
        ("budget=megabytes:1 faults=kill faults.seconds=2 launch=workers", "Schedule it by round"),
    ],
)
def test_invalid_or_infeasible_budget_raises(words, message):
    with pytest.raises(ValueError, match=message):
        config_of(words)


@pytest.mark.integration
def test_seeds_with_different_round_counts_are_grouped_by_budget(here, tmp_path):  # noqa: F811
    words = [*COMMON, "cost/work=exponential", "rounds=300", "warmup_steps=30", "hydra.sweep.dir=sweep"]
    here("-m", *words, "budget=simulated:0.3,simulated:0.6", "seed=0,1,2")
    runs = [records.read(folder) for folder in sorted((tmp_path / "sweep").glob("[0-9]"))]
    assert len({run.config["rounds"] for run in runs}) > 2
    assert len({run.setting for run in runs}) == len({names.make_group_name(run.config) for run in runs}) == 2
    result = compare(tmp_path / "sweep", x="simulated", figure=False)
    assert [len(members) for members in result.members.values()] == [3, 3]
    assert result.by == "algorithm,budget"


@pytest.mark.integration
def test_a_resumed_run_spends_the_rest_of_its_budget(tmp_path):
    def run(name, more):
        train.run(config_of(f"scheduler=constant checkpoint_every=5 {more}"), tmp_path / name)
        return records.read(tmp_path / name).rows[-1]

    first = run("first", "budget=simulated:0.3")
    last = run("more", f"budget=simulated:1 resume={tmp_path / 'first'} cost.links.latency=0.09 resume_changed=true")
    assert (first["round"], last["round"]) == (14, 14 + math.floor((1 - first["simulated"]) / 0.1001))
    assert 0.9 < last["simulated"] <= 1


@pytest.mark.integration
@pytest.mark.parametrize(
    "method", ["algorithm=dpsgd", "algorithm=adpsgd", "algorithm=adpsgd clock=live", "launch=blocks"]
)
def test_a_resumed_run_spends_the_rest_of_its_gradients_with_another_batch(method, tmp_path):
    def run(name, more):
        train.run(
            config_of(f"task=least_squares scheduler=constant checkpoint_every=50 {method} {more}"), tmp_path / name
        )
        last = records.read(tmp_path / name).rows[-1]
        return last["round"], last["gradients"]

    assert run("first", "batch=4 budget=gradients:23") == (5, 20)
    assert run("more", f"batch=7 budget=gradients:47 resume={tmp_path / 'first'}") == (8, 41)


@pytest.mark.integration
@live_workers_in_step()
def test_real_live_workers_spend_a_budget_of_gradients_also_after_a_resume(tmp_path):
    words = "task=least_squares n=2 algorithm=adpsgd clock=live launch=workers cost=none local_steps=2"

    def run(name, more):
        options = "scheduler=inverse_time optimizer.weight_decay=0.01 sampling=cyclic checkpoint_every=50"
        train.run(config_of(f"{words} {options} {more}"), tmp_path / name)
        last = records.read(tmp_path / name).rows[-1]
        return last["round"], last["gradients"]

    assert config_of(f"{words} batch=4 budget=gradients:47")["scheduler"]["T_max"] == 10
    assert run("first", "batch=2 accumulate=2 budget=gradients:47") == (5, 40)
    _, spent = run("more", f"batch=7 accumulate=1 budget=gradients:200 resume={tmp_path / 'first'}")
    assert 200 - 14 < spent <= 200  # the first run's workers may have overshot its end


@pytest.mark.parametrize(("amount", "rounds"), [("3", "0"), ("1e9", "250,000,000")])
def test_real_live_workers_refuse_a_budget_of_too_few_or_too_many_rounds(amount, rounds):
    with pytest.raises(ValueError, match=f"buys {rounds} rounds of gradients:4"):
        config_of(f"task=least_squares batch=4 clock=live launch=workers budget=gradients:{amount}")


@pytest.mark.integration
def test_checkpoint_without_a_count_refuses_a_budget_of_gradients(tmp_path, monkeypatch):
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr("experiments.runners.effort.Effort.state_dict", lambda self: {})
        train.run(config_of("scheduler=constant rounds=2 checkpoint_every=2"), tmp_path)
    with pytest.raises(ValueError, match="no count of the gradients so far"):
        config_of(f"scheduler=constant budget=gradients:9 resume={tmp_path}")


class Anchored(gossip.Method):
    def round(self, s, run):
        s.x = run.mix(s.x - run.lr * run.grad(s.x, full=run.k % 3 == 0))


@pytest.mark.integration
def test_sweep_and_simulate_give_a_method_with_full_passes_the_same_rounds(tmp_path):
    problem = gossip.Problem(lambda x, i, j: (x - j).square(), 4, torch.ones(1), samples=10, batch=2)
    options = {"budget": "gradients:27", "scheduler": "cosine", "folder": tmp_path, "progress": False}
    runs = experiments.sweep(problem, over={"algorithm": [Anchored(), "dpsgd"]}, **options)
    assert [(run["round"], run["gradients"]) for run in runs] == [(5, 26), (13, 26)]  # 10 + 2 + 2 + 10 + 2
    assert gossip.fit_rounds("gradients:27", problem, Anchored(), graphs.ring(4)) == 5


def make_problem():
    return gossip.Problem(lambda x, i, j: (x - j).square(), 4, torch.ones(1), samples=10, batch=2)


def make_model_and_data():
    data = torch.arange(80.0).view(40, 2) / 80, torch.arange(40) % 2
    return "logreg", data, data


@pytest.mark.integration
@pytest.mark.parametrize(
    "algorithm",
    ["adpsgd", gossip.DPSGD(), gossip.Choco(gamma=0.3), Anchored()],
    ids=["AD-PSGD", "D-PSGD", "CHOCO", "own"],
)
@pytest.mark.parametrize("make", [lambda: [make_problem()], make_model_and_data], ids=["problem", "data"])
def test_run_of_python_objects_resumes_with_a_larger_budget(make, algorithm, tmp_path):
    options = {"algorithm": algorithm, "n": 4, "scheduler": "inverse_time", "optimizer.weight_decay": 0.01}
    run = partial(experiments.run, **options, checkpoint_every=100, folder=tmp_path, progress=False)
    first = run(*make(), budget="gradients:100")
    resumed = run(*make(), budget="gradients:200", resume=first.folder)
    unbroken = run(*make(), budget="gradients:200")
    assert first["round"] < resumed["round"]
    for key in ("round", "gradients", "eval/average/loss"):
        assert resumed[key] == unbroken[key]
    with pytest.raises(ValueError, match="is from a run with seed=0"):
        run(*make(), budget="gradients:200", resume=first.folder, seed=1)


@pytest.mark.integration
def test_experiments_run_accepts_a_budget():
    x = torch.randn(60, 4, generator=torch.Generator().manual_seed(0))
    data = x, x[:, 0] > 0
    given = {"n": 4, "scheduler": "cosine", "warmup_steps": 30, "folder": None, "progress": False}
    result = experiments.run(torch.nn.Linear(4, 2), data, data, rounds=300, budget="megabytes:0.004", **given)
    assert (result["round"], result["megabytes"]) == (50, 0.004)  # 10 numbers to two neighbours
    config = records.read(result.folder).config
    assert (config["warmup_steps"], config["scheduler"]["T_max"]) == (5, 50)
    result = experiments.run(torch.nn.Linear(4, 2), data, data, budget="megabytes:0.004", **given)
    assert records.read(result.folder).config["warmup_steps"] == 30


def test_budget_rescales_warmup_only_if_rounds_is_set():
    words = ["task=random_quadratic", "n=4", "cost=wan", "warmup_steps=30"]
    found = [
        options.make_config([*words, *more, "budget=simulated:1"])["warmup_steps"] for more in ([], ["rounds=300"])
    ]
    assert found == [30, 5]


@pytest.mark.parametrize(("length", "warmup"), [("", 30), ("rounds=300", 5)])
def test_continued_run_scales_its_warmup_as_the_stored_run_did(length, warmup, monkeypatch):
    words = ["task=random_quadratic", "n=4", "cost=wan", "warmup_steps=30", *length.split(), "budget=simulated:1"]
    stored = options.make_config(words)
    reworded = stored | {"fitted": stored["fitted"] | {"warmup_steps": "a tenth" if length else "0.1 of the run"}}
    older = stored | {"fitted": {key: value for key, value in stored["fitted"].items() if key != "schedule_stretched"}}
    assert not settings.find_differences(older, stored)
    for previous in (reworded, older):
        monkeypatch.setattr("experiments.config.budget._read_previous_config", lambda *_, config=previous: config)
        continued = options.make_config([word for word in words if word != length])
        assert (continued["warmup_steps"], continued["fitted"]) == (warmup, stored["fitted"])


@pytest.mark.integration
def test_missed_budget_and_overlong_warmup_are_recorded(tmp_path):
    config = config_of("scheduler=constant warmup_steps=20 budget=simulated:0.3")
    for name, rounds in {"kept": 14, "above": 15, "below": 12}.items():
        train.run(config | {"rounds": rounds, "seed": rounds}, tmp_path / name)
    kept, above, below = (records.read(tmp_path / name) for name in ("kept", "above", "below"))
    assert not kept.reason
    assert "above its budget" in above.reason
    assert "a round below" in below.reason
    assert [[str(note) for note in run.notes[1:]] for run in (kept, above, below)] == [
        [],
        ["warning: the run ended above its budget=simulated:0.3"],
        ["warning: the run ended more than a round below its budget=simulated:0.3"],
    ]
    assert "the warm-up has 20 steps and the run 14" in kept.header["note"]
    (note,) = (note for note in compare(tmp_path, figure=False).notes if "are not equal" in note)
    assert "above its budget" in note
    assert "a round below" in note
