"""In a run with idle workers, a rank waits for as long as the others take steps."""

import time
from types import SimpleNamespace
from typing import Any, NamedTuple

import pytest
import torch

import gossip
import graphs
from gossip.network import progress
from gossip.network.transports.channels import Channel
from tests.support import NEVER, launch, until, values

SHORT = 0.5  # real seconds after which gloo would give up, if the wait had a timeout of its own


def train(rank, size, store, times, stops):
    """Rank 1 is never sampled. Rank 0 goes on for three timeouts, and may stop after that.

    `times` holds the time by which silence is measured, and the time at which rank 1 has last learnt of a step.
    """
    transport, times = gossip.connect(rank, size, store, timeout=NEVER), times.numpy()
    x = torch.nn.Parameter(torch.zeros(2))
    optimizer = gossip.wrap(torch.optim.SGD([x], lr=0.1), OneOfTwo(), graphs.complete(size), transport=transport)
    progress.time = SimpleNamespace(perf_counter=lambda: times[0])
    transport._board.timeout = SHORT  # sets how often the steps are reported
    if rank == 1:
        update, wait_each = transport._progress.update, Channel.wait_each

        def update_and_tell(is_waiting):
            update(is_waiting)
            times[1] = transport._progress._changed_at

        transport._progress.update = update_and_tell
        Channel.wait_each = lambda channel, works, peers, timeout: wait_each(channel, works, peers, SHORT)
    for _ in range(30):
        if gossip.is_active(optimizer):
            x.grad = x.detach() - 1
            times[0] += NEVER / 10
        optimizer.step()
        if rank == 0:
            until(lambda: times[1] == times[0])
            time.sleep(SHORT / 10)
    if stops and rank == 0:
        times[0] += 1.1 * NEVER
        return until(lambda: times[0] == 0)
    try:
        with optimizer.average_model():
            return x.tolist()
    except gossip.PeerError as error:
        times[0] = 0
        return str(error)


def run(folder, stops):
    times = torch.tensor([time.perf_counter(), 0], dtype=torch.float64).share_memory_()
    return values(launch(train, 2, folder, times, stops))


class OneOfTwo(gossip.DPSGD):
    """Worker 0 trains without messages."""

    def init(self, x, net):
        return State(x, net.workers == 0, gossip.LocalOptimizer(self.optimizer, x))

    def select_active_rows(self, state):
        return state.active

    select_model_rows = select_active_rows

    def communicate(self, state, net):
        return state


class State(NamedTuple):
    x: torch.Tensor
    active: torch.Tensor
    opt: Any


@pytest.mark.integration
def test_idle_rank_does_not_time_out_while_others_make_progress(tmp_path):
    for model in run(tmp_path, stops=False):
        assert model == pytest.approx([1 - 0.9**30] * 2)


@pytest.mark.integration
def test_idle_rank_times_out_when_no_rank_makes_progress(tmp_path):
    assert "no answer from rank 0" in run(tmp_path, stops=True)[1]
