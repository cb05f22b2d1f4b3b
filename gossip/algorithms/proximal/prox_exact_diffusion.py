"""Prox-ED and proximal NIDS: exact diffusion with a proximal step (Alghunaim et al. 2021, IEEE TAC)."""

from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gossip.algorithm import Gradient, conditional_flag
from gossip.algorithms.proximal._proximal import Proximal
from gossip.network.network import Network


class State(NamedTuple):
    """The state of `ProxExactDiffusion`.

    Attributes:
        x: the models.
        c: the correction; its mean over the workers is 0.
        r: prox(z) − z of the last round, which NIDS sends.
        lr: the η of the last step, (m, 1).
        rounds: the number of rounds so far.
        opt: the local optimizer.
    """

    x: Tensor
    c: Tensor
    r: Tensor
    lr: Tensor
    rounds: Tensor
    opt: Any


@dataclass(frozen=True)
class ProxExactDiffusion(Proximal):
    """Proximal exact diffusion, which minimizes (1/n) Σ f_i(x) + λ‖x‖₁.

    .. math::
        φ_i &= x_i − η g_i(x_i) + c_i, \\quad c_i ← c_i + (Σ_j W_{ij} φ_j − φ_i) / 2 \\\\
        z_i &= x_i − η g_i(x_i) + c_i, \\quad x_i ← \\text{prox}(z_i)

    At first, c = 0, and it shrinks with a falling η. A constant η reaches the exact optimum on heterogeneous data if η L < 2,
    where L is the largest smoothness constant of any worker. With λ = 0 it is `ExactDiffusion(rescale=True)`. A message is one
    model. It supports neither overlap nor local steps.

    Args:
        optimizer, l1: as in `PGEXTRA`.
        nids: add the last prox(z_i) − z_i to φ_i, and leave out the first exchange (Li et al. 2019, arXiv 1704.07807).

    >>> import torch, gossip, graphs
    >>> b = torch.tensor([[3.0, 1.0], [-1.0, -0.5]])                               # f_i(x) = ‖x − b_i‖² / 2
    >>> gradient = lambda x, workers, step: x - b[workers]
    >>> *_, last = gossip.simulate(gradient, ProxExactDiffusion(l1=0.5), graphs.path(2), 200, x0=torch.zeros(2))
    >>> last.x.round(decimals=3).tolist()                                          # the mean of b, shrunk by λ
    [[0.5, 0.0], [0.5, 0.0]]
    """

    nids: bool = field(default=False, kw_only=True)

    requires = frozenset({"doubly_stochastic", "symmetric", "static", "contractive"})
    momenta = ("c", "r")

    @conditional_flag(True)
    def exact(self, declared: bool) -> bool:  # pyrefly: ignore[bad-override]
        return declared and not self._has_penalty  # the flag refers to the optimum of the f_i alone

    def rate(self, W: Tensor) -> None:
        return None

    def invariant(self, state: State) -> tuple[Tensor, ...]:
        return (state.c,) if self._has_penalty else (state.x, state.c)

    def init(self, x: Tensor, net: Network) -> State:
        c, r = torch.zeros_like(x), torch.zeros_like(x)
        return State(x, c, r, x.new_zeros(len(x), 1), torch.zeros((), dtype=torch.int64), self._make_optimizer(x))

    def compute(self, state: State, grad: Gradient) -> State:
        self._step(state, grad)  # x_i ← x_i − η g_i(x_i)
        return state

    def send(self, state: State, net: Network) -> None:
        if not self.nids:
            net.send(state.x + state.c)  # φ_i
        elif state.rounds:
            net.send(state.x + state.c + state.r)

    def receive(self, state: State, net: Network) -> State:
        if not self.nids or state.rounds:
            net.receive(state.c, scale=0.5)  # c_i ← c_i + (Σ_j W_ij φ_j − φ_i) / 2
        state.x.add_(state.c)  # z_i
        state.r.copy_(state.x)
        self._apply_prox(state)  # x_i ← prox(z_i)
        state.r.neg_().add_(state.x)  # r_i = prox(z_i) − z_i
        state.rounds.add_(1)
        return state
