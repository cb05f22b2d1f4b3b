"""Ten of the schedules of `python -m tests.chaos`, in which processes die, pause and return at random."""

import pytest

from tests import chaos


@pytest.mark.slow
@pytest.mark.timeout(2 * chaos.BOUND)
@pytest.mark.parametrize("number", range(10))
def test_a_run_with_random_faults_ends_as_documented(number):
    schedule = chaos.drawn(0, number)
    assert chaos.tried(schedule) == [], str(schedule)


def test_chaos_schedules_are_reproducible_and_cover_all_faults():
    schedules = [chaos.drawn(0, number) for number in range(100)]
    assert schedules[17] == chaos.drawn(0, 17) != chaos.drawn(1, 17)
    kinds = {event["_target_"].rpartition(".")[2] for schedule in schedules for event in schedule.events}
    assert kinds == {"Kill", "Pause", "Cut", "Drop"}
    assert {schedule.algorithm for schedule in schedules} == set(chaos.ALGORITHMS)
