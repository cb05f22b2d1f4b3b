"""Push-DIGing: gradient tracking with push-sum, for directed graphs (Nedić et al. 2017, arXiv 1607.03218)."""

from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gossip.algorithm import Algorithm, Gradient
from gossip.network.network import Network
from gossip.state.optimizer import LocalOptimizer, OptimizerFactory, sgd


class State(NamedTuple):
    """The state of `PushDIGing`.

    Attributes:
        x: the push-sum numerators.
        w: the push-sum weights (m, 1), which sum to n.
        z: the models x / w.
        y: the tracked gradients.
        g: the gradients of the last step.
        opt: the local optimizer.
    """

    x: Tensor
    w: Tensor
    z: Tensor
    y: Tensor
    g: Tensor
    opt: Any


@dataclass(frozen=True)
class PushDIGing(Algorithm):
    """Gradient tracking with column-stochastic weights.

    .. math::
        y_i^k &= Σ_j P_{ij} y_j^{k−1} + g_i(z_i^k) − g_i(z_i^{k−1}) \\\\
        x_i^{k+1} &= Σ_j P_{ij} (x_j^k − η y_j^k), \\quad w_i^{k+1} = Σ_j P_{ij} w_j^k, \\quad z_i = x_i / w_i

    with y = g = 0 before the first round and w = 1. A sender splits its mass, so Σ x, Σ w and Σ y = Σ g are conserved, and a
    constant η reaches the exact optimum on any strongly connected directed graph, on heterogeneous data. Where P is doubly
    stochastic it is `GradientTracking`. A message is two models and a number. It does not support overlap.

    Args:
        optimizer: a factory of the local optimizer; it steps the numerator x along y. Its weight decay is an L2
            penalty in synchronous rounds. Under the asynchronous clock with `weigh`, the decay acts on z, but y is about w times
            the mean gradient, so the method is not exact. Put the penalty into the loss there.

    >>> import gossip, graphs
    >>> b = torch.arange(4.0, dtype=torch.float64)[:, None]                      # f_i(x) = (x − b_i)² / 2
    >>> edges = graphs.from_edges([(0, 1), (0, 2), (1, 2), (2, 3), (3, 0)], directed=True)
    >>> x0 = torch.zeros(1, dtype=torch.float64)
    >>> gradient = lambda x, workers, step: x - b[workers]
    >>> *_, last = gossip.simulate(gradient, PushDIGing(), graphs.push(edges), 500, x0=x0)
    >>> bool((last.x - 1.5).abs().max() < 1e-9)
    True
    """

    optimizer: OptimizerFactory = sgd

    requires = frozenset({"column_stochastic", "contractive"})
    mixes = ("x", "y", "w")  # x_i ← Σ_j P_ij x_j, and the same for y and w
    exact = True
    optimizer_input = "the tracked gradient"

    def _describe_decay(self, is_balanced: bool, is_weighed: bool) -> str:
        if not is_weighed:
            return ""
        return (
            "asynchronous pushes scale each tracked gradient by its worker's changing weight w, but not the decay, so the "
            "models keep moving around another point. Put the penalty into the loss instead"
        )

    def init(self, x: Tensor, net: Network) -> State:
        zeros = torch.zeros_like
        w = x.new_ones(len(x), 1)
        return State(x, w, x.clone(), zeros(x), zeros(x), LocalOptimizer(self.optimizer, x))

    def compute(self, state: State, grad: Gradient) -> State:
        """Add the change of the gradient to y, which the last exchange has mixed, and step the numerators along y."""
        g = grad(self.params(state))  # g_i(z_i^k)
        state.y.add_(g).sub_(state.g)  # y_i^k = Σ_j P_ij y_j^{k−1} + g_i(z_i^k) − g_i(z_i^{k−1})
        state.g.copy_(g)
        state.opt.step(state.x, state.y)  # x_i^k − η y_i^k, which the exchange mixes into x^{k+1}
        return state

    def params(self, state: State) -> Tensor:
        """Return the de-biased models z = x / w."""
        return torch.div(state.x, state.w, out=state.z)
