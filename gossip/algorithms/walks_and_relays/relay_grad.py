"""RelaySum/Grad: updates are relayed over a tree to every worker, with equal weights (Vogels et al. 2021, arXiv 2110.04175)."""

from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gossip.algorithm import Algorithm, Gradient
from gossip.algorithms.walks_and_relays.relay_sgd import refuse_unless_tree
from gossip.network.network import Network
from gossip.state.memory import split_for_cache
from gossip.state.optimizer import LocalOptimizer, OptimizerFactory, sgd
from graphs import Schedule


class State(NamedTuple):
    """The state of `RelayGrad`.

    Attributes:
        x: the models.
        last: the models after the last exchange.
        m: the sum of updates that each neighbour relayed last, (m, K, d).
        opt: the local optimizer.
    """

    x: Tensor
    last: Tensor
    m: Tensor
    opt: Any


@dataclass(frozen=True)
class RelayGrad(Algorithm):
    """RelaySum on updates (RelaySum/Grad); `RelaySGD` is RelaySum on models.

    .. math::
        u_i = −η g_i(x_i), \\quad m_{i→j} = u_i + Σ_{k ∈ N_i \\setminus j} m_{k→i}, \\quad
        x_i ← x_i + \\frac1n \\Bigl( u_i + Σ_{j ∈ N_i} m_{j→i} \\Bigr)

    The m on the right of the second formula is that of the previous round. Every update reaches every worker once, and takes one
    round for each hop between them. So the models differ only by the updates that are still travelling. That difference is O(η),
    and remains in the limit on heterogeneous data. Models are never mixed, so all must start at the same point, and a lost
    message is never recovered. The weights of W are ignored, and its edges must form a tree. The message to each neighbour is one
    model. The method does not support overlap.

    Args:
        optimizer: a factory of the local optimizer.

    >>> import gossip, graphs, torch
    >>> b = torch.arange(7.0, dtype=torch.float64)[:, None]                      # f_i(x) = (x − b_i)² / 2
    >>> x0 = torch.zeros(1, dtype=torch.float64)
    >>> *_, last = gossip.simulate(lambda x, workers, step: x - b[workers], RelayGrad(), graphs.tree(7), 500, x0=x0)
    >>> round(float(last.x.mean()), 9), bool(last.consensus > 0)
    (3.0, True)
    """

    optimizer: OptimizerFactory = sgd

    requires = frozenset({"symmetric", "static", "contractive"})
    _ignores_weights = True
    reads_gradient = False
    anchors = ("last",)
    restarts = False
    unites = False

    def check(self, schedule: Schedule) -> None:
        """Check `requires`, and that the edges of W form a tree."""
        super().check(schedule)
        refuse_unless_tree(self, schedule)

    def rate(self, W: Tensor) -> None:
        """Return None, because the models are never mixed, so their disagreement does not shrink."""

    def invariant(self, state: State) -> tuple[Tensor, ...]:
        return (state.x,)

    def init(self, x: Tensor, net: Network) -> State:
        m = x.new_zeros(*net.neighbours.shape, x.shape[1])
        return State(x, x.clone(), m, LocalOptimizer(self.optimizer, x))

    def compute(self, state: State, grad: Gradient) -> State:
        state.opt.step(state.x, grad(state.x))
        return state

    def send(self, state: State, net: Network) -> None:
        """Send each neighbour the worker's update plus the sums that its other neighbours have relayed."""
        for x, last, m in split_for_cache(state.x, state.last, state.m):
            u = x.sub_(last)  # u_i = −η g_i, which stays in x until `receive`
            torch.sub((u + m.sum(1))[:, None], m, out=m)  # m_{i→j} = u_i + Σ_k m_{k→i} − m_{j→i}
        net.send_each(state.m)

    def receive(self, state: State, net: Network) -> State:
        """Apply the worker's own update and the relayed ones to the model from before the local steps."""
        net.receive_each(state.m)  # m_{j→i}
        for x, last, m in split_for_cache(state.x, state.last, state.m):
            updates = x.add_(m.sum(1))  # u_i + Σ_j m_{j→i}, as `send` has left u in x
            last.add_(updates, alpha=1 / net.n)  # x_i ← x_i + (u_i + Σ_j m_{j→i}) / n
            x.copy_(last)
        return state
