"""Gives the workers of a live run fixed relative speeds, whichever of them the operating system favours."""

import contextlib
import math
from collections.abc import Iterator, Sequence

import pytest
import torch

from experiments.runners.processes import launch
from experiments.runners.processes.supervisor import SupervisedWorker
from gossip.clocks.live.clock import Live
from tests.support import PATIENCE, until


class Pace:
    """A simulated time that processes share. A step of worker i takes `seconds[i]`, and the earliest worker steps next."""

    def __init__(self, seconds: Sequence[float]) -> None:
        self.seconds = seconds
        self.due = torch.zeros(len(seconds), dtype=torch.float64).share_memory_()

    def stepped(self, live: Live) -> None:
        """Wait until it is this worker's turn again, and until the exchange that it has begun is complete."""
        due = self.due.numpy()
        rank = live.rank
        if due[rank] == math.inf:  # it was restarted
            due[rank] = due.min()
        due[rank] += self.seconds[rank]
        until(lambda: due[rank] <= due.min())
        with live.lock:  # all have stepped by now, and so they answer
            assert live.lock.wait_for(lambda: not any(edge.pending for edge in live.edges.values()), PATIENCE)

    def leave(self, rank: int) -> None:
        """Let the others go on without this worker."""
        self.due[rank] = math.inf


@contextlib.contextmanager
def live_workers_in_step(pace: Pace | None = None) -> Iterator[None]:
    """The live workers that the command starts in this block have this pace, or all the same speed. It is also a decorator."""
    run_processes = launch.run_processes

    def run_paced(target, args, processes, *more, **options):
        return run_processes(_call_paced, (pace or Pace([1.0] * processes), target, *args), processes, *more, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(launch, "run_processes", run_paced)
        yield


def _call_paced(rank, transport, send, pace, target, *args, **options):
    follow_pace(pace, rank)
    return target(rank, transport, send, *args, **options)


def follow_pace(pace: Pace, rank: int) -> None:
    """Let the live worker of this process step at its pace, from now on."""
    exchange = Live.exchange
    finish = Live.finish
    die = SupervisedWorker.die

    def exchange_and_wait(live):
        begun = exchange(live)
        pace.stepped(live)
        return begun

    def leave_and_finish(live, *args, **options):
        pace.leave(rank)
        return finish(live, *args, **options)

    def leave_and_die(supervised):
        pace.leave(rank)
        die(supervised)

    Live.exchange = exchange_and_wait
    Live.finish = leave_and_finish
    SupervisedWorker.die = leave_and_die
