"""In a run with idle workers, a rank waits for as long as the others take steps."""

import time
from typing import Any, NamedTuple

import pytest
import torch

import gossip
import graphs
from tests.support import launch, until, values

TIMEOUT = 2.0


def train(rank, size, store, folder, stops):
    """Rank 2 is never sampled. The others go on for several timeouts, and one of them may stop after that."""
    transport = gossip.connect(rank, size, store)
    x = torch.nn.Parameter(torch.zeros(2))
    optimizer = gossip.wrap(torch.optim.SGD([x], lr=0.1), TwoOfThree(), graphs.complete(size), transport=transport)
    # from here on: to meet takes longer on a busy machine
    transport.timeout = transport._board.timeout = transport._connections.timeout = TIMEOUT
    for _ in range(30):
        if gossip.is_active(optimizer):
            time.sleep(TIMEOUT / 10)
            x.grad = x.detach() - 1
        optimizer.step()
    if stops and rank == 1:
        return until((folder / "gave up").exists)
    try:
        with optimizer.average_model():
            return x.tolist()
    except gossip.PeerError as error:
        return str(error)
    finally:
        if rank == 0:
            (folder / "gave up").touch()


class TwoOfThree(gossip.DPSGD):
    """Workers 0 and 1 train without messages."""

    def init(self, x, net):
        return State(x, net.workers < 2, gossip.LocalOptimizer(self.optimizer, x))

    def select_active_rows(self, state):
        return state.active

    select_model_rows = select_active_rows

    def communicate(self, state, net):
        return state


class State(NamedTuple):
    x: torch.Tensor
    active: torch.Tensor
    opt: Any


@pytest.mark.slow
def test_an_idle_rank_waits_while_the_others_step(tmp_path):
    for model in values(launch(train, 3, tmp_path, tmp_path, False)):
        assert model == pytest.approx([1 - 0.9**30] * 2)


@pytest.mark.slow
def test_the_wait_ends_when_nobody_steps(tmp_path):
    first, _, last = values(launch(train, 3, tmp_path, tmp_path, True))
    assert "no answer from rank" in first + last
