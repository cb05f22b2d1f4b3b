"""A message for each out-neighbour of a directed graph, through `simulate`, `wrap` and the command."""

import copy
from dataclasses import dataclass
from functools import partial

import pytest
import torch

import gossip
from experiments import train
from experiments.config.options import make_config
from experiments.runners.building import build
from tests.support.wrapped_threads import wrapped_in_threads

N, ROUNDS = 5, 4
SGD = partial(torch.optim.SGD, lr=0.05)
COMMAND = (
    f"task=quadratic partition=iid n={N} rounds={ROUNDS} dtype=float64 optimizer.lr=0.05 evaluate_every=1 track=off"
)
COMMAND += f" progress=false topology=complete schedule=epidemic algorithm={__file__}:Addressed"


@dataclass(frozen=True)
class Addressed(gossip.Algorithm):
    """Worker j gets x_i + j from each of its in-neighbours, and adds a tenth of them."""

    optimizer: object = SGD

    requires = frozenset()

    def init(self, x, net):
        return gossip.ModelState(x, gossip.LocalOptimizer(self.optimizer, x))

    def compute(self, state, grad):
        state.opt.step(state.x, grad(state.x))
        return state

    def send(self, state, net):
        net.send_each(state.x[:, None] + net.out_neighbours[:, :, None])

    def receive(self, state, net):
        state.x.add_(net.receive_each()[0].sum(1), alpha=0.1)
        return state


@pytest.mark.integration
@pytest.mark.parametrize("launch", ["here", "blocks"])
def test_each_receiver_gets_its_own_message(launch, tmp_path):
    config = make_config([*COMMAND.split(), "schedule.local=true", f"launch={launch}"])
    setup, everyone = build(config), torch.arange(N)
    task, schedule, x = setup.task, setup.schedule, setup.task.initial().repeat(N, 1)
    assert not schedule.symmetric
    for k in range(ROUNDS):
        edges = (schedule(k).to_dense() != 0).fill_diagonal_(False).double()
        x = x - 0.05 * task.gradient(x, everyone, k)[0]
        x = x + 0.1 * (edges @ x + (edges.sum(1) * everyone)[:, None])

    tasks = [copy.deepcopy(task) for _ in range(N)]  # a task has one buffer for gradients, which threads cannot share

    def wrapped(transport):
        task = tasks[transport.rank]
        own, worker = torch.nn.Parameter(task.initial().clone()), torch.tensor([transport.rank])
        optimizer = gossip.wrap(SGD([own]), Addressed(), schedule, transport=transport)
        for k in range(ROUNDS):
            own.grad = task.gradient(own.detach()[None], worker, k)[0][0].clone()
            optimizer.step()
        return own.detach().clone()

    *_, last = gossip.simulate(task, Addressed(), schedule, ROUNDS)
    for found in (last.x, train.run(config, tmp_path, keep=True)[-1], torch.stack(wrapped_in_threads(N, wrapped))):
        torch.testing.assert_close(found, x, rtol=0, atol=1e-10)
