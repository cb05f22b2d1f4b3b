"""DFedProx: D-PSGD whose local steps are pulled towards the last average (Li et al. 2020, arXiv 1812.06127)."""

import math
from dataclasses import dataclass
from typing import Any, NamedTuple

from torch import Tensor

from gossip.algorithm import Algorithm, Gradient
from gossip.network.network import Network
from gossip.state.optimizer import LocalOptimizer, OptimizerFactory, sgd
from graphs.numbers import NUMBER


class State(NamedTuple):
    """The state of `DFedProx`: the models `x`, their values `anchor` after the last exchange, and the local optimizer `opt`."""

    x: Tensor
    anchor: Tensor
    opt: Any


@dataclass(frozen=True)
class DFedProx(Algorithm):
    """The local steps of `FedProx`, then x ← W x. The paper has only the form with a server.

    .. math:: x_i ← x_i − η (g_i(x_i) + μ (x_i − a_i)) \\text{ in each local step}, \\quad a_i, x_i ← Σ_j W_{ij} x_j

    With μ = 0, or with one local step, it is `DPSGD`. A message is one model. It does not support overlap.

    Args:
        optimizer: a factory of the local optimizer.
        mu: μ ≥ 0, the weight of the proximal term.

    >>> import torch, gossip, graphs
    >>> *_, last = gossip.simulate(lambda x, *_: x - 1, DFedProx(mu=1.0), graphs.ring(4), 1, x0=torch.zeros(1), local_steps=2)
    >>> round(float(last.model), 3)  # 0.1 + 0.1 (0.9 − 0.1)
    0.18
    """

    optimizer: OptimizerFactory = sgd
    mu: float = 0.01

    mixes = ("x",)
    lends = True
    anchors = ("anchor",)
    optimizer_input = "the gradient plus the proximal term"

    def __post_init__(self) -> None:
        if not isinstance(self.mu, NUMBER) or not 0 <= self.mu < math.inf:
            raise ValueError(f"mu must be a finite number >= 0, got {self.mu!r}")

    def _get_mu(self) -> float:
        return self.mu

    def init(self, x: Tensor, net: Network) -> State:
        return State(x, x.clone(), LocalOptimizer(self.optimizer, x))

    def compute(self, state: State, grad: Gradient) -> State:
        state.opt.step(state.x, grad(state.x).add(state.x - state.anchor, alpha=self.mu))  # along g_i + μ (x_i − a_i)
        return state

    def receive(self, state: State, net: Network) -> State:
        net.receive(state.x)  # x_i ← Σ_j W_ij x_j
        state.anchor.copy_(state.x)
        return state
