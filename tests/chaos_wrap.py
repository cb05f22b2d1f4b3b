"""The schedules of `tests.chaos` for a user's elastic loop: workers die, leave, pause and join at random moments."""

import random
import shutil
import signal
import tempfile
import time
import traceback
from pathlib import Path
from typing import NamedTuple

from tests.support.elastic import METHODS, Cluster

SLOW_TIMEOUT = 10  # seconds, in schedules with a slow link, over which a hand-over takes longer
PADDING = 500_000  # float32 numbers, so that a hand-over has several slices


def _absent(cluster, draw, count):
    """Ranks without a process; workers are killed if there are too few."""
    while cluster.n - len(cluster.workers) < count:
        cluster.stop(draw.choice(sorted(cluster.workers)))
    return draw.sample(sorted(set(range(cluster.n)) - set(cluster.workers)), count)


def restart(cluster, draw):
    """The new process may apply before anybody has noticed the death."""
    rank = draw.choice(sorted(cluster.workers))
    cluster.stop(rank)
    cluster.start(rank)


def two_deaths(cluster, draw):
    for rank in draw.sample(sorted(cluster.workers), min(2, len(cluster.workers) - 1)):
        cluster.stop(rank)
        time.sleep(draw.uniform(0, 0.1))


def leave(cluster, draw):
    assert cluster.stop(draw.choice(sorted(cluster.workers)), signal.SIGTERM) == 0


def pause(cluster, draw):
    """A member is suspended while a worker applies."""
    ranks = _absent(cluster, draw, 1)
    worker = cluster.workers[draw.choice(sorted(cluster.workers))]
    worker.signal(signal.SIGSTOP)
    cluster.start(*ranks)
    time.sleep(draw.uniform(0.1, 1))
    worker.signal(signal.SIGCONT)


def two_joiners(cluster, draw):
    cluster.start(*_absent(cluster, draw, 2))


def death_during_join(cluster, draw):
    cluster.start(*_absent(cluster, draw, 1))
    time.sleep(draw.uniform(0, 0.5))
    cluster.stop(draw.choice(sorted(cluster.workers)))


def donor_dies(cluster, draw):
    ranks = _absent(cluster, draw, draw.randint(1, 2))
    _trap(cluster, "donor", ranks)


def joiner_dies(cluster, draw):
    ranks = _absent(cluster, draw, draw.randint(1, 2))
    _trap(cluster, ranks[0], ranks)


def _trap(cluster, victim, joiners):
    (cluster.folder / f"trap-{victim}").touch()
    cluster.start(*joiners)
    count = len(cluster.workers)
    cluster.until(lambda: len(cluster.workers) < count)


def slow_link(cluster, draw):
    ranks = _absent(cluster, draw, 1)
    cluster.settle()
    logs = {worker: len(worker.log) for worker in cluster.workers.values()}
    (cluster.folder / "slow").write_text(str(4 * PADDING / (1.2 * SLOW_TIMEOUT)))
    cluster.start(*ranks)
    cluster.settle()
    (cluster.folder / "slow").unlink()
    for worker, start in logs.items():
        assert "lost at step" not in worker.log[start:]
        assert "no answer" not in worker.log[start:]


EVENTS = (restart, two_deaths, leave, pause, two_joiners, death_during_join, donor_dies, joiner_dies)


class Schedule(NamedTuple):
    """One run with its faults."""

    seed: str
    method: str
    n: int
    founders: list[int]
    events: list

    def __str__(self) -> str:
        events = ", ".join(event.__name__ for event in self.events)
        return f"{self.seed.split()[1]}: wrap, {self.method}, {self.founders} of {self.n}; {events}"


def drawn(seed: int, number: int) -> Schedule:
    """The schedule of this number."""
    draw = random.Random(f"wrap {seed} {number}")
    n = draw.randint(4, 5)
    events = draw.choices(EVENTS, k=draw.randint(1, 3)) + [slow_link] * (number % 10 == 9)
    founders = sorted(draw.sample(range(n), draw.randint(1, n)))
    return Schedule(f"{seed} {number}", list(METHODS)[number % len(METHODS)], n, founders, events)


def tried(schedule: Schedule) -> list[str]:
    """Run a schedule, and return a list of errors."""
    folder, draw = Path(tempfile.mkdtemp(prefix="chaos-wrap-")), random.Random(schedule.seed)
    options = {"timeout": SLOW_TIMEOUT} if slow_link in schedule.events else {}
    try:
        with Cluster(folder, schedule.n, method=schedule.method, padding=PADDING, **options) as cluster:
            cluster.found(*schedule.founders)
            for event in schedule.events:
                if len(cluster.workers) == 1:  # some worker with a state must survive each event
                    two_joiners(cluster, draw)
                cluster.settle()
                event(cluster, draw)
            cluster.finish()
    except Exception:
        return [traceback.format_exc()[-2000:], f"see {folder}"]
    shutil.rmtree(folder)
    return []
