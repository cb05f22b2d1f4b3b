"""The schedules of `tests.chaos` for a user's elastic loop: workers die, leave, pause and join, hosts vanish, and the store
freezes and restarts.

The loop, and the check that it ends where it would without faults, are in `tests.chaos_loop`.
"""

import contextlib
import random
import shutil
import signal
import tempfile
import time
import traceback
from pathlib import Path
from typing import NamedTuple

import psutil

from tests import chaos_loop, netlab
from tests.support.elastic import EVERY, Cluster

SLOW_TIMEOUT = 10  # seconds, in schedules with an event that must last longer than the timeout
PADDING = 500_000  # float32 numbers, so that a hand-over has several slices


class PatientCluster(Cluster):
    """A wait begins anew whenever the workers have mixed further, which they do for a bounded number of steps."""

    def until(self, condition):
        def mixed():
            return [worker["mixed"] for worker in self.workers.values()]

        while not condition():
            super().until(lambda before=mixed(): condition() or mixed() != before)  # noqa: B008
            time.sleep(0.03)


def _absent(cluster, draw, count):
    """Ranks without a process; workers are killed if there are too few."""
    while cluster.n - len(cluster.workers) < count:
        _kill(cluster, draw, draw.choice(sorted(cluster.workers)))
    return draw.sample(sorted(set(range(cluster.n)) - set(cluster.workers)), count)


def _kill(cluster, draw, rank):
    """Kill a worker. Its loader dies with it, as when a job is ended, or lingers, as when memory has run out."""
    loaders = psutil.Process(cluster.workers[rank].process.pid).children()
    cluster.stop(rank)
    for loader in loaders if draw.random() < 0.5 else ():
        with contextlib.suppress(psutil.NoSuchProcess):
            loader.kill()


def restart(cluster, draw):
    """The new process may apply before anybody has noticed the death."""
    rank = draw.choice(sorted(cluster.workers))
    _kill(cluster, draw, rank)
    cluster.start(rank)


def two_deaths(cluster, draw):
    for rank in draw.sample(sorted(cluster.workers), min(2, len(cluster.workers) - 1)):
        _kill(cluster, draw, rank)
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
    _kill(cluster, draw, draw.choice(sorted(cluster.workers)))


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


def _restart_store(cluster, draw):
    """An empty store takes the place of the former one."""
    cluster.server.restart(after=draw.uniform(0, 0.5))


def new_store_and_joiner(cluster, draw):
    """The joiner may reach the new store before the members do."""
    ranks = _absent(cluster, draw, 1)
    cluster.settle()
    _restart_store(cluster, draw)
    cluster.start(*ranks)


def new_store_and_death(cluster, draw):
    """The worker may die before it has reached the new store."""
    _restart_store(cluster, draw)
    time.sleep(draw.uniform(0, 0.5))
    _kill(cluster, draw, draw.choice(sorted(cluster.workers)))


def all_die(cluster, draw):
    """Other workers resume from the checkpoint."""
    cluster.until((cluster.folder / "run.pt").exists)
    time.sleep(draw.uniform(0, 0.5))
    for rank in sorted(cluster.workers):
        _kill(cluster, draw, rank)
    cluster.found(*draw.sample(range(cluster.n), draw.randint(1, 3)))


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


def frozen_store(cluster, draw):
    """Training and saving go on. Then the store wakes up or is replaced, and a worker joins."""
    ranks = _absent(cluster, draw, 1)
    cluster.settle()
    logs = {worker: len(worker.log) for worker in cluster.workers.values()}
    cluster.server.signal(signal.SIGSTOP)
    cluster.until(lambda: all("store cannot be reached" in worker.log[start:] for worker, start in logs.items()))
    step = max(worker["steps"] for worker in logs) + 2 * EVERY
    cluster.until(lambda: all(worker["steps"] > step for worker in logs))
    if draw.random() < 0.5:
        cluster.server.signal(signal.SIGCONT)
    else:
        cluster.server.restart()
    cluster.start(*ranks)


def vanished_host(cluster, draw):
    """Its frames vanish, so its worker must fail, and the others go on. Without namespaces, the worker is stopped meanwhile."""
    rank = draw.choice(sorted(cluster.workers))
    worker = cluster.workers.pop(rank)
    if cluster.hosts is None:
        worker.signal(signal.SIGSTOP)
    else:
        cluster.hosts.plug(rank, False)
    cluster.settle()
    worker.signal(signal.SIGCONT)
    assert worker.wait() == 1
    assert "PeerError" in worker["error"].splitlines()[-1], worker["error"]
    if cluster.hosts is not None:
        cluster.hosts.plug(rank, True)


LONG_EVENTS = (frozen_store, vanished_host, slow_link)  # which wait for the timeout, or a part of it
EVENTS = (restart, two_deaths, leave, pause, two_joiners, death_during_join, donor_dies, joiner_dies)
EVENTS += (new_store_and_joiner, new_store_and_death, all_die)


class Schedule(NamedTuple):
    """One run with its faults."""

    seed: str
    method: str
    n: int
    founders: list[int]
    events: list
    loader: bool = False  # whether each worker forks a loader process
    saves: str | None = "sharded"

    def __str__(self) -> str:
        events = ", ".join(event.__name__ for event in self.events)
        job = ", loader" * self.loader + f", {self.saves} saves" * bool(self.saves)
        return f"{self.seed.split()[1]}: wrap, {self.method}, {self.founders} of {self.n}{job}; {events}"


def drawn(seed: int, number: int) -> Schedule:
    """The schedule of this number."""
    draw = random.Random(f"wrap {seed} {number}")
    n, methods = draw.randint(4, 5), list(chaos_loop.METHODS)
    events = draw.choices(EVENTS, k=draw.randint(1, 3))
    if number % 10 in (3, 6, 9):
        events.append(LONG_EVENTS[number % 10 // 3 - 1])
    founders = sorted(draw.sample(range(n), draw.randint(1, n)))
    saves = draw.choice(["background", "background", *chaos_loop.SAVES, *[None] * (all_die not in events)])
    return Schedule(f"{seed} {number}", methods[number % len(methods)], n, founders, events, draw.random() < 0.6, saves)


def tried(schedule: Schedule, mistake=None) -> list[str]:
    """Run a schedule, and return a list of errors. Each worker first calls `mistake`, if there is one."""
    folder, draw = Path(tempfile.mkdtemp(prefix="chaos-wrap-")), random.Random(schedule.seed)
    options = {"method": schedule.method, "loader": schedule.loader, "saves": schedule.saves, "mistake": mistake}
    options |= {"timeout": SLOW_TIMEOUT} if set(LONG_EVENTS) & set(schedule.events) else {}
    apart = vanished_host in schedule.events and netlab.unavailable() is None
    try:
        with (
            netlab.bridged(schedule.n + 1) if apart else contextlib.nullcontext() as hosts,
            PatientCluster(folder, schedule.n, chaos_loop.train, hosts, padding=PADDING, **options) as cluster,
        ):
            cluster.found(*schedule.founders)
            for event in schedule.events:
                if len(cluster.workers) == 1:  # some worker with a state must survive each event
                    two_joiners(cluster, draw)
                cluster.settle()
                event(cluster, draw)
            cluster.settle()
            (folder / "end").touch()
            cluster.until(lambda: all(worker.process.exitcode == 0 for worker in cluster.workers.values()))
            chaos_loop.check(cluster, schedule.founders)
    except Exception:
        return [traceback.format_exc()[-2000:], f"see {folder}"]
    shutil.rmtree(folder)
    return []
