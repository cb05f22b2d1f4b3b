"""Files that runs add to a data folder keep its digest, and every change by the user gives another."""

import contextvars
import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

from experiments.config.cli import command_line
from experiments.config.sweeps import sweep
from experiments.config.validation.schema import CONF
from experiments.record.provenance import added_files
from experiments.record.provenance.data_files import digest_files, watch_data_folders
from experiments.record.provenance.identity import Origin, compute_identity, find_changes, find_origin, read_origin
from experiments.tuning.halving import identify_trial, measured
from tests.support import until

CONFIG = {"algorithm": {}, "partition": {"_target_": "mine.split", "data_dir": "data"}}
CACHING = """
import pathlib, torch

def split(labels, n, seed, data_dir="data"):
    pathlib.Path(data_dir, f"split_{seed}.txt").write_text(str(seed))
    return torch.arange(len(labels)).tensor_split(n)

class Saving(torch.optim.SGD):
    def __init__(self, params, lr=0.1, data_dir="data"):
        super().__init__(params, lr=lr)
        self.steps = 0

    def step(self, closure=None):
        self.steps += 1
        pathlib.Path("data", f"step_{self.steps}.txt").touch()
        return super().step(closure)
"""


@pytest.fixture(autouse=True)
def data(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / ".cache"))
    Path("data").mkdir()
    Path("data/raw").write_text("1")


def add(name, text="cached"):
    with watch_data_folders(CONFIG):
        Path("data", name).parent.mkdir(parents=True, exist_ok=True)
        Path("data", name).write_text(text)


def test_files_added_by_runs_keep_the_digest_even_after_a_move(capsys):
    before = digest_files(CONFIG)
    add("cache/a")
    add("cache/a", "longer than before")
    assert digest_files(CONFIG) == before
    assert capsys.readouterr().err.count("have appeared") == 1
    assert sorted(os.listdir("data")) == ["cache", "raw"]
    Path("data").rename("moved")
    assert digest_files({"partition": CONFIG["partition"] | {"data_dir": "moved"}}) == before


@pytest.mark.parametrize("has_raw", [True, False])
@pytest.mark.parametrize("name", ["raw", "new", "added"])
def test_file_written_between_runs_counts_as_a_data_change(name, has_raw):
    if not has_raw:
        Path("data/raw").unlink()
    add("added")
    origin = find_origin(CONFIG)
    Path("data", name).write_text("edited by the user")
    add("more")
    assert find_changes(CONFIG, origin, CONFIG).edited == ["data"]


def test_editing_data_during_a_run_changes_the_digest():
    before = digest_files(CONFIG)
    add("raw")
    assert digest_files(CONFIG) != before


def test_data_folder_created_by_a_run_keeps_its_identity():
    Path("data/raw").unlink()
    Path("data").rmdir()
    before = compute_identity(CONFIG)
    add("a")
    assert compute_identity(CONFIG) == before == compute_identity(CONFIG, Origin({}, find_origin(CONFIG).revisions))


def test_file_added_during_a_run_without_user_code_changes_the_digest():
    config = {"task": {"_target_": "experiments.data.tasks.images.images", "path": "data"}}
    before = digest_files(config)
    with watch_data_folders(config):
        Path("data/new").touch()
    assert digest_files(config) != before


def test_concurrent_runs_ignore_each_others_added_files():
    before = digest_files(CONFIG)
    other, watch = contextvars.Context(), watch_data_folders(CONFIG)
    other.run(watch.__enter__)
    Path("data/a").write_text("begun")
    with watch_data_folders(CONFIG):
        Path("data/a").write_text("and ended")
        other.run(watch.__exit__, None, None, None)
        Path("data/b").touch()
        assert digest_files(CONFIG) == before
    assert digest_files(CONFIG) == before


@pytest.mark.integration
def test_the_watch_of_a_killed_run_ends_with_the_next_digest():
    before = digest_files(CONFIG)
    program = (
        "import os; from experiments.record.provenance.data_files import watch_data_folders\n"
        f"with watch_data_folders({CONFIG}): open('data/a', 'w').close(); os._exit(0)"
    )
    root = str(Path(sweep.__file__).parents[3])
    subprocess.run([sys.executable, "-c", program], env=os.environ | {"PYTHONPATH": root}, check=True, timeout=600)
    assert digest_files(CONFIG) == before
    Path("data/new").touch()
    assert digest_files(CONFIG) != before


@pytest.mark.parametrize(("seconds_after_kill", "counts"), [(-60, False), (60, True)])
def test_file_added_after_a_run_was_killed_changes_the_digest(seconds_after_kill, counts):
    before = digest_files(CONFIG)
    with watch_data_folders(CONFIG):
        (watch,) = Path(".cache").rglob("*.json")
        names = watch.read_text()
    watch.write_text(names)  # without a lock, as a killed run leaves it
    killed = time.time() - seconds_after_kill
    os.utime(watch, (killed, killed))
    Path("data/new").touch()
    os.utime("data/new", (0, 0))  # as `cp -p` would
    assert (digest_files(CONFIG) != before) == counts
    assert (digest_files(CONFIG) != before) == counts  # now that the watch is gone


def test_heartbeat_touches_the_watch_file(monkeypatch):
    monkeypatch.setattr(added_files, "HEARTBEAT_SECONDS", 0.01)
    with watch_data_folders(CONFIG):
        (watch,) = Path(".cache").rglob("*.json")
        os.utime(watch, (0, 0))
        until(lambda: watch.stat().st_mtime > 0)


@pytest.mark.parametrize("length", ["rounds=2", "epochs=0.1"])  # for epochs, the task is loaded before the run is built
def test_a_sweep_that_caches_for_each_seed_has_one_identity_and_is_extended(here, length):
    Path("data").mkdir(exist_ok=True)
    Path("caching.py").write_text(CACHING)
    words = ["-m", "partition=caching.py:split", "n=4", length, "track=off", "hydra.sweep.dir=s"]
    here(*words, "seed=0,1")
    here(*words, "seed=0,1,2")
    runs = sweep.read_jobs(Path("s"))
    assert len(runs) == 3
    assert len({compute_identity(run.effective, read_origin(run.header), seeds=False) for run in runs}) == 1
    Path("data/raw").write_text("2")
    with pytest.raises(SystemExit, match="the content of data has changed"):
        here(*words, "seed=0,1,2,3")


def test_a_trial_that_adds_files_while_it_trains_keeps_its_key():
    Path("saving.py").write_text(CACHING)
    options = command_line.translate_arguments(["optimizer=saving.py:Saving", "task=quadratic", "n=4"], CONF)
    metric = "eval/average/suboptimality"
    before = identify_trial(options, 3, [0], metric)
    measured(options, 3, [0], metric)
    assert Path("data/step_3.txt").exists()
    assert find_origin(before.configs[0]).files
    assert identify_trial(options, 3, [0], metric).identity == before.identity
