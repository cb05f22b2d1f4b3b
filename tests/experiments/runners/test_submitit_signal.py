"""A run saves on submitit's signal before submitit's handler requeues the job."""

import signal

import pytest

from experiments.runners import preemption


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
