"""A long run shows where it is between its evaluations, and a large one does not repeat its checks."""

import contextlib
import os
import re
import threading
from types import SimpleNamespace

import pytest

from experiments import watch
from experiments.jobs import recording
from experiments.record import records, writing
from experiments.record.reporting import progress, progress_bars, round_counter
from gossip import checkpoint
from gossip.checkpoint import storage

SMALL = "n=4", "task=quadratic", "track=off"


@pytest.fixture
def seen(monkeypatch):
    """What another process would read of a run after each of its reports."""
    seen, reach = [], recording._Reporter.reach

    def reach_and_read(self, round):
        reach(self, round)
        seen.append(progress.read(self.writer.folder))

    monkeypatch.setattr(round_counter, "EVERY", 0.0)
    monkeypatch.setattr(recording, "_STORE_TIME_EVERY", 0.0)
    monkeypatch.setattr(recording._Reporter, "reach", reach_and_read)
    return seen


@pytest.mark.integration
@pytest.mark.parametrize(
    "words", ["recipe=dpsgd", "recipe=choco_sign", "recipe=adpsgd cost=stragglers", "recipe=adpsgd_live"]
)
def test_record_follows_the_rounds_between_evaluations(words, here, seen, tmp_path):
    here(*SMALL, *words.split(), "optimizer.lr=0.01", "rounds=6", "evaluate_every=6")
    assert {run._round for run in seen} >= {1, 2, 3, 4, 5}
    halfway = next(run for run in seen if run.share == 0.5)
    text = "\n".join(watch.picture(tmp_path, [halfway]))
    assert "round 3 of 6" in text
    assert " left" in text
    assert "progress" not in records.read(halfway.folder).status


@pytest.mark.integration
@pytest.mark.parametrize("words", ["algorithm=slow.py:Slow", "recipe=adpsgd_live clock.pace=0.1"])
def test_real_workers_report_their_rounds(words, here, seen, tmp_path):
    (tmp_path / "slow.py").write_text(
        "import time, gossip\nclass Slow(gossip.DPSGD):\n"
        "    def compute(self, *args):\n        time.sleep(0.1)\n        return super().compute(*args)\n"
    )
    here(*SMALL, *words.split(), "n=2", "optimizer.lr=0.01", "launch=workers", "rounds=15", "evaluate_every=15")
    assert any(0 < run.share < 1 for run in seen)


def test_time_left_counts_a_last_job_whole(tmp_path):
    running = progress.Progress(tmp_path, "running", 10, {}, (), 100.0, 100.0, _reached=5, _expected_end=160.0)
    assert progress.remaining_seconds([running, running], waiting=1, now=130.0) == 30 + 60


@pytest.mark.parametrize("stored", [3, {"round": "3"}, {"round": "NaN", "expected_end": "Infinity"}])
def test_malformed_progress_is_ignored(stored, tmp_path):
    writing.write_status(tmp_path, {"status": "running", "planned": 9, "progress": stored})
    assert (progress.read(tmp_path).share, progress.read(tmp_path)._expected_end) == (0, 0)


def test_continued_sweep_does_not_count_jobs_that_it_repeats(tmp_path):
    for job, status in enumerate(["done", "interrupted"]):
        with writing.Writer(tmp_path / str(job), writing.make_header({}), 4) as record:
            pass
        writing.write_status(record.folder, {"status": status, "started": 1.0, "ended": 2.0})
    bar = progress_bars.SweepBar(tmp_path, 2, disable=True)
    bar._scan()
    assert bar.bar.n == 1


def test_bar_needs_only_write():
    written = []
    with contextlib.redirect_stderr(SimpleNamespace(write=written.append)):
        progress_bars.open_bar(total=2, initial=1, desc="rounds").close()
    assert "rounds: 50% 1/2" in "".join(written)


def test_bar_of_a_sweep_follows_a_running_job(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(progress_bars, "LINE_EVERY", (0.0, 0.0))
    with writing.Writer(tmp_path / "0", writing.make_header({}), 40) as record:
        record._set_progress(20, record._status["started"] + 3630)
        record._set_time({}, store=True)
        bar = progress_bars.SweepBar(tmp_path, 2, disable=False)
        bar._scan()
        bar.close()
    assert re.search(r"^sweep: 25% 0/2 \[00:..<2:00:.., round 20 of 40\]$", capsys.readouterr().err, re.MULTILINE)


@pytest.mark.integration
def test_short_sweep_writes_one_plain_line_and_ends_its_thread(here, capsys, monkeypatch):
    monkeypatch.setattr(progress_bars, "LINE_EVERY", (1e6, 1e6))
    here("-m", *SMALL, "rounds=2", "seed=0,1")
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith("sweep: 100% 2/2 [")
    assert "gossip progress" not in [thread.name for thread in threading.enumerate()]


@pytest.mark.integration
def test_resume_verifies_once_and_again_after_a_change(here, tmp_path, monkeypatch):
    here("n=4", "task=digits", "epochs=1", "checkpoint_every=100", "hydra.run.dir=first")
    verified, verify = [], storage.refuse_unless_sealed
    monkeypatch.setattr(storage, "refuse_unless_sealed", lambda *args: verified.append(verify(*args)))
    here("n=4", "task=digits", "epochs=2", "resume=first")
    assert len(verified) == 1
    file = tmp_path / "first/checkpoint.pt"
    status, data = file.stat(), bytearray(file.read_bytes())
    data[len(data) // 2] ^= 1
    file.write_bytes(data)
    os.utime(file, ns=(status.st_atime_ns, status.st_mtime_ns))
    with pytest.raises(checkpoint.CheckpointError, match="changed after it was saved"):
        checkpoint.read(file, lazy=True)


@pytest.mark.integration
def test_many_workers_skip_the_trial_of_gamma_and_say_so(here, capsys):
    here(*SMALL, "n=1000", "task.d=100", "rounds=1", "recipe=choco_topk")
    assert "algorithm.gamma is not checked in advance for 1000 workers" in capsys.readouterr().out
