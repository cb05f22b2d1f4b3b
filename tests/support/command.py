"""The command `train` inside the process of a test."""

import logging
import signal
import sys

import pytest

from experiments import train
from experiments.config import sweep


@pytest.fixture
def here(monkeypatch, tmp_path):
    """The command in this process and in a folder of its own, which saves the 5 s of an interpreter that imports torch; it sets
    up logging and signals as if it were alone."""
    root, kept = logging.getLogger(), {k: signal.getsignal(k) for k in (signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1)}
    for number in kept:
        signal.signal(number, signal.SIG_DFL)  # the tests may run under nohup
    handlers, level = root.handlers[:], root.level
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sweep.Sweep, "folder", None)

    def call(*overrides):
        monkeypatch.setattr(sys, "argv", ["train", *overrides])
        train.cli()

    yield call
    for handler in set(root.handlers) - set(handlers):
        handler.close()
    root.handlers[:] = handlers
    root.setLevel(level)
    for number, handler in kept.items():
        signal.signal(number, handler)
