"""Random studies against a reader that is written here: where a cell is read, which rows are tested, and what the notes say."""

import json
import math
import random
from statistics import fmean
from typing import NamedTuple

import pytest

from experiments.compare import compare
from experiments.comparison.tables import table
from experiments.comparison.tables.standings import read_scores
from experiments.record import writing
from tests.support import slow_unless
from tests.support.comparisons import ACCURACY

SEEDS = ((0.0, 0.100), (0.02, 0.097), (-0.01, 0.104))  # the offset and the slope of each seed's curve
LIMIT = 0.05 + 1e-9


def write(
    root,
    name,
    steps,
    every,
    *,
    is_loop=True,
    lead=0.0,
    per_epoch=None,
    local_steps=1,
    bytes=0.5,
    seeds=SEEDS,
    **options,
):
    """Write a row whose accuracy rises with the epochs. A loop logs its loss in every third step, and at its end."""
    per_epoch = per_epoch or steps / 3
    tested = set(range(every, steps + 1, every)) if is_loop else {steps, *range(0, steps, every * local_steps)}
    logged = tested | {steps, *range(3, steps, 3)} if is_loop else tested
    kind = {"clock": {"kind": "lockstep"}} if is_loop else {"launch": {"kind": "here"}}
    for seed, (offset, slope) in enumerate(seeds):
        config = {"algorithm": {"_target_": f"gossip.{name}"}, "n": 4, "seed": seed, "local_steps": local_steps}
        rows = []
        for step in sorted(logged):
            row = {"round": step / local_steps, "epoch": step / per_epoch, "megabytes": bytes * (step // local_steps)}
            accuracy = 0.4 + offset + slope * step / per_epoch + lead * (1 + offset)
            rows.append(row | ({ACCURACY: accuracy} if step in tested else {"train/loss": 1.0}))
        with writing.Writer(root / f"{name}-{seed}", writing.make_header(config | kind | options), begun=rows):
            pass


class Reading(NamedTuple):
    value: float
    round: float  # at which the costs are read
    position: float
    newest: float
    ended: float


def read(folder, at, last):
    header, *rows = map(json.loads, (folder / "metrics.jsonl").read_text().splitlines())
    axis, amount = at or ("round", rows[-1]["round"])
    is_own_length = axis == "epoch" and header["config"].get("epochs") == amount
    within = [row for row in rows if ACCURACY in row and (is_own_length or row[axis] <= amount * (1 + 1e-12))]
    window = ([row for row in within if row["round"]] or within)[-last:]
    spent, round = window[-1][axis], window[-1]["round"]
    is_next_evaluated = any(ACCURACY in row and row["round"] == round + 1 for row in rows)
    if at and 0 < spent < amount and (is_next_evaluated or spent * (round + 1) / round > amount):
        amount = spent
    ended = rows[-1][axis] / amount if at or last > 1 else -math.inf  # otherwise, a row need not have ended
    position = fmean(row[axis] for row in window) / amount
    value = fmean(row[ACCURACY] for row in window)
    return Reading(value, round if at else rows[-1]["round"], position, spent / amount, ended)


def draw_study(root, rng):
    """Write two rows, and return `at`, `last`, and by how much the second is truly better."""
    lead = rng.choice((0.0, 0.01))
    if rng.random() < 0.25:  # the runs have three epochs, which each rounds up to whole rounds
        for name, own_lead in (("Alpha", 0), ("Beta", lead)):
            per_epoch, local_steps = rng.uniform(8, 60), rng.choice((1, 4, 32))
            steps = local_steps * math.ceil(3 * per_epoch / local_steps)
            write(
                root,
                name,
                steps,
                5,
                is_loop=False,
                lead=own_lead,
                per_epoch=per_epoch,
                local_steps=local_steps,
                epochs=3,
            )
        return ("epoch", 3), 1, lead
    is_loop, steps, every = rng.random() < 0.7, rng.randint(80, 200), rng.randint(1, 30)
    write(root, "Alpha", steps, every, is_loop=is_loop)
    write(root, "Beta", steps, rng.choice((every, rng.randint(1, 30))), is_loop=is_loop, lead=lead)
    part = rng.choice((1, rng.uniform(0.5, 1.1)))
    at = rng.choice((None, None, ("round", round(part * steps)), ("epoch", 3 * part), ("megabytes", part * steps / 2)))
    return at, rng.choice((1, 1, 2, 3)), lead


def get_metric(row):
    return next(key for key in row if key.startswith(ACCURACY))


def list_bold(result):
    return [result.rows[index]["label"] for index in sorted(table.best(result.rows, get_metric(result.rows[0])))]


@pytest.mark.parametrize("seed", [slow_unless(seed < 60, seed) for seed in range(400)])
def test_cells_verdicts_and_notes_follow_the_positions(seed, tmp_path):
    at, last, lead = draw_study(tmp_path, random.Random(seed))
    result = compare(tmp_path, y=ACCURACY, at=at, last=last, baseline="Alpha", figure=False)
    text = "\n".join(result.notes)
    readings = []
    for row, name in zip(result.rows, ("Alpha", "Beta"), strict=True):
        by_seed = [read(tmp_path / f"{name}-{each}", at, last) for each in range(len(SEEDS))]
        readings.append(Reading(*map(fmean, zip(*by_seed))))
        assert (row[get_metric(row)].mean, row["round"].mean) == pytest.approx(readings[-1][:2])

    early, late = sorted(readings, key=lambda reading: reading.position)
    has_ended_ahead = late.position - early.ended > LIMIT and early.value > late.value
    is_apart = late.position - early.position > LIMIT and not has_ended_ahead
    assert ("are read at different points" in text) == is_apart
    if is_apart:
        assert "significant" not in text.replace("cannot be tested", "")
        assert not list_bold(result)
        assert not any(row.marked for row in result.rows)
    elif lead and early.position == late.position:
        assert "Beta is significantly better" in text
        assert list_bold(result) == ["Beta"]
    for row, reading in zip(result.rows, readings):
        says_where = any("read at" in caveat for caveat in row._caveats)
        assert says_where if abs(reading.newest - 1) > LIMIT else is_apart or not says_where


@pytest.mark.parametrize(
    ("at", "lead", "bold", "is_tested"),
    [
        (None, -0.5, ["Beta"], False),
        ("round:100", -0.5, ["Beta"], False),
        (None, 0.5, ["Gamma"], True),  # its last value is its result
        ("round:100", 0.5, [], False),  # it trained on, and may have got worse
    ],
)
def test_an_early_third_row_keeps_the_verdict_between_the_others(tmp_path, at, lead, bold, is_tested):
    write(tmp_path, "Alpha", 100, 10)
    write(tmp_path, "Beta", 100, 10, lead=0.01)
    write(tmp_path, "Gamma", 100, 60, lead=lead)
    result = compare(tmp_path, y=ACCURACY, at=at, baseline="Alpha", figure=False)
    text = "\n".join(result.notes)
    assert "; better: Beta" in text
    assert ("not judged, as the rows are read at different points: Gamma" not in text) == is_tested
    assert ("not tested against Gamma" not in text) == is_tested
    assert list_bold(result) == bold


@pytest.mark.parametrize(("bytes", "marked"), [(0.1, ["Gamma"]), (2.0, ["Beta"])])
def test_no_asterisk_beside_an_untested_cheaper_row(tmp_path, bytes, marked):
    write(tmp_path, "Alpha", 100, 10, bytes=1.0)
    write(tmp_path, "Beta", 100, 10, lead=0.01)
    write(tmp_path, "Gamma", 100, 60, bytes=bytes)
    write(tmp_path, "Gamma2", 100, 60, bytes=3.0)
    result = compare(tmp_path, y=ACCURACY, x="megabytes", figure=False)
    assert [row["label"] for row in result.rows if row.marked] == marked


def test_a_row_without_the_cost_or_the_value_leaves_the_other_verdicts(tmp_path):
    write(tmp_path, "Alpha", 100, 10, bytes=1.0)
    write(tmp_path, "Beta", 100, 10, lead=0.01)
    for seed in range(3):
        config = {"algorithm": {"_target_": "gossip.Gamma"}, "n": 4, "seed": seed, "clock": {"kind": "lockstep"}}
        rows = [{"round": 100, ACCURACY: 0.1 + seed / 100}]
        with writing.Writer(tmp_path / f"Gamma{seed}", writing.make_header(config), begun=rows):
            pass
    assert [row["label"] for row in compare(tmp_path, x="megabytes", figure=False).rows if row.marked] == ["Beta"]
    assert "as runs have no value there: Gamma" in str(compare(tmp_path, at="round:50", baseline="Alpha", figure=False))


@pytest.mark.parametrize(("seeds", "remark"), [(SEEDS[:1], "not tested"), (SEEDS, "not significant")])
def test_untested_rows_are_no_tie_in_a_baseline_or_a_pareto_front(tmp_path, seeds, remark):
    for name in ("Alpha", "Beta", "Gamma", "Delta"):
        write(tmp_path, name, 30, 10, seeds=seeds, is_loop=False)
    result = compare(tmp_path, y=ACCURACY, baseline="Alpha", plot="pareto")
    assert f"hollow: lead {remark}" in result.figure.axes[0].get_xlabel()
    text = "\n".join(result.notes)
    assert ("a tie of" in text) == ("not significant:" in text) == (remark == "not significant")


def test_scores_keep_integers(tmp_path):
    config = {"algorithm": {"_target_": "gossip.DPSGD"}, "seed": 0}
    with writing.Writer(tmp_path, writing.make_header(config), begun=[{"round": 7, ACCURACY: 0.5}]):
        pass
    assert json.dumps(read_scores({"one": tmp_path}, ["round"])) == '{"one": {"round": {"0": 7}}}'
