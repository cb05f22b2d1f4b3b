"""Every warning of a job, logged or raised in any of its processes, is printed once and kept in its record."""

import logging
import multiprocessing
import os
import re
import sys
import threading
import warnings
from dataclasses import dataclass
from pathlib import Path

import pytest

import experiments
import gossip
from experiments import train
from experiments.config.sweeps import sweep
from experiments.data.tasks.quadratic import quadratic
from experiments.record import records
from experiments.record.diagnostics.notes import NoteLog
from experiments.record.diagnostics.warning_capture import MOST_PER_PLACE, keep_warnings
from tests.support import script, under_torchrun
from tests.support.command import here  # noqa: F401
from tests.support.configs import config

SMALL = ["task=quadratic", "n=2", "rounds=4", "track=off", "progress=false"]
LOUD = """
import logging, os, warnings
import gossip

warnings.warn("on import")

class Loud(gossip.DPSGD):
    def compute(self, state, grad):
        for handler in logging.root.handlers:
            if name := getattr(handler, "baseFilename", "").rpartition("rank-")[2].removesuffix(".log"):
                if name == "1":
                    logging.getLogger("gossip.loud").warning("only at worker 1")
        if os.environ.get("RANK") == "1":
            logging.getLogger("gossip.loud").warning("only at worker 1")
        warnings.warn("raised by all")
        logging.getLogger("mine").warning("logged by %s", "all")
        return super().compute(state, grad)
"""
EVERYWHERE = ["on import", "raised by all", "logged by all"]
COMMAND = """
import multiprocessing
from experiments import train
from experiments.runners.processes import pool

multiprocessing.current_process().daemon = False  # so that it may start processes
pool.cores = lambda: 2
train._is_own_process = lambda: True
train.cli()
"""


@pytest.fixture(autouse=True)
def usual_filters():
    with warnings.catch_warnings():
        warnings.simplefilter("default", UserWarning)
        yield


def list_warnings(folder):
    return [note.text for note in records.read(folder).notes if note.level == "warning"]


def check_record(folder, expected):
    """The notes have the `expected` warnings once, log.txt has them too, and no log has a warning that the notes lack."""
    kept = list_warnings(folder)
    assert [sum(text in note for note in kept) for text in expected] == [1] * len(expected), kept
    assert all(text in (folder / "log.txt").read_text() for text in expected)
    for log in (folder / "log.txt", *folder.glob("rank-*.log")):
        logged = re.findall(r"\[(?:WARNING|ERROR)\] (?:warning: )?(.*)", log.read_text())
        assert not set(logged) - set(kept), log


@pytest.mark.integration
@pytest.mark.parametrize(
    ("options", "text"),
    [
        ("algorithm=dfedprox n=8 rounds=2", "mu has no effect"),
        ("algorithm=allreduce task=quadratic faults=cut n=8 rounds=120", "not affected by the cut"),
        ("task=quadratic topology=star weights=uniform force=true n=8 rounds=4", "forced although incompatible"),
    ],
)
def test_a_warning_of_the_library_is_printed_once_and_recorded(options, text, tmp_path):
    code, output = script(COMMAND, tmp_path, *options.split(), "track=off", f"hydra.run.dir={tmp_path}/run")
    assert (code, output.count(text)) == (0, 1), output
    check_record(tmp_path / "run", [text])


@pytest.mark.integration
@pytest.mark.parametrize("launch", ["here", "workers", "workers clock=live"])
def test_warnings_of_all_processes_are_printed_once_and_recorded(launch, tmp_path):
    (tmp_path / "loud.py").write_text(LOUD)
    options = [f"algorithm={tmp_path}/loud.py:Loud", *f"launch={launch}".split(), f"hydra.run.dir={tmp_path}/run"]
    code, output = script(COMMAND, tmp_path, *SMALL, *options)
    expected = EVERYWHERE + ["only at worker 1"] * (launch != "here")
    assert (code, [output.count(f"warning: {text}\n") for text in expected]) == (0, [1] * len(expected)), output
    check_record(tmp_path / "run", expected)


def train_as_rank(folder, clock):
    multiprocessing.current_process().daemon = False
    rank = os.environ["RANK"]
    warnings.resetwarnings()
    options = [f"algorithm={folder}/loud.py:Loud", "launch=workers", f"clock={clock}", f"hydra.run.dir={folder}/run"]
    sys.argv = ["train", *SMALL, *options, "compressor=topk"]
    with (folder / f"printed-{rank}").open("w") as sys.stderr:
        sys.stdout = sys.stderr
        try:
            train.cli()
        finally:
            sys.stdout, sys.stderr = sys.__stdout__, sys.__stderr__


@pytest.mark.integration
@pytest.mark.parametrize("clock", ["lockstep", "live"])
def test_rank_0_of_torchrun_speaks_for_all(clock, tmp_path):
    (tmp_path / "loud.py").write_text(LOUD)
    under_torchrun(2, tmp_path, train_as_rank, tmp_path, clock)
    expected = [*EVERYWHERE, "only at worker 1"]
    printed = (tmp_path / "printed-0").read_text()
    assert [printed.count(f"warning: {text}\n") for text in expected] == [1] * 4, printed
    assert "note: " in printed
    assert not (tmp_path / "printed-1").read_text()
    check_record(tmp_path / "run", expected)


@pytest.mark.integration
@pytest.mark.parametrize("launcher", ["basic", "pool"])
def test_a_sweep_prints_each_warning_once_and_every_job_keeps_its_own(launcher, tmp_path):
    (tmp_path / "loud.py").write_text(LOUD)
    (tmp_path / "conf" / "study").mkdir(parents=True)
    (tmp_path / "conf" / "study" / "mine.yaml").write_text("recipe: dpsgd")
    (tmp_path / "conf" / "train.yaml").write_text("rounds: 1")
    options = [f"algorithm='{tmp_path}/loud.py:Loud',dfedprox", "seed=0,1", "study=mine"]
    options += [
        "n=8",
        "task.d=512",
        f"hydra/launcher={launcher}",
        f"hydra.sweep.dir={tmp_path}/s",
        f"--config-dir={tmp_path}/conf",
    ]
    code, output = script(COMMAND, tmp_path, "-m", *SMALL, *options)
    texts = [*EVERYWHERE, "mu has no effect", "a built-in config has the same name"]
    assert (code, [output.count(text) for text in texts]) == (0, [1] * 5), output
    assert ("up to 2 at a time" in output) == (launcher == "pool")
    assert "no_sync() (jobs with algorithm=dfedprox)" in output
    for job in range(4):
        check_record(tmp_path / "s" / str(job), [*(texts[:3] if job < 2 else texts[3:4]), texts[4]])
    assert "raised by all" not in list_warnings(tmp_path / "s" / "3")
    assert "a built-in config has the same name" in sweep.summarize_sweep(tmp_path / "s")


@pytest.mark.integration
def test_a_job_that_fails_before_training_keeps_its_warnings(here, capsys):  # noqa: F811
    Path("graph.py").write_text("import warnings\ndef make(n):\n    warnings.warn('doubt')\n    raise ValueError('no')")
    with pytest.raises(SystemExit):
        here("-m", *SMALL, "topology=graph.py:make,ring", "hydra.sweep.dir=s")
    assert list_warnings("s/0") == ["doubt"]
    assert "warning: doubt (jobs with topology=" in capsys.readouterr().out


@dataclass(frozen=True)
class Warns(gossip.DPSGD):
    def compute(self, state, grad):
        warnings.warn("raised", stacklevel=1)
        thread = threading.Thread(target=logging.getLogger("gossip.test").warning, args=("logged in a thread",))
        thread.start()
        thread.join()
        return super().compute(state, grad)


@pytest.mark.integration
@pytest.mark.parametrize("logs_to_terminal", [False, True])
def test_each_run_from_python_keeps_its_warnings_and_leaves_no_hook(logs_to_terminal, tmp_path, capsys, monkeypatch):
    handlers = [logging.StreamHandler(sys.stderr)] * logs_to_terminal
    monkeypatch.setattr(logging.getLogger(), "handlers", list(handlers))
    with warnings.catch_warnings(record=True) as raised:
        show = warnings.showwarning
        for count in (1, 2):
            result = experiments.run(quadratic(2), algorithm=Warns(), rounds=1, folder=tmp_path, progress=False)
            assert list_warnings(result.folder) == ["raised", "logged in a thread"]
            assert "".join(capsys.readouterr()).count("logged in a thread") == 1
            assert [str(each.message) for each in raised] == ["raised"] * count
        assert warnings.showwarning is show
    assert logging.getLogger().handlers == handlers
    assert not logging.getLogger("gossip").handlers


@pytest.mark.integration
def test_a_resumed_run_keeps_the_warnings_of_its_first_part(tmp_path):
    def say(text):
        logging.getLogger("gossip.test").warning("only in the first part")

    train.run(config(*SMALL, "checkpoint_every=4"), tmp_path / "first", say=say)
    train.run(config(*SMALL, "rounds=5", f"resume={tmp_path}/first"), tmp_path / "second")
    assert list_warnings(tmp_path / "second") == ["only in the first part"]


def test_filters_and_levels_apply_first(caplog):
    caplog.set_level(logging.ERROR, "gossip.test")
    with keep_warnings(notes := NoteLog(print)):
        warnings.filterwarnings("ignore", "ignored")
        warnings.filterwarnings("error", "fatal")
        warnings.warn("ignored", stacklevel=1)
        logging.getLogger("gossip.test").warning("below the level")
        with pytest.raises(UserWarning):
            warnings.warn("fatal", stacklevel=1)
    assert not notes.notes


def test_a_warning_in_every_step_does_not_flood_the_record(capsys, caplog):
    with keep_warnings(notes := NoteLog(print)):
        for step in range(100):
            logging.getLogger("gossip.test").warning("step %d", step)
    assert len(notes.notes) == capsys.readouterr().err.count("warning: ") == MOST_PER_PLACE + 1
    assert "The others are only logged" in notes.notes[-1].text
    assert "step 99" in caplog.text


@pytest.mark.skipif(sys.platform != "linux", reason="a DataLoader forks only on Linux")
def test_warnings_of_forked_processes_are_printed_once_and_kept(capfd):
    with keep_warnings(notes := NoteLog(print), owns_logging=True):
        for _ in range(2):
            with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # this process has threads
                pid = os.fork()
            if not pid:
                try:
                    warnings.warn("raised in a fork", stacklevel=1)
                    logging.getLogger("gossip.test").warning("logged in a fork")
                finally:
                    os._exit(0)
            os.waitpid(pid, 0)
    assert [note.text for note in notes.notes] == ["raised in a fork", "logged in a fork"]
    assert capfd.readouterr().err.count("in a fork") == 2


def test_runs_in_two_threads_keep_their_own_warnings():
    together = threading.Barrier(2, timeout=60)
    logs = {name: NoteLog(print) for name in "ab"}

    def run(name):
        with keep_warnings(logs[name]):
            together.wait()
            logging.getLogger("gossip.test").warning(name)
            together.wait()

    threads = [threading.Thread(target=run, args=(name,)) for name in logs]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert [[note.text for note in log.notes] for log in logs.values()] == [["a"], ["b"]]


@pytest.mark.integration
def test_the_methods_of_the_readme_have_no_note(tmp_path):
    options = "recipe=allreduce,dpsgd,adpsgd,choco_block_sign cost=stragglers scheduler=cosine rounds=20 track=off"
    code, output = script(
        COMMAND, tmp_path, "-m", *options.split(), "hydra/launcher=basic", f"hydra.sweep.dir={tmp_path}/s"
    )
    assert code == 0, output
    assert [run.notes for run in sweep.read_jobs(tmp_path / "s")] == [[]] * 4
