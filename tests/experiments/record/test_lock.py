"""One writer per folder, and nothing written before a refusal; disks that are full, read-only or gone end a run with a line."""

import errno
import os
import shutil
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from experiments.jobs import job
from experiments.record import lock, records, writing
from tests.support import PATIENCE
from tests.support.short_runs import ENV, ROOT, SMALL

HOLDER = "import sys, time; from pathlib import Path; from experiments.record import lock\n"
HOLDER += "with lock.hold(Path(sys.argv[1])): print('held', flush=True); time.sleep(3600)"


@pytest.fixture
def holder(tmp_path):
    """A process that holds the lock of tmp_path / "a"."""
    (tmp_path / "a").mkdir()
    words = [sys.executable, "-c", HOLDER, str(tmp_path / "a")]
    process = subprocess.Popen(words, env={**ENV, "PYTHONPATH": str(ROOT)}, stdout=subprocess.PIPE, text=True)
    assert process.stdout is not None
    assert process.stdout.readline() == "held\n"
    yield process
    process.kill()
    process.communicate()


def contents(folder: Path) -> dict[str, bytes]:
    return {str(p.relative_to(folder)): p.read_bytes() for p in sorted(folder.rglob("*")) if p.is_file()}


@pytest.mark.integration
def test_lock_error_names_the_holder_and_a_stale_lock_is_taken_over(holder, tmp_path, capsys):
    with pytest.raises(lock.Locked, match=f"is in use by process {holder.pid} on {socket.gethostname()}"):
        writing.Writer(tmp_path / "a", {})
    before = contents(tmp_path / "a")
    assert set(before) == {lock.LOCK}
    assert lock.is_held_by_another(tmp_path / "a")
    holder.send_signal(signal.SIGKILL)
    holder.wait(PATIENCE)
    assert not lock.is_held_by_another(tmp_path / "a")
    assert contents(tmp_path / "a") == before
    with writing.Writer(tmp_path / "a", {}):
        assert f"was in use by process {holder.pid}" in capsys.readouterr().err
    assert set(contents(tmp_path / "a")) == {records.METRICS, records.RUN}


def test_lock_is_reentrant_and_removed_on_exit(tmp_path):
    with lock.hold(tmp_path), lock.hold(tmp_path):
        assert (tmp_path / lock.LOCK).read_text() == f"process {os.getpid()} on {socket.gethostname()}"
    assert not (tmp_path / lock.LOCK).exists()


@pytest.mark.integration
def test_run_and_sweep_write_nothing_to_a_locked_folder(holder, here, tmp_path):  # noqa: F811
    before = contents(tmp_path / "a")
    for words in (["hydra.run.dir=a"], ["resume=a", "hydra.run.dir=a"], ["-m", "hydra.sweep.dir=a", "seed=0,1"]):
        with pytest.raises(SystemExit, match=f"a is in use by process {holder.pid} .*Wait for that process"):
            here(*words[:1], *SMALL, "progress=false", *words[1:])
        assert contents(tmp_path / "a") == before
    assert not (tmp_path / "runs").exists()


@pytest.mark.integration
def test_rejected_run_leaves_an_existing_record_unchanged(here, tmp_path):  # noqa: F811
    here(*SMALL, "progress=false", "seed=1", "hydra.run.dir=runs/day/same")
    (tmp_path / "runs" / "latest").unlink()
    before = contents(tmp_path / "runs")
    assert b"seed=1" in before["day/same/.hydra/overrides.yaml"]
    with pytest.raises(
        SystemExit, match="already holds a run. A record is never overwritten. Choose another folder, or resume"
    ):
        here(*SMALL, "progress=false", "seed=2", "hydra.run.dir=runs/day/same")
    assert contents(tmp_path / "runs") == before
    assert not (tmp_path / "runs" / "latest").exists()
    here(*SMALL, "checkpoint_every=4", "progress=false", "hydra.run.dir=b")
    before = contents(tmp_path / "runs")
    with pytest.raises(SystemExit, match="already holds a run"):
        here("-m", *SMALL, "seed=1,2", "progress=false", "hydra.sweep.dir=runs/day/same")
    with pytest.raises(SystemExit, match="already holds a run"):  # the record of one run does not go on in another's
        here(*SMALL, "rounds=6", "resume=b", "progress=false", "hydra.run.dir=runs/day/same")
    assert contents(tmp_path / "runs") == before


@pytest.mark.integration
def test_output_subdir_null_writes_no_hydra_files(here, tmp_path):  # noqa: F811
    here("-m", *SMALL, "progress=false", "hydra.output_subdir=null", "hydra.sweep.dir=s", "seed=0,1")
    assert not list(tmp_path.rglob(".hydra"))
    with pytest.raises(SystemExit, match="s holds a sweep, so a single run cannot use it"):
        here(*SMALL, "progress=false", "hydra.run.dir=s")
    assert records.read(tmp_path / "s" / "1").status["overrides"][-1] == "seed=1"


def test_writer_raises_if_its_folder_was_moved(tmp_path):
    record = writing.Writer(tmp_path / "a", {})
    shutil.move(tmp_path / "a", tmp_path / "b")
    with pytest.raises(FileNotFoundError, match="was moved or removed during the run.*Start the run again"), record:
        record.log({"round": 1})
    assert not (tmp_path / "a").exists()
    late = writing.Writer(tmp_path / "c", {})
    late.log({"round": 1})
    shutil.move(tmp_path / "c", tmp_path / "d")
    for folder in ("a", "c"):  # somebody else's
        writing.Writer(tmp_path / folder, {}).finish()
    theirs = contents(tmp_path / "a")
    with pytest.raises(FileNotFoundError, match="was moved or removed"), late:  # after the last evaluation
        pass
    assert records.read(tmp_path / "c").rows == []
    with pytest.raises(FileNotFoundError, match="was moved or removed"):
        record.log({"round": 2})
    assert contents(tmp_path / "a") == theirs


@pytest.mark.integration
def test_deleted_run_folder_gives_a_one_line_error(here, tmp_path, monkeypatch, capsys):  # noqa: F811
    def vanishes(config, setup, emit, **options):
        emit({"round": 0, "consensus/distance": 0.0})
        shutil.rmtree(tmp_path / "a")
        emit({"round": 1, "consensus/distance": 0.0})

    monkeypatch.setattr(job, "train", vanishes)
    with pytest.raises(SystemExit) as caught:
        here(*SMALL, "progress=false", "hydra.run.dir=a")
    assert caught.value.code == 1
    error = capsys.readouterr().err
    assert error.startswith("error: ")
    assert error.count("\n") == 1
    assert "was moved or removed during the run" in error


@pytest.mark.integration
def test_full_disk_gives_a_one_line_error_and_a_failed_status(here, tmp_path, monkeypatch, capsys):  # noqa: F811
    def full(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    def fills(config, setup, emit, **options):
        emit({"round": 0, "consensus/distance": 0.0})
        monkeypatch.setattr(writing, "write_atomically", full)
        full()

    monkeypatch.setattr(job, "train", fills)
    with pytest.raises(SystemExit) as caught:
        here(*SMALL, "progress=false", "hydra.run.dir=a")
    assert caught.value.code == 1
    assert capsys.readouterr().err == "error: [Errno 28] No space left on device\n"
    status = records.read(tmp_path / "a").status
    assert (status["status"], status["done"]) == ("failed", 0)
    assert status["reason"].rstrip().endswith("No space left on device")
    assert {p.name for p in (tmp_path / "a").iterdir()} == {".hydra", "log.txt", records.METRICS, records.RUN}


@pytest.mark.parametrize("words", [["hydra.run.dir=runs/a"], ["-m", "hydra.sweep.dir=runs/a", "seed=0,1"]])
def test_unwritable_output_folder_gives_a_one_line_error(here, tmp_path, words):  # noqa: F811
    (tmp_path / "runs").write_text("no folder")
    with pytest.raises(SystemExit, match=r"^error: \[Errno 20\] Not a directory: 'runs/a'$"):
        here(*SMALL, *words)


@pytest.mark.integration
def test_a_run_that_diverges_exits_with_3_and_a_sweep_goes_on(here, tmp_path, capsys):  # noqa: F811
    with pytest.raises(SystemExit) as caught:
        here(*SMALL, "rounds=500", "optimizer.lr=1e3", "progress=false", "hydra.run.dir=a")
    assert caught.value.code == job.DIVERGED
    run_ = records.read(tmp_path / "a")
    assert run_.status["status"] == "diverged"
    assert run_.rows
    assert "lower optimizer.lr" in capsys.readouterr().out
    here("-m", *SMALL, "rounds=500", "optimizer.lr=1e3,0.1", "progress=false", "hydra.sweep.dir=s")
    assert "sweep: 1 diverged, 1 done" in capsys.readouterr().out
