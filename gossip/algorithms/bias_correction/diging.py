"""DIGing: gradient tracking that can overlap communication with computation (Nedić et al. 2017, arXiv 1607.03218)."""

from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gossip.algorithm import Algorithm, Gradient
from gossip.network.network import Network
from gossip.state.optimizer import LocalOptimizer, OptimizerFactory, sgd


class State(NamedTuple):
    """The state of `DIGing`.

    Attributes:
        x: the models.
        y: the tracked gradients.
        g: the gradients of the last step.
        r: g^k − g^{k−1}, which has not been added to y yet.
        opt: the local optimizer.
    """

    x: Tensor
    y: Tensor
    g: Tensor
    r: Tensor
    opt: Any


@dataclass(frozen=True)
class DIGing(Algorithm):
    """Distributed inexact gradient tracking, also known as the method of Qu and Li.

    .. math::
        y_i^k = Σ_j W_{ij} y_j^{k−1} + g_i^k − g_i^{k−1}, \\quad x_i^{k+1} = Σ_j W_{ij} x_j^k − η y_i^k

    Before the first round, y = g = 0. The mean of y is the mean of g, so a constant η reaches the exact optimum on heterogeneous
    data. With `overlap` the iterates are the same, because x^k and y^{k−1} are known before the gradient. DIGing needs the
    smallest learning rate of all variants of gradient tracking. On quadratics of curvature h it is stable for η h < (1 + λ_n)²/2.
    That is 0.22 on a ring with an even number of workers, where `GradientTracking` allows 2. A message is two models.

    Args:
        optimizer: a factory of the local optimizer; it steps x along y.

    >>> import gossip, graphs
    >>> b = torch.arange(8.0, dtype=torch.float64)[:, None]                      # f_i(x) = (x − b_i)² / 2
    >>> x0 = torch.zeros(1, dtype=torch.float64)
    >>> gradient = lambda x, workers, step: x - b[workers]
    >>> *_, last = gossip.simulate(gradient, DIGing(), graphs.exponential(8), 400, x0=x0, overlap=True)
    >>> bool((last.x - 3.5).abs().max() < 1e-9)
    True
    """

    optimizer: OptimizerFactory = sgd

    lends = True
    mixes = ("x", "y")
    overlaps = True
    exact = True
    one_step = "steps when the neighbours' gradients have arrived"
    optimizer_input = "the tracked gradient"

    def rate(self, W: Tensor) -> None:
        """Return None, although disagreement shrinks by the SLEM of W.

        A rate of 0 at W = 11ᵀ/n would claim that the method is then mini-batch SGD, which it is not.
        """

    def init(self, x: Tensor, net: Network) -> State:
        zeros = torch.zeros_like
        return State(x, zeros(x), zeros(x), zeros(x), LocalOptimizer(self.optimizer, x))

    def compute(self, state: State, grad: Gradient) -> State:
        g = grad(state.x)
        torch.sub(g, state.g, out=state.r)  # g_i^k − g_i^{k−1}, which `receive` adds to y
        state.g.copy_(g)
        return state

    def receive(self, state: State, net: Network) -> State:
        """Mix the models and the tracked gradients, then add the change of the gradient and take the step."""
        net.receive(state.x, state.y)  # x_i ← Σ_j W_ij x_j^k, y_i ← Σ_j W_ij y_j^{k−1}
        gradient_change = state.r
        state.y.add_(gradient_change)  # y_i^k = Σ_j W_ij y_j^{k−1} + g_i^k − g_i^{k−1}
        gradient_change.zero_()  # so that it is not added again if the next step is skipped
        state.opt.step(state.x, state.y)  # x_i^{k+1} = Σ_j W_ij x_j^k − η y_i^k
        return state
