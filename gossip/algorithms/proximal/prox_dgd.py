"""Prox-DGD: decentralized gradient descent with a proximal step (Bastianello et al. 2020, arXiv 2001.00870)."""

from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gossip.algorithm import Gradient
from gossip.algorithms.proximal._proximal import Proximal
from gossip.network.network import Network


class State(NamedTuple):
    """The state of `ProxDGD`: that of `PGEXTRA` without the correction."""

    x: Tensor
    move: Tensor
    lr: Tensor
    opt: Any


@dataclass(frozen=True)
class ProxDGD(Proximal):
    """The distributed proximal gradient method (DPGM) for (1/n) Σ f_i(x) + λ‖x‖₁.

    .. math:: x_i ← \\text{prox}(Σ_j W_{ij} x_j − η g_i(x_i))

    It has a bias of O(η) on heterogeneous data. It is stable for η L < 1 + λ_n, where L is the largest smoothness constant of any
    worker and λ_n the smallest eigenvalue of W. On an even ring, that is η L < 2/3. With λ = 0 it has the iterates of `DPSGD`
    with overlap. A message is one model. It supports neither overlap nor local steps.

    Args:
        optimizer, l1: as in `PGEXTRA`.

    >>> import torch, gossip, graphs
    >>> b = torch.tensor([[3.0, 1.0], [-1.0, -0.5]])                               # f_i(x) = ‖x − b_i‖² / 2
    >>> gradient = lambda x, workers, step: x - b[workers]
    >>> *_, last = gossip.simulate(gradient, ProxDGD(l1=0.5), graphs.path(2), 200, x0=torch.zeros(2))
    >>> [round(value, 2) for value in last.x[:, 0].tolist()]                       # the optimum has 0.5
    [0.68, 0.32]
    """

    def rate(self, W: Tensor) -> None:
        return None

    def invariant(self, state: State) -> tuple[Tensor, ...]:
        return () if self._has_penalty else (state.x,)

    def init(self, x: Tensor, net: Network) -> State:
        return State(x, torch.zeros_like(x), x.new_zeros(len(x), 1), self._make_optimizer(x))

    def compute(self, state: State, grad: Gradient) -> State:
        before = state.x.clone()
        self._step(state, grad)  # x_i ← x_i − η g_i(x_i)
        state.move.add_(state.x - before)
        return state

    def send(self, state: State, net: Network) -> None:
        net.send(state.x - state.move)  # x_i from before the step

    def receive(self, state: State, net: Network) -> State:
        net.receive(state.x)  # adds Σ_j W_ij x_j − x_i
        self._apply_prox(state)  # x_i ← prox(Σ_j W_ij x_j − η g_i)
        state.move.zero_()
        return state
