"""The laws of a record, for the three main methods with a straggler, random step times and three seeds.

Every expected value is computed here, from the lines of the records. The law of W&B's history is tested with the tracking.
"""

import time
from itertools import pairwise
from statistics import fmean

import pytest

import gossip
from experiments import train
from experiments.compare import compare
from experiments.config.options import make_config
from experiments.record import records
from experiments.runners import trainer
from experiments.runners.loop import TrainingLoop
from experiments.runners.synchronous import SynchronousRun
from tests.support import launch, values
from tests.support.folders import read_lines
from tests.support.pace import Pace, live_workers_in_step

pytestmark = pytest.mark.integration

METHODS = {
    "dpsgd": "algorithm=dpsgd",
    "choco": "algorithm=choco compressor=sign algorithm.gamma=0.3",
    "adpsgd": "algorithm=adpsgd",
    "live": "algorithm=adpsgd clock=live",
}
COMMON = "task=quadratic n=4 optimizer.lr=0.05 optimizer.weight_decay=0.01 track=off progress=false evaluate_every=5"
SLOW = "cost=stragglers cost.work.work._target_=gossip.work.LogNormal +cost.work.work.seed=${seed}"
AXES = ("round", "steps", "samples", "bits", "megabytes", "seconds", "simulated")
LOSS = "eval/average/suboptimality"


def record(folder, words):
    train.run(make_config(f"{COMMON} {words}".split()), folder)
    return read_lines(folder / "metrics.jsonl")[1:]


def assert_ascending(rows):
    for axis in AXES:
        column = [row[axis] for row in rows if axis in row]
        assert column == sorted(column), axis
    assert all(first["round"] < second["round"] for first, second in pairwise(rows))


def without_seconds(rows):
    return [row | {"seconds": 0} for row in rows]


@pytest.mark.parametrize("method", METHODS)
def test_mean_curve_under_a_budget_has_the_shared_evaluations_and_ends_at_the_cell(tmp_path, method):
    words = f"{METHODS[method]} {SLOW} scheduler=cosine budget=simulated:{1 if 'adpsgd' in METHODS[method] else 2}"
    seeds = [record(tmp_path / str(seed), f"{words} seed={seed}") for seed in range(3)]
    assert len({rows[-1]["round"] for rows in seeds}) > 1
    shared = min(len(rows) for rows in seeds) - 1
    points = [*zip(*(rows[:shared] for rows in seeds)), [rows[-1] for rows in seeds]]
    if len({rows[shared]["round"] for rows in seeds}) == 1:  # the shortest run has ended at a regular evaluation
        points.insert(-1, [rows[shared] for rows in seeds])
    assert_curve(tmp_path, seeds, points)


def test_mean_curve_has_every_evaluation_by_time(tmp_path):
    words = f"algorithm=adpsgd {SLOW} scheduler=cosine rounds=40 clock.every_seconds=0.1"
    seeds = [record(tmp_path / str(seed), f"{words} seed={seed}") for seed in range(3)]
    points = [*zip(*(rows[:-1] for rows in seeds)), [rows[-1] for rows in seeds]]
    assert len(points) > 4
    assert any(len({row["round"] for row in point}) > 1 for point in points)
    assert_curve(tmp_path, seeds, points)


def assert_curve(folder, seeds, points):
    for rows in seeds:
        assert_ascending(rows)
    axes = ["round", "simulated", "megabytes"]
    result = compare(folder, x=axes, y=LOSS, figure=False)
    (row,), (curves,) = result.rows, result.curves.values()
    for axis in axes:
        curve = curves[axis, LOSS]
        assert curve.x == pytest.approx([fmean(each[axis] for each in point) for point in points])
        assert curve.y == pytest.approx([fmean(each[LOSS] for each in point) for point in points])
        assert curve.x == sorted(curve.x)
        assert (curve.x[-1], curve.y[-1]) == pytest.approx((row[axis].mean, row[LOSS].mean))


@pytest.mark.parametrize(
    ("method", "more", "closes"),
    [
        ("dpsgd", "", False),
        ("adpsgd", "", False),
        ("dpsgd", "final_average=timed", True),
        ("choco", "final_average=true", True),
        ("live", "", True),
        ("live", "clock.consensus=0", True),  # it completes the exchanges in flight
    ],
)
def test_extended_run_has_the_unbroken_rows_and_no_closing_row(tmp_path, method, more, closes, caplog):
    caplog.set_level("INFO")
    words = f"{METHODS[method]} {more} {SLOW} scheduler=inverse_sqrt checkpoint_every=5"
    whole = record(tmp_path / "whole", f"{words} rounds=20")
    short = record(tmp_path / "short", f"{words} rounds=10")
    extended = record(tmp_path / "extended", f"{words} rounds=20 resume={tmp_path / 'short'}")
    assert_ascending(extended)
    assert without_seconds(extended) == without_seconds(row for row in whole if not (closes and row["round"] == 10))
    assert read_lines(tmp_path / "short" / "metrics.jsonl")[1:] == short
    assert [each.args for each in caplog.records if "drops this row" in each.msg] == [short[-1]] * closes


def resume_with_a_late_rank(rank, size, store, folder, words):
    """Return whether rank 1 had loaded its checkpoint when this rank's loop began."""
    restore, train_loop = SynchronousRun.restore, TrainingLoop.train
    seen = []

    def restore_slowly(run, state_dict):
        done = restore(run, state_dict)
        if rank == 1:
            time.sleep(0.5)
            (folder / "loaded").touch()
        return done

    def look_and_train(loop, **options):
        seen.append((folder / "loaded").exists())
        train_loop(loop, **options)

    SynchronousRun.restore, TrainingLoop.train = restore_slowly, look_and_train
    config = make_config(f"{COMMON} {words} rounds=10 resume={folder}".split())
    trainer.run_rank(rank, gossip.connect(rank, size, store), lambda row: None, config, None, False)
    gossip.disconnect()
    return seen


def test_resumed_ranks_begin_together_so_that_no_start_counts_as_training(tmp_path):
    words = "n=2 checkpoint_every=5"
    record(tmp_path / "short", f"{words} rounds=5")
    assert values(launch(resume_with_a_late_rank, 2, tmp_path, tmp_path / "short", words)) == [[True], [True]]


LINEAR = """
import torch, gossip

def linear(n):
    return gossip.Problem(lambda x, i: -x.sum(), n, torch.zeros(1, dtype=torch.float64))
"""


@pytest.mark.parametrize("method", ["algorithm=adpsgd", "algorithm=choco compressor=identity clock=live"])
def test_models_of_a_real_straggler_are_from_the_round_of_their_point(tmp_path, method):
    """Every step adds 1 to a model, so the mean of the models counts the rounds. One slow step spans five evaluations."""
    (tmp_path / "line.py").write_text(LINEAR)
    words = f"{method} task={tmp_path}/line.py:linear n=3 optimizer.lr=1 optimizer.weight_decay=0 launch=workers launch.threads=1"
    with live_workers_in_step(Pace([40, 1, 1])):
        rows = record(tmp_path / "run", f"{words} rounds=60 clock.consensus=0")
    assert [row["round"] for row in rows] == list(range(0, 61, 5))
    assert_ascending(rows)
    for row in rows[:-1]:  # at the end, all wait for the last step of the straggler
        assert -row["eval/average/loss"] == pytest.approx(row["round"], abs=1.5)
        assert -row["eval/best/loss"] < row["round"] + 5


@pytest.mark.parametrize("method", ["dpsgd", "choco"])
@pytest.mark.parametrize("launch", ["launch=workers", "launch=blocks launch.processes=2"])
def test_real_synchronous_workers_wait_for_the_slowest_pace(tmp_path, method, launch):
    words = f"{METHODS[method]} {launch} launch.threads=1 n=3 rounds=5 local_steps=2 evaluate_every=1 dtype=float64"
    paced = record(tmp_path / "paced", f"{words} ++clock.pace=[0,0,0.1]")
    for row in paced[1:]:  # rank 0 of the blocks may begin its round a little later than the straggler
        assert row["seconds"] >= 0.2 * (row["round"] - 0.5)
    plain = record(tmp_path / "plain", f"{words} launch=here".replace("launch.processes=2", ""))
    assert [row[LOSS] for row in paced] == pytest.approx([row[LOSS] for row in plain], rel=1e-12)


@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("option", ["clock.pace=[0,1,0,0]", "clock.reweight=true", "clock.every_seconds=0.03"])
def test_option_of_a_clock_has_an_effect_or_a_note_or_is_refused(tmp_path, method, option):
    words = f"{METHODS[method]} {SLOW} rounds=10"
    plain = record(tmp_path / "plain", words)
    if method == "adpsgd" and option.startswith("clock.pace"):
        with pytest.raises(ValueError, match="pace"):
            record(tmp_path / "changed", f"{words} ++{option}")
        return
    changed = record(tmp_path / "changed", f"{words} ++{option}")
    notes = [note.text for note in records.read(tmp_path / "changed").notes]
    is_noted = any(f"{option.partition('=')[0]}=… has no effect" in note for note in notes)
    assert is_noted == (without_seconds(changed) == without_seconds(plain))


def test_setup_lists_a_pace_once_for_all_rows(tmp_path):
    for method in ("dpsgd", "adpsgd"):
        record(tmp_path / method, f"algorithm={method} launch=workers n=2 rounds=2 ++clock.pace=[0.02,0.01]")
    lines = str(compare(tmp_path, figure=False)).splitlines()
    assert [line.partition(":")[0] for line in lines if "pace [0.02, 0.01]" in line] == ["setup"]
