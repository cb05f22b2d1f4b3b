"""A user's logging and warning filters do the same inside a job as outside."""

import contextlib
import logging
import os
import sys
import warnings
from unittest import mock

import pytest

import experiments
from experiments.data.tasks.quadratic import quadratic
from experiments.record import records, tracking
from experiments.record.diagnostics.notes import NoteLog
from experiments.record.diagnostics.warning_capture import keep_warnings
from gossip.utils.once import warn_once


@contextlib.contextmanager
def fresh_logger(name="library"):
    """Logging as in a new process, without pytest's handlers."""
    logger = logging.Logger(name)
    logger.parent = logging.root
    with mock.patch.object(logging.root, "handlers", []), warnings.catch_warnings(action="default"):
        yield logger
        for handler in logger.handlers + logging.root.handlers:
            handler.close()


def set_up_like_torch(logger, file):
    logger.propagate = False
    logger.addHandler(logging.StreamHandler(sys.stderr))


SETUPS = {
    "nothing": lambda logger, file: None,
    "basicConfig": lambda logger, file: logging.basicConfig(),
    "basicConfig with a file": lambda logger, file: logging.basicConfig(filename=file),
    "forced basicConfig": lambda logger, file: logging.basicConfig(filename=file, force=True),
    "own file": lambda logger, file: logger.addHandler(logging.FileHandler(file)),
    "no propagation": set_up_like_torch,
    "NullHandler": lambda logger, file: logger.addHandler(logging.NullHandler()),
    "filter": lambda logger, file: logger.addFilter(lambda record: False),
    "always": lambda logger, file: warnings.simplefilter("always"),
}


@pytest.mark.parametrize("setup", SETUPS)
def test_a_program_has_the_same_output_inside_a_job(setup, tmp_path, capsys):
    def run_program(context, file):
        file.touch()
        with fresh_logger() as logger, warnings.catch_warnings(record=True) as raised, context:
            SETUPS[setup](logger, file)
            for step in range(30):
                logger.warning("logged")
                warnings.warn("raised", stacklevel=1)
                warnings.warn(f"step {step}", stacklevel=1)
            has_handlers = logger.hasHandlers()
        return capsys.readouterr(), file.read_text(), [str(each.message) for each in raised], has_handlers

    call_handlers = logging.Logger.callHandlers
    notes = NoteLog(print)
    assert run_program(keep_warnings(notes), tmp_path / "a") == run_program(contextlib.nullcontext(), tmp_path / "b")
    kept = [note.text for note in notes.notes]
    assert (kept.count("raised"), kept.count("logged")) == (1, setup not in ("NullHandler", "filter"))
    assert logging.Logger.callHandlers is call_handlers


@pytest.mark.parametrize(
    ("setup", "logged", "raised"),
    [("always", 1, 3), ("NullHandler", 0, 1), ("own file", 0, 1), ("no propagation", 3, 1)],
)
def test_the_command_prints_once_unless_the_user_decides(setup, logged, raised, tmp_path, capsys):
    job = keep_warnings(NoteLog(print), owns_logging=True)
    with fresh_logger() as logger, warnings.catch_warnings(record=True) as shown, job:
        logging.basicConfig(filename=tmp_path / "log.txt")
        SETUPS[setup](logger, tmp_path / "own.txt")
        for _ in range(3):
            logger.warning("logged")
            with warnings.catch_warnings():  # makes Python forget what it has shown
                warnings.warn("raised", stacklevel=1)
    assert (capsys.readouterr().err.count("logged"), len(shown)) == (logged, raised)


@pytest.mark.parametrize(("setup", "printed"), [("nothing", "warning: doubt\n"), ("NullHandler", "")])
def test_each_job_keeps_the_warning_about_a_reused_object(setup, printed, capsys):
    with fresh_logger("gossip.test") as logger:
        SETUPS[setup](logger, None)
        for _ in range(2):
            with keep_warnings(notes := NoteLog(print)):
                warn_once(logger, "doubt", about=logger)
            assert ([note.text for note in notes.notes], capsys.readouterr().err) == (["doubt"], printed)


@pytest.mark.integration
@pytest.mark.parametrize("after_failure", [False, True], ids=["separate runs", "jobs of a sweep"])
def test_each_run_that_falls_back_to_offline_keeps_a_note(after_failure, tmp_path, monkeypatch):
    def start_service(mode, timeout):
        if mode == "online":
            raise ConnectionError("no network")
        return False

    for module in (tracking, tracking.wandb_service):
        monkeypatch.setattr(module, "start_service", start_service)
    with mock.patch.dict(os.environ, WANDB_MODE="online"):
        os.environ.pop(tracking.OFFLINE, None)
        if after_failure:
            tracking.prepare_processes("online")
        for _ in range(2):
            result = experiments.run(quadratic(2), rounds=1, track="online", folder=tmp_path, progress=False)
            (note,) = records.read(result.folder).notes
            assert "the run goes on offline (ConnectionError: no network)" in note.text
