"""FedProx: FedAvg whose local steps are pulled towards the common model (Li et al. 2020, arXiv 1812.06127)."""

import math
from dataclasses import dataclass
from typing import Any, NamedTuple

from torch import Tensor

from gossip.algorithm import Gradient
from gossip.algorithms.federated.fedavg import FedAvg
from gossip.network.network import Network
from graphs.numbers import NUMBER


class State(NamedTuple):
    """The state of `FedProx`: that of `FedAvg`, and in `anchor` the models at the start of the round."""

    x: Tensor
    sampled: Tensor
    fetched: Tensor
    drawn: Tensor
    opt: Any
    anchor: Tensor


@dataclass(frozen=True)
class FedProx(FedAvg):
    """`FedAvg` in which each sampled worker minimizes f_i(x_i) + μ ‖x_i − x‖² / 2, where x is the model that it received.

    .. math:: x_i ← x_i − η (g_i(x_i) + μ (x_i − x))

    With μ = 0, or with one local step, it is `FedAvg`. On quadratics of curvature h the local steps are stable for η (h + μ) < 2.
    The proximal term enters the optimizer's momentum and clipping, but not the recorded loss. Unlike in the paper, stragglers
    take as many steps as the others. A message is one model. It does not support overlap. `DFedProx` is the form for a graph.

    Args:
        optimizer, count, samples: as in `FedAvg`.
        mu: μ ≥ 0. The paper chooses among 0.001, 0.01, 0.1 and 1.

    >>> import torch, gossip, graphs
    >>> *_, last = gossip.simulate(lambda x, *_: x - 1, FedProx(mu=1.0), graphs.complete(2), 1, x0=torch.zeros(1), local_steps=2)
    >>> round(float(last.model), 3)  # 0.1 + 0.1 (0.9 − 0.1)
    0.18
    """

    mu: float = 0.01

    anchors = ("anchor",)
    optimizer_input = "the gradient plus the proximal term"

    def __post_init__(self) -> None:
        super().__post_init__()
        if not isinstance(self.mu, NUMBER) or not 0 <= self.mu < math.inf:
            raise ValueError(f"mu must be a finite number >= 0, got {self.mu!r}")

    def _get_mu(self) -> float:
        return self.mu

    def init(self, x: Tensor, net: Network) -> Any:
        return State(*super().init(x, net), x.clone())

    def compute(self, state: Any, grad: Gradient) -> Any:
        state.opt.step(state.x, grad(state.x).add(state.x - state.anchor, alpha=self.mu))  # along g_i + μ (x_i − x)
        return state

    def receive(self, state: Any, net: Network) -> Any:
        super().receive(state, net)
        state.anchor.copy_(state.x)
        return state
