"""W&B's history equals the record, also after a job has repeated rounds."""

import json
import subprocess
import sys

import pytest
import torch
import wandb

import experiments
import gossip
import graphs
from experiments.comparison.selection import wandb_runs
from experiments.config import options
from experiments.jobs import job
from experiments.record import records, tracking, wandb_summary
from experiments.record.provenance.settings import encode
from tests.support import PATIENCE, slow_unless
from tests.support.wandb_runs import server as server  # a fixture
from tests.support.wandb_server import ENTITY, PROJECT

pytestmark = pytest.mark.integration

SMALL = ["task=quadratic", "n=4", "rounds=8", "evaluate_every=1", "progress=false"]


def sync(folder):
    wandb.teardown()  # waits for the files
    if parts := list(folder.glob("**/wandb/offline-run-*")):
        command = [sys.executable, "-m", "wandb", "sync", *parts]
        subprocess.run(command, cwd=folder, check=True, capture_output=True, timeout=PATIENCE)


def train(folder, *more, stops_after=None):
    log = tracking.Tracker.log

    def log_and_stop(tracker, row):
        log(tracker, row)
        if row["round"] == stops_after:
            raise KeyboardInterrupt

    config = options.make_config([*SMALL, *more])
    if stops_after is None:
        job.run(config, folder)
        return
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(tracking.Tracker, "log", log_and_stop)
        with pytest.raises(KeyboardInterrupt):
            job.run(config, folder)


def assert_compare_reads(*folders):
    """The runs that `compare` reads from the server are these records."""
    read = list(wandb_runs.read(f"wandb:{ENTITY}/{PROJECT}"))
    assert [run.rows for run in read] == [records.read(folder).rows for folder in folders]
    return read


def assert_history_is_the_record(server, folder):
    (run,) = assert_compare_reads(folder)
    stored = server.runs[run.folder.name]
    history = [{key: value for key, value in row.items() if not wandb_summary.is_added(key)} for row in stored.rows]
    assert encode([row for row in history if "round" in row]) == encode(run.rows)
    assert [each.state for each in server.runs.values() if each is not stored] == ["failed"] * (len(server.runs) - 1)


@pytest.mark.parametrize(
    ("algorithm", "first", "second"),
    [
        slow_unless(True, "dpsgd", "offline", "offline"),
        slow_unless(True, "choco", "online", "online"),
        slow_unless(True, "adpsgd", "offline", "online"),
        slow_unless(False, "dpsgd", "online", "offline"),
        slow_unless(False, "adpsgd", "synced", "offline"),
    ],
)
def test_a_job_that_is_past_its_checkpoint_gets_a_new_run(algorithm, first, second, server, tmp_path):
    folder = tmp_path / "run"
    settings = f"algorithm={algorithm}", "checkpoint_every=4"
    train(folder, *settings, f"track={first.replace('synced', 'offline')}", stops_after=6)
    if first == "synced":
        sync(tmp_path)
    train(folder, *settings, f"track={second}", f"resume={folder}")
    sync(tmp_path)
    assert len(server.runs) == (1 if first == "offline" else 2)
    assert_history_is_the_record(server, folder)


def test_a_job_that_starts_over_twice_and_is_then_extended_has_one_run(server, tmp_path):
    folder = tmp_path / "run"
    for stops_after in (3, 2):
        train(folder, "track=online", stops_after=stops_after)
        (folder / records.METRICS).unlink()  # as a repeated sweep moves it away
    train(folder, "track=online", "checkpoint_every=8")
    train(folder, "track=online", "checkpoint_every=8", "rounds=10", f"resume={folder}")
    assert len(server.runs) == 3
    assert_history_is_the_record(server, folder)


def test_an_extended_run_loses_the_row_after_its_closing_average(server, tmp_path):
    folder = tmp_path / "run"
    settings = "track=online", "final_average=true", "checkpoint_every=8"
    train(folder, *settings)
    closing_row = records.read(folder).rows[-1]
    train(folder, *settings, "rounds=10", f"resume={folder}")
    assert closing_row not in records.read(folder).rows
    assert_history_is_the_record(server, folder)


def test_repeating_rounds_in_another_folder_leaves_the_first_run_alone(server, tmp_path):
    train(tmp_path / "a", "track=online", "checkpoint_every=4", stops_after=6)
    train(tmp_path / "b", "track=online", "checkpoint_every=4", f"resume={tmp_path / 'a'}")
    assert_compare_reads(tmp_path / "a", tmp_path / "b")


@pytest.mark.parametrize("track", ["online", slow_unless(False, "offline")])
def test_a_prescribed_id_gets_the_whole_record_again(track, server, tmp_path, monkeypatch):
    monkeypatch.setenv("WANDB_RUN_ID", "mine")
    folder = tmp_path / "run"
    train(folder, f"track={track}", "checkpoint_every=4", stops_after=7)
    for rounds in (6, 8):
        train(folder, f"track={track}", "checkpoint_every=2", f"rounds={rounds}", f"resume={folder}")
    sync(tmp_path)
    assert_compare_reads(folder)
    assert [row["round"] for row in server.runs["mine"].rows if "round" in row] == [*range(8), *range(9)]


@pytest.mark.parametrize("is_users_run", [False, True])
def test_a_loop_that_goes_back_leaves_no_abandoned_values(is_users_run, server, tmp_path, monkeypatch):
    if is_users_run:
        monkeypatch.setenv("WANDB_RUN_ID", "mine")
        wandb.init(project=PROJECT, dir=tmp_path)
    x = torch.nn.Parameter(torch.zeros(1))
    transport = gossip.connect(0, 1, (tmp_path / "store").as_uri())
    try:
        optimizer = gossip.wrap(torch.optim.SGD([x], lr=0.1), gossip.DPSGD(), graphs.complete(1), transport=transport)
        with experiments.Recorder(optimizer, tmp_path / "run", track="online", topology="ring") as record:
            for attempt, steps in enumerate((5, 2)):
                for _ in range(steps):
                    x.grad = torch.ones(1)
                    optimizer.step()
                    record.log({f"attempt{attempt}": 1}, loss=attempt)
                    if optimizer.steps == 1:
                        gossip.save(tmp_path / "best.pt", optimizer)
                gossip.load(tmp_path / "best.pt", optimizer)
            record.log({"test_accuracy": 0.5})
    finally:
        gossip.disconnect()
    wandb.finish()
    (run,) = assert_compare_reads(tmp_path / "run")
    assert [(row["train/loss"], row.get("eval/average/test_accuracy")) for row in run.rows] == [
        (0, 0.5),
        (1, None),
        (1, None),
    ]
    stored = server.runs[run.folder.name]
    assert (json.loads(stored.summary)["round"], stored.config["graph"]) == (3, "ring")


def test_the_users_wandb_init_after_a_recorder_gets_its_own_run(server, tmp_path):
    transport = gossip.connect(0, 1, (tmp_path / "store").as_uri())
    try:
        sgd = torch.optim.SGD([torch.nn.Parameter(torch.zeros(1))])
        optimizer = gossip.wrap(sgd, gossip.DPSGD(), graphs.complete(1), transport=transport)
        with experiments.Recorder(optimizer, tmp_path / "run", track="online") as record:
            with wandb.init(id="mine", config={"width": 7}, dir=tmp_path):
                wandb.log({"own": 1})
            record.log(loss=1)
    finally:
        gossip.disconnect()
    mine = server.runs.pop("mine")
    assert (mine.config["width"], [row["own"] for row in mine.rows]) == (7, [1])
    assert_history_is_the_record(server, tmp_path / "run")


def test_a_resumed_loop_sends_the_call_that_an_offline_part_has_lost(server, tmp_path, monkeypatch):
    transport = gossip.connect(0, 1, (tmp_path / "store").as_uri())
    try:
        sgd = torch.optim.SGD([torch.nn.Parameter(torch.zeros(1))])
        optimizer = gossip.wrap(sgd, gossip.DPSGD(), graphs.complete(1), transport=transport)
        optimizer.step()
        with experiments.Recorder(optimizer, tmp_path / "run", track="offline") as record:
            record.log(loss=1)
            monkeypatch.setattr(tracking.Tracker, "replace_row", lambda *_: None)  # as a kill loses the last rows
            record.log({"accuracy": 0.5})
        experiments.Recorder(optimizer, tmp_path / "run", track="offline")
    finally:
        gossip.disconnect()
    sync(tmp_path)
    (run,) = assert_compare_reads(tmp_path / "run")
    assert (len(server.runs), run.status[records.UNCONFIRMED]) == (1, True)
