"""Aug-DGM: gradient tracking in adapt-then-combine form, with two exchanges per step (Xu et al. 2015, IEEE CDC)."""

from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gossip.algorithm import Algorithm, Gradient
from gossip.network.network import Network
from gossip.state.optimizer import LocalOptimizer, OptimizerFactory, sgd


class State(NamedTuple):
    """The state of `AugDGM`.

    Attributes:
        x: the models.
        y: the tracked gradients.
        g: the gradients of the last step.
        begun: whether the first step has been taken.
        opt: the local optimizer.
    """

    x: Tensor
    y: Tensor
    g: Tensor
    begun: Tensor
    opt: Any


@dataclass(frozen=True)
class AugDGM(Algorithm):
    """Augmented distributed gradient methods: gradient tracking that mixes the gradients before it steps along them.

    .. math::
        y_i^k = Σ_j W_{ij} (y_j^{k−1} + g_j^k − g_j^{k−1}), \\quad x_i^{k+1} = Σ_j W_{ij} (x_j^k − η y_j^k)

    with y⁰ = g⁰. The mean of y is the mean of g, so a constant η reaches the exact optimum on heterogeneous data. On
    quadratics of curvature h it is stable for η h < (1 + λ)²/(2 λ²) at every eigenvalue λ of W: 2 if λ_n ≥ −1/3. y must
    arrive before the step, and the step before x is sent: two messages of one model each. It does not support overlap.

    Args:
        optimizer: a factory of the local optimizer; it steps x along y.

    >>> import gossip, graphs
    >>> b = torch.arange(8.0, dtype=torch.float64)[:, None]                      # f_i(x) = (x − b_i)² / 2
    >>> x0 = torch.zeros(1, dtype=torch.float64)
    >>> *_, last = gossip.simulate(lambda x, workers, step: x - b[workers], AugDGM(), graphs.exponential(8), 400, x0=x0)
    >>> bool((last.x - 3.5).abs().max() < 1e-9)
    True
    """

    optimizer: OptimizerFactory = sgd

    lends = True
    exact = True
    one_step = "steps when the neighbours' gradients have arrived"
    optimizer_input = "the tracked gradient"

    def invariant(self, state: State) -> tuple[Tensor, ...]:
        return state.x, state.y

    def init(self, x: Tensor, net: Network) -> State:
        zeros = torch.zeros_like
        begun = torch.zeros((), dtype=torch.int64)
        return State(x, zeros(x), zeros(x), begun, LocalOptimizer(self.optimizer, x))

    def compute(self, state: State, grad: Gradient) -> State:
        g = grad(state.x)
        state.y.add_(g).sub_(state.g)  # y_i ← y_i + g_i^k − g_i^{k−1}
        state.g.copy_(g)
        return state

    def rate(self, W: Tensor) -> float | None:
        """Return the consensus rate of x ← W x.

        The override is needed because `check_algorithm` does not test an inherited rate in a class that defines `send`.
        """
        return super().rate(W)

    def send(self, state: State, net: Network) -> None:
        if state.begun:
            net.send(state.y)

    def receive(self, state: State, net: Network) -> State:
        """Mix the tracked gradients, step along them, and mix the models in a second exchange."""
        if state.begun:  # y⁰ = g⁰ is not mixed
            net.receive(state.y)  # y_i^k = Σ_j W_ij (y_j^{k−1} + g_j^k − g_j^{k−1})
        state.begun.fill_(1)
        state.opt.step(state.x, state.y)  # x_i ← x_i^k − η y_i^k
        net.mix(state.x)  # x_i^{k+1} = Σ_j W_ij (x_j^k − η y_j^k)
        return state
