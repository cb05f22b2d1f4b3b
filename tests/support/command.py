"""The command `train` inside the process of a test."""

import logging
import signal
import sys

import pytest

from experiments import train
from experiments.config.sweeps import sweep


@pytest.fixture
def here(monkeypatch, tmp_path):
    """Yield a function that runs `train` in this process and in a temporary folder. Restore logging and signals afterwards.

    This saves the 5 s in which a new interpreter imports torch.
    """
    root = logging.getLogger()
    signal_handlers = {k: signal.getsignal(k) for k in (signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1)}
    for number in signal_handlers:
        signal.signal(number, signal.SIG_DFL)  # the tests may run under nohup
    handlers = root.handlers[:]
    level = root.level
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
    for number, handler in signal_handlers.items():
        signal.signal(number, handler)
