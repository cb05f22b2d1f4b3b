"""Runs the workers of the live clock in threads of one process."""

import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import torch

import gossip
from gossip.clocks.live.clock import Live
from tests.support import PATIENCE, until


@dataclass(frozen=True)
class Pairs(gossip.Algorithm):
    """A user's own, with a message for each neighbour: x_i += ½ (m_ji − m_ij), m_ij = x_i at the moment of sending.

    With `overlap` the two snapshots are used.
    """

    optimizer: Any = partial(torch.optim.SGD, lr=0.1)

    requires = frozenset({"symmetric", "contractive"})
    overlaps = True

    def init(self, x, net):
        sent = x.new_zeros(*net.neighbours.shape, x.shape[1])
        return PairsState(x, sent, gossip.LocalOptimizer(self.optimizer, x))

    def compute(self, state, grad):
        state.opt.step(state.x, grad(state.x))
        return state

    def send(self, state, net):
        net.send_each(state.sent.copy_(state.x[:, None].expand_as(state.sent)))

    def receive(self, state, net):
        (m,) = net.receive_each()
        state.x.add_(((m - state.sent) * net.weights[..., None].to(m)).sum(1))
        return state


class PairsState(NamedTuple):
    x: torch.Tensor
    sent: torch.Tensor
    opt: object


def together(topology, act, x=None, algorithm=None, **options):
    """Workers in threads of one process: what each returned, and the rows (n, d)."""
    place = f"{tempfile.mkdtemp()}/store"
    x = start(topology.n) if x is None else x
    barrier = threading.Barrier(topology.n, timeout=PATIENCE)

    def run(rank):
        row = x[rank : rank + 1].clone()
        worker = Live(algorithm or gossip.DPSGD(), row, topology, rank, place, **options)
        worker.barrier = barrier
        return act(worker), worker.x

    with ThreadPoolExecutor(topology.n) as pool:
        said, rows = zip(*pool.map(run, range(topology.n)))
    return said, torch.cat(rows)


def start(n, d=7):
    return torch.randn(n, d, dtype=torch.float64, generator=torch.Generator().manual_seed(5))


def step_and_exchange(worker):
    """Step with zero gradients, and begin an exchange as soon as that is possible."""
    with worker.hold():
        worker.stepped()
    until(worker.exchange)


def chat_in_step(worker, steps):
    """All workers of `together` take the same share of so many steps, and none leaves out an exchange."""
    for _ in range(steps // worker.topology.n):
        worker.barrier.wait()
        step_and_exchange(worker)
