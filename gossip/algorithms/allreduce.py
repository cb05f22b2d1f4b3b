"""AllReduce SGD: the centralized baseline, every worker steps along the average gradient."""

from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gossip.algorithm import Algorithm, Gradient, require
from gossip.network.network import Network
from gossip.state.optimizer import LocalOptimizer, OptimizerFactory, sgd
from graphs import Schedule

WAYS = ("ring", "server", "neighbours")


class State(NamedTuple):
    """x: models, equal on all workers; g: the gradients held until they are averaged."""

    x: Tensor
    g: Tensor
    opt: Any


@dataclass(frozen=True)
class AllReduce(Algorithm):
    """Mini-batch SGD on n batches.

    .. math:: x ← x − η \\frac1n Σ_j g_j(x)

    It needs no graph. With a ring, each worker sends 2 (n − 1) / n models per step. With a server, which is worker 0, each
    other worker sends one model, and worker 0 receives n − 1 and sends n − 1. Under the asynchronous clock both are a parameter
    server.

    With `by="neighbours"` only the gradients of neighbours are averaged, g_i ← Σ_j W_ij g_j, and models never: this is
    GossipGraD in torchdistx. The models then drift apart, each towards the optimum of its own data; `DPSGD` on the same
    schedule is GossipGraD that averages models (Daily et al. 2018, arXiv 1803.05880). Local steps between averages are refused.

    Args:
        optimizer: makes the local optimizer from parameters; all workers' copies stay equal.
        by: who averages: ring, server or neighbours.

    >>> import gossip, graphs
    >>> task, n = lambda x, *_: x, 8
    >>> for by in ("ring", "server"):
    ...     *_, last = gossip.simulate(task, AllReduce(by=by), graphs.star(n), 1, x0=torch.ones(1000))
    ...     print(by, last.bits // 32_000)                                                        # models that all send
    ring 14
    server 14
    """

    optimizer: OptimizerFactory = sgd
    by: str = "ring"

    lends = True
    requires = frozenset()
    averages_all = True
    averages_gradients = True
    may_be_left_out = True
    accepts_writes = True  # at a model of zeros, the initial gradient looks like a copy of it
    exact = True
    steps_locally = False
    one_step = "averages every gradient"

    def __post_init__(self) -> None:
        if self.by not in WAYS:
            raise ValueError(f"by={self.by!r} is no way to average gradients. Give one of {', '.join(WAYS)}.")

    def check(self, schedule: Schedule) -> None:
        """W is used by="neighbours" only."""
        if self.by == "neighbours":
            require(self, schedule, "doubly_stochastic")

    def invariant(self, state: State) -> tuple[Tensor, ...]:
        return (state.x,)

    def init(self, x: Tensor, net: Network) -> State:
        return State(x, torch.zeros_like(x), LocalOptimizer(self.optimizer, x))

    def compute(self, state: State, grad: Gradient) -> State:
        state.g.copy_(grad(state.x))
        return state

    def skip(self, state: State) -> State:
        """This worker contributes no gradient."""
        state.g.zero_()
        return state

    def rate(self, W: Tensor) -> None:
        """None: models that are equal at the start stay equal, and others never become equal."""

    def send(self, state: State, net: Network) -> None:
        if self.by == "neighbours":
            net.send(state.g)
        else:
            net.average(state.g, served=self.by == "server")

    def receive(self, state: State, net: Network) -> State:
        if self.by == "neighbours":
            net.receive(state.g)
        state.opt.step(state.x, state.g)
        return state
