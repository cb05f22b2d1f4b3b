"""`interval` in the command: its lengths, its record, its checkpoints and its processes."""

from functools import partial

import pytest
import torch
from torch.optim.lr_scheduler import CosineAnnealingLR

import gossip
from experiments import train
from experiments.record import records
from experiments.record.provenance.settings import extract_setting
from experiments.runners.building import build
from experiments.runners.interval import plan_intervals
from tests.support import configs
from tests.support.files import rewrite

SMALL = (
    "n=4",
    "dtype=float64",
    "task/model=logreg",
    "partition=iid",
    "track=off",
    "progress=false",
    "launch.threads=1",
)
SMALL += ("algorithm=diloco", "optimizer=adam", "scheduler=cosine", "cost=wan", "interval=0.03", "evaluate_every=1")
SLOW, RANDOM = ("cost/work=slow", "rounds=6"), ("cost/work=lognormal", "cost.work.seconds=0.01", "rounds=6", "seed=3")


def config(*options):
    return configs.config(*SMALL, *options)


def run(folder, *options):
    """The last models and the rows of the record."""
    return train.run(config(*options), folder, keep=True)[-1], records.read(folder).rows


def assert_same(one, other):
    torch.testing.assert_close(one, other, rtol=0, atol=1e-10, equal_nan=True)


@pytest.mark.integration
def test_interval_run_matches_simulate_and_records_time_and_samples(tmp_path):
    models, rows = run(tmp_path, *SLOW)
    setup, cosine = build(config(*SLOW)), partial(CosineAnnealingLR, T_max=15)  # 6 rounds of (1 + 3 + 3 + 3) / 4 steps
    algorithm = gossip.DiLoCo(gossip.scheduled(partial(torch.optim.Adam, lr=config()["optimizer"]["lr"]), cosine))
    *_, last = gossip.simulate(setup.task, algorithm, setup.schedule, 6, cost=setup.cost, interval=0.03)
    assert_same(models, last.x)
    assert rows[-1]["simulated"] == last.seconds > 6 * 0.1
    assert [row["samples"] for row in rows] == [32 * 2.5 * k for k in range(7)]
    assert rows[-2]["train/lr"] > rows[-1]["train/lr"] == pytest.approx(0)


@pytest.mark.parametrize(("accumulate", "steps_per_round"), [(1, 2.5), (2, 1.75)])
def test_epochs_count_the_samples_of_all_workers(accumulate, steps_per_round):
    chosen = config("cost/work=slow", f"accumulate={accumulate}", "epochs=3")
    per_round = steps_per_round * 4 * 32 * accumulate / build(chosen).task.size
    assert (chosen["rounds"] - 1) * per_round < 3 <= chosen["rounds"] * per_round
    assert chosen["scheduler"]["T_max"] == int(chosen["rounds"] * steps_per_round)


@pytest.mark.integration
def test_seeds_with_random_step_times_share_a_setting_and_each_schedule_ends_with_its_run(tmp_path):
    options = [(*RANDOM, "epochs=2", f"seed={seed}") for seed in (1, 2)]
    assert extract_setting(config(*options[0])) == extract_setting(config(*options[1]))
    one, other = (run(tmp_path / str(k), *words)[1][-1] for k, words in enumerate(options))
    assert one["samples"] != other["samples"]
    assert one["train/lr"] == other["train/lr"] == pytest.approx(0)


@pytest.mark.integration
@pytest.mark.parametrize("faults", [(), ("faults=kill", "faults.round=2")])
def test_resumed_interval_run_matches_uninterrupted_run(tmp_path, faults):
    options = (*RANDOM, *faults, "scheduler.T_max=25")
    models, rows = run(tmp_path / "whole", *options)
    run(tmp_path / "first", *options, "rounds=3", "checkpoint_every=3")
    resumed, their_rows = run(tmp_path / "second", *options, f"resume={tmp_path / 'first'}")
    assert_same(resumed, models)
    for key in ("samples", "simulated", "train/lr", "bits"):
        assert their_rows[-1][key] == pytest.approx(rows[-1][key])


@pytest.mark.integration
def test_a_resume_may_change_the_workers_but_not_the_interval(tmp_path):
    options = (*SLOW, "scheduler=constant")
    run(tmp_path / "first", *options, "rounds=2", "checkpoint_every=2")
    options += (f"resume={tmp_path / 'first'}",)
    with pytest.raises(ValueError, match="interval=0.03 before and 0.05 now"):
        run(tmp_path / "longer", *options, "interval=0.05")
    with pytest.warns(UserWarning, match="resumed by n=2"):
        assert run(tmp_path / "two", *options, "n=2", "resume_average=true")[1][-1]["samples"] == 32 * (2 * 2.5 + 4 * 2)
    with pytest.raises(ValueError, match="is from a run with an interval"):
        run(tmp_path / "without", *options, "interval=null", "resume_average=true")


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [("launch=blocks", "overlap=true"), ("launch=workers", "faults=rejoin", "faults.round=2", "faults.back=4")],
    ids=["blocks", "workers with a fault"],
)
def test_processes_agree_with_the_simulation(tmp_path, options):
    expected, rows = run(tmp_path / "here", *RANDOM, *options[1:])
    found, their_rows = run(tmp_path / "processes", *RANDOM, *options)
    assert_same(found, expected)
    assert [their_rows[-1][key] for key in ("samples", "simulated")] == [rows[-1]["samples"], rows[-1]["simulated"]]


@pytest.mark.slow
def test_longer_interval_sends_fewer_bits_in_live_run(tmp_path):
    live = ("algorithm=dpsgd", "cost=none", "clock=live", "launch=workers", "rounds=30", "evaluate_every=30")
    for seconds in ("1e-9", "1e6"):
        train.run(config(*live, f"interval={seconds}"), tmp_path / seconds)
    assert records.read(tmp_path / "1e6").rows[-1]["bits"] < records.read(tmp_path / "1e-9").rows[-1]["bits"]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("interval=-1 epochs=1", "must be a positive number of seconds"),
        ("interval=inf", "would never end"),
        ("cost=none", "without a cost"),
        ("local_steps=2", "Set local_steps=1"),
        ("local_epochs=1", "both define when to exchange"),
        ("algorithm=adpsgd", "the clock's own option interval"),
        ("algorithm=allreduce", "so it has no local steps"),
        ("cost.work.seconds=0", "take only 0 s"),
    ],
)
def test_build_rejects_invalid_interval_options(options, message):
    with pytest.raises(ValueError, match=message):
        build(config(*options.split()))


def test_rounds_are_recomputed_after_trace_file_changes(tmp_path):
    (trace := tmp_path / "trace.txt").write_text("0.010 0.010 0.010 0.010\n" * 2)
    options = "cost/work=trace", f"cost.work.path={trace}", "epochs=3"
    before = config(*options)["rounds"]
    rewrite(trace, b"0.010", b"0.030")
    assert config(*options)["rounds"] > 2 * before


def test_rounds_are_recomputed_after_work_function_is_redefined(monkeypatch):
    rounds = []
    for seconds in (0.01, 0.03):
        monkeypatch.setattr("__main__.make_work", partial(gossip.work.Constant, seconds), raising=False)
        own = config("rounds=10") | {"cost": {"work": {"_target_": "__main__.make_work"}}}
        rounds.append(plan_intervals(own).count_rounds(30))
    assert rounds == [10, 30]
