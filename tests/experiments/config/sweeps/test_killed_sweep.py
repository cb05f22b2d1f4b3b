"""A sweep that is killed at any moment, and started again by its own command, ends with the table of one that was not."""

import contextlib
import functools
import os
import random
import shutil
import signal
import subprocess
import sys
import time

import pytest

from experiments.compare import compare
from experiments.config.sweeps import sweep
from experiments.record import records, workers
from tests.support import until
from tests.support.short_runs import ENV, ROOT

SWEEP = ("-m", "n=4", "task=quadratic", "task.sigma=0.1", "track=off", "progress=false", "hydra.sweep.dir=s")
JOBS = ("rounds=6", "evaluate_every=2", "checkpoint_every=4", "algorithm=dpsgd,choco")
CHANGES = ("open", "os.rename", "os.remove", "os.truncate", "os.mkdir")
watching: list = []


@functools.cache
def install_audit_hook():
    """A hook cannot be removed, and slows down all later tests of its process. So collecting this file must not add it."""
    sys.addaudithook(lambda event, arguments: [see() for see in watching] if event in CHANGES else None)


def table(folder):
    """What a comparison says, without wall time."""
    return compare(folder, x="round,bits", y="eval/average/distance,consensus/distance", figure=False).table("csv")


def state(folder):
    """All names and sizes, and when they were changed."""
    paths = (os.path.join(place, name) for place, _, names in os.walk(folder) for name in names)
    found = ((path, os.lstat(path)) for path in paths)
    return frozenset((path, told.st_size, told.st_mtime_ns) for path, told in found)


@pytest.fixture
def moments(here, tmp_path):  # noqa: F811
    """A sweep, and a copy of its folder at each moment at which a kill would have left another one."""
    folder, seen = tmp_path / "s", dict[frozenset, int]()

    def see():
        watching.clear()  # what is done here is no change of the sweep
        if folder.exists() and (now := state(folder)) not in seen:
            seen[now] = len(seen)
            shutil.copytree(folder, tmp_path / "moments" / str(seen[now]))
        watching.append(see)

    install_audit_hook()
    watching.append(see)
    try:
        here(*SWEEP, *JOBS)
    finally:
        watching.clear()
    return [tmp_path / "moments" / str(number) for number in seen.values()]


def told(folder):
    """The table of a sweep, and of each job whether it is complete, and the rounds of its workers' lines."""
    jobs = [folder / job for job in ("0", "1")]
    return table(folder), [(records.read(job).complete, (workers.read(job) or {}).get("round")) for job in jobs]


def gone_on(here, moment, folder):  # noqa: F811
    """What is told of the sweep that was killed at a moment, and started again."""
    shutil.rmtree(folder)
    shutil.copytree(moment, folder)
    here(*SWEEP, *JOBS)
    return told(folder)


def lines(path):
    return path.read_bytes().count(b"\n") if path.exists() else -1


@pytest.mark.slow
def test_sweep_resumes_after_kill_at_record_start_or_during_evaluation(here, moments, tmp_path):  # noqa: F811
    files = [(lines(m / "0" / records.METRICS), lines(m / "0" / workers.NAME), m) for m in moments]
    begun = next(moment for rows, _, moment in files if rows == 1)  # the header alone
    between = [moment for rows, each, moment in files if rows == each > 2]  # the record has a header more
    whole = table(tmp_path / "s"), [(True, [0, 2, 4, 6])] * 2
    for moment in (begun, between[-1]):
        assert gone_on(here, moment, tmp_path / "s") == whole, moment


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_sweep_resumes_after_kill_at_any_point(here, moments, tmp_path):  # noqa: F811
    whole = table(tmp_path / "s"), [(True, [0, 2, 4, 6])] * 2
    assert len(moments) > 50
    for moment in moments:
        assert gone_on(here, moment, tmp_path / "s") == whole, moment


def at_work(folder, since):
    """Whether a job has begun, or gone on, since a moment."""
    return any(path.stat().st_mtime_ns > since for path in folder.glob(f"*/{records.RUN}"))


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_sweep_gives_same_table_after_five_kills(here, tmp_path, monkeypatch):  # noqa: F811
    jobs = ("rounds=1500", "evaluate_every=50", "checkpoint_every=100", "algorithm=dpsgd,choco", "seed=0,1")
    here(*SWEEP, *jobs)
    whole = table(tmp_path / "s")
    apart, chance, cut = tmp_path / "killed", random.Random(0), 0
    apart.mkdir()
    words = [sys.executable, "-m", "experiments.train", *SWEEP, *jobs]
    for _ in range(5):
        begun = time.time_ns()
        with (tmp_path / "said.txt").open("w") as said:
            process = subprocess.Popen(
                words, cwd=apart, env=ENV | {"PYTHONPATH": str(ROOT)}, stdout=said, stderr=said, start_new_session=True
            )
        try:
            until(lambda: process.poll() is not None or at_work(apart / "s", begun))  # noqa: B023
            time.sleep(chance.random())
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
        cut += any(run.status["status"] == "running" for run in sweep.read_jobs(apart / "s"))
    assert cut > 0
    monkeypatch.chdir(apart)
    here(*SWEEP, *jobs)
    assert table(apart / "s") == whole
