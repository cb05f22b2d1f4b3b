"""The record, the summary and the comparison of a live run account for its final rounds and its skipped exchanges."""

import shutil
from types import SimpleNamespace

import pytest

from experiments.comparison.caveats.notes import describe_live_runs
from experiments.record import records
from experiments.record.columns import Columns
from experiments.record.reporting.summary import format_summary
from tests.support.short_runs import rows_of

BEFORE = "live/before_final_rounds/"


@pytest.mark.integration
def test_final_rounds_count_in_the_bytes_and_earlier_metrics_are_kept(tmp_path):
    options = ["algorithm=choco", "compressor=sign", "clock=live", "launch=workers", "n=3", "rounds=10"]
    last = rows_of(tmp_path, *options, "task=digits", "dtype=float32", "clock.consensus=7")[-1]
    assert last["bits"] - last[f"{BEFORE}bits"] == pytest.approx(7 * 2 * 650 * 32)  # 650 parameters, 2 neighbours
    assert last["consensus/distance"] < 1e-9 < last[f"{BEFORE}consensus/distance"]
    assert last["eval/average/loss"] == pytest.approx(last[f"{BEFORE}eval/average/loss"], rel=1e-4)
    assert last["train/compression"] > 25
    summary = format_summary(last)
    assert "7 final gossip rounds" in summary
    assert f"Before the final rounds: consensus distance {last[f'{BEFORE}consensus/distance']:.6g}" in summary
    assert describe_live_runs({"a": [SimpleNamespace(columns=Columns.of([last]), config={"launch": {}})]}, [])[
        0
    ].startswith("a: the last evaluation follows")


@pytest.mark.parametrize(("skipped", "is_mentioned"), [(0.05, False), (0.85, True)])
def test_only_a_large_share_of_skipped_exchanges_is_mentioned(skipped, is_mentioned):
    last = {"round": 50, "megabytes": 1.0, "seconds": 1.0, "live/skipped": skipped, "live/final_rounds": 0}
    assert ("5 % of their exchanges" in format_summary(last)) == is_mentioned
    assert (
        len(describe_live_runs({"a": [SimpleNamespace(columns=Columns.of([last]), config={"launch": {}})]}, []))
        == is_mentioned
    )


@pytest.mark.integration
def test_an_extended_run_does_not_repeat_an_outage_that_is_over(tmp_path):
    options = ["algorithm=adpsgd", "clock=live", "launch=workers", "n=3", "clock.pace=0.01", "checkpoint_every=10"]
    rows_of(tmp_path / "first", *options, "rounds=20")  # It stands for a run whose worker has returned in time.
    outage = ["faults=rejoin", "faults.round=2", "faults.back=5", "resume_changed=true"]
    rows = rows_of(tmp_path / "longer", *options, *outage, "rounds=40", f"resume={tmp_path / 'first'}")
    assert rows[-1]["round"] == 40
    assert {row["workers"] for row in rows} == {3}


@pytest.mark.integration
def test_a_worker_that_was_due_but_not_back_does_not_go_on_from_its_old_model(tmp_path):
    options = ["algorithm=adpsgd", "clock=live", "launch=workers", "n=3", "clock.pace=0.01", "checkpoint_every=10"]
    rows_of(tmp_path / "early", *options, "rounds=10")
    rows_of(tmp_path / "first", *options, "rounds=40", f"resume={tmp_path / 'early'}")
    shutil.copy(tmp_path / "early" / "live-1.pt", tmp_path / "first")  # its last checkpoint before the outage
    outage = ["faults=rejoin", "faults.round=18", "faults.back=22", "resume_changed=true"]
    rows_of(tmp_path / "longer", *options, *outage, "rounds=80", f"resume={tmp_path / 'first'}")
    assert [1] in [event["lost"] for event in records.read(tmp_path / "longer").status.get("events", [])]
