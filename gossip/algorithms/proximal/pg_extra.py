"""PG-EXTRA: EXTRA with a proximal step, for a penalty or a constraint (Shi et al. 2015, IEEE TSP)."""

from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gossip.algorithm import Gradient, conditional_flag
from gossip.algorithms.proximal._proximal import Proximal
from gossip.network.network import Network


class State(NamedTuple):
    """The state of `PGEXTRA`.

    Attributes:
        x: the models.
        move: the step −η g since the last exchange.
        c: the correction; its mean over the workers is 0.
        lr: the η of the last step, (m, 1).
        opt: the local optimizer.
    """

    x: Tensor
    move: Tensor
    c: Tensor
    lr: Tensor
    opt: Any


@dataclass(frozen=True)
class PGEXTRA(Proximal):
    """Proximal gradient EXTRA, which minimizes (1/n) Σ f_i(x) + λ‖x‖₁.

    .. math::
        u_i = Σ_j W_{ij} x_j − x_i, \\quad x_i ← \\text{prox}(x_i − η g_i(x_i) + u_i + c_i), \\quad c_i ← c_i + u_i / 2

    At first, c = 0, and it shrinks with a falling η. A constant η reaches the exact optimum on heterogeneous data if η L < 1 +
    λ_n, where L is the largest smoothness constant of any worker and λ_n the smallest eigenvalue of W. On an even ring, that is
    η L < 2/3. With λ = 0 it is `EXTRA(rescale=True)`. A message is one model. It supports neither overlap nor local steps.

    Args:
        optimizer: a factory of the local optimizer. A penalty needs SGD without momentum, with one learning rate for all
            parameters and workers. Under `wrap`, step the same scheduler on every rank.
        l1: λ ≥ 0. It covers all trainable parameters, including biases. Then prox(z) = sign(z) max(|z| − ηλ, 0).

    >>> import torch, gossip, graphs
    >>> b = torch.tensor([[3.0, 1.0], [-1.0, -0.5]])                               # f_i(x) = ‖x − b_i‖² / 2
    >>> gradient = lambda x, workers, step: x - b[workers]
    >>> *_, last = gossip.simulate(gradient, PGEXTRA(l1=0.5), graphs.path(2), 200, x0=torch.zeros(2))
    >>> last.x.round(decimals=3).tolist()                                          # the mean of b, shrunk by λ
    [[0.5, 0.0], [0.5, 0.0]]

    For another penalty or a constraint, override `prox`. It gets the rows (m, d) and their learning rates (m, 1):

    >>> class Box(PGEXTRA):
    ...     def prox(self, x, lr):
    ...         return x.clamp(0, 0.75)
    >>> *_, last = gossip.simulate(gradient, Box(), graphs.path(2), 200, x0=torch.zeros(2))
    >>> last.model.round(decimals=3).tolist()
    [0.75, 0.25]
    """

    requires = frozenset({"doubly_stochastic", "symmetric", "static", "contractive"})
    momenta = ("c",)

    @conditional_flag(True)
    def exact(self, declared: bool) -> bool:  # pyrefly: ignore[bad-override]
        return declared and not self._has_penalty  # the flag refers to the optimum of the f_i alone

    def rate(self, W: Tensor) -> None:
        return None

    def invariant(self, state: State) -> tuple[Tensor, ...]:
        return (state.c,) if self._has_penalty else (state.x, state.c)

    def init(self, x: Tensor, net: Network) -> State:
        return State(x, torch.zeros_like(x), torch.zeros_like(x), x.new_zeros(len(x), 1), self._make_optimizer(x))

    def compute(self, state: State, grad: Gradient) -> State:
        before = state.x.clone()
        self._step(state, grad)  # x_i ← x_i − η g_i(x_i)
        state.move.add_(state.x - before)
        return state

    def send(self, state: State, net: Network) -> None:
        net.send(state.x - state.move)  # x_i from before the step

    def receive(self, state: State, net: Network) -> State:
        u = torch.zeros_like(state.x)
        net.receive(u)  # u_i = Σ_j W_ij x_j − x_i
        state.x.add_(u).add_(state.c)
        self._apply_prox(state)  # x_i ← prox(x_i − η g_i + u_i + c_i)
        state.c.add_(u, alpha=0.5)  # c_i ← c_i + u_i / 2
        state.move.zero_()
        return state
