"""The check of `python -m tests.chaos wrap=1` fails on mistakes that are planted in the workers."""

import shutil

import pytest
import torch

import gossip
from gossip.membership import lockstep, member
from gossip.state import tree
from graphs import as_schedule
from tests import chaos_wrap
from tests.support import slow_unless


def _after_recovery(change):
    """Call `change(run)` after each recovery, except the one with which a run starts."""
    recover = lockstep.recover

    def planted(run, *args):
        recover(run, *args)
        if run.steps:
            change(run)

    lockstep.recover = planted


def recovery_adds_one():
    _after_recovery(lambda run: run.models.add_(1.0))


def recovery_drops_momentum():
    _after_recovery(lambda run: [optimizer.forget() for optimizer in tree.optimizers(run.state).values()])


def new_weights_favour_a_worker():
    """The models still meet, but not at their mean."""
    restrict = member.restrict

    def planted(schedule, workers, *args, **options):
        left, count = restrict(schedule, workers, *args, **options), len(workers)
        row = torch.arange(1, count + 1, dtype=torch.float64)
        return left if count == schedule.n else left._replace(schedule=as_schedule((row / row.sum()).repeat(count, 1)))

    member.restrict = planted


def saves_end_at_a_loss():
    _after_recovery(lambda run: setattr(gossip, "save", lambda *args, **options: None))


@pytest.mark.integration
@pytest.mark.parametrize(
    ("mistake", "method", "finding"),
    [
        slow_unless(True, recovery_adds_one, "one-peer", "away from the run without faults"),
        slow_unless(False, recovery_drops_momentum, "diloco", "away from the run without faults"),
        slow_unless(False, recovery_drops_momentum, "ring", "away from the run without faults"),
        slow_unless(False, new_weights_favour_a_worker, "ring", "away from the run without faults"),
        slow_unless(False, saves_end_at_a_loss, "ring", "away from the last save"),
    ],
)
def test_chaos_harness_detects_injected_bug(mistake, method, finding):
    schedule = chaos_wrap.Schedule("0 0", method, 3, [0, 1, 2], [chaos_wrap.leave], loader=False, saves="single")
    error, folder = chaos_wrap.tried(schedule, mistake)
    assert finding in error
    shutil.rmtree(folder.removeprefix("see "))


def test_chaos_schedules_cover_all_events_loaders_and_save_modes():
    schedules = [chaos_wrap.drawn(0, number) for number in range(100)]
    assert {event for schedule in schedules for event in schedule.events} == {
        *chaos_wrap.EVENTS,
        *chaos_wrap.LONG_EVENTS,
    }
    assert len({(schedule.loader, schedule.saves) for schedule in schedules}) == 8
