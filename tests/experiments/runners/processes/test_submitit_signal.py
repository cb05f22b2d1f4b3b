"""A run saves on submitit's signal before submitit's handler requeues the job."""

import signal
from types import SimpleNamespace

import pytest

from experiments.runners.processes import preemption, signals


@pytest.mark.parametrize(
    ("module", "expected"), [("submitit.core.job_environment", ["saved", "handled"]), ("mine", ["handled"])]
)
def test_only_submitits_handler_waits_for_the_checkpoint(module, expected):
    events = []

    def handler(number, frame):
        events.append("handled")
        raise SystemExit(-1)

    def train():
        with preemption.deferred(True):
            signal.raise_signal(signal.SIGUSR2)
            if preemption.requested():
                events.append("saved")
                raise preemption.Preempted

    handler.__module__ = module
    former = signal.signal(signal.SIGUSR2, handler)
    try:
        with pytest.raises(SystemExit):
            train()
    finally:
        restored = signal.signal(signal.SIGUSR2, former)
    assert (events, restored) == (expected, handler)


@pytest.mark.parametrize(("gap", "ending"), [(1.0, SystemExit), (60.0, KeyboardInterrupt)])
def test_job_is_requeued_only_if_submitits_signal_soon_follows_sigterm(gap, ending, monkeypatch):
    slept = []

    def sleep(seconds):
        slept.append(seconds)
        if sum(slept) >= gap:
            signal.raise_signal(signal.SIGUSR2)

    def requeue(number, frame):
        raise SystemExit(-1)

    def train():
        with preemption.deferred(True):
            signal.raise_signal(signal.SIGTERM)
            raise preemption.Preempted

    monkeypatch.setattr(signals, "time", SimpleNamespace(sleep=sleep, monotonic=lambda: sum(slept)))
    requeue.__module__ = "submitit.core.job_environment"
    former_requeue = signal.signal(signal.SIGUSR2, requeue)
    former_sigterm = signal.signal(signal.SIGTERM, lambda *_: None)
    try:
        with pytest.raises((SystemExit, KeyboardInterrupt)) as raised:
            train()
    finally:
        signal.signal(signal.SIGUSR2, former_requeue)
        signal.signal(signal.SIGTERM, former_sigterm)
    assert raised.type is ending
