"""QG-Adam: Adam with quasi-global moments, estimated from consecutive models (Lin et al. 2021, arXiv 2102.04761)."""

import math
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gossip.algorithm import Algorithm, Gradient
from gossip.network.network import Network
from gossip.state.optimizer import LocalOptimizer, OptimizerFactory, sgd
from graphs.numbers import within


class State(NamedTuple):
    """The state of `QGAdam`.

    Attributes:
        x: the models.
        old: the models after the last exchange.
        m: m̂, the quasi-global first moment.
        v: v̂, the quasi-global second moment.
        d: a buffer for the step direction, which is not the d of the formula.
        s: the denominator of the step direction.
        t: the number of steps so far.
        opt: the local optimizer.
    """

    x: Tensor
    old: Tensor
    m: Tensor
    v: Tensor
    d: Tensor
    s: Tensor
    t: Tensor
    opt: Any


@dataclass(frozen=True)
class QGAdam(Algorithm):
    """Quasi-global Adam.

    .. math::
        m_i &= β_1 \\hat m_i + g_i, \\quad v_i = β_2 \\hat v_i + (1 − β_2) g_i^2, \\quad
        x_i^{k+1} = Σ_j W_{ij} \\Bigl( x_j^k − η \\frac{m_j / (1 − β_1^t)}{\\sqrt{v_j / (1 − β_2^t)} + ε} \\Bigr) \\\\
        d_i &= \\frac{x_i^k − x_i^{k+1}}{‖x_i^k − x_i^{k+1}‖ + 10^{−8}}, \\quad \\hat m_i ← β_1 \\hat m_i + (1 − β_1) d_i, \\quad
        \\hat v_i ← β_2 \\hat v_i + (1 − β_2) d_i^2

    The norm is that of the whole model, so nothing is divided by η. Unlike in Adam g has no factor 1 − β₁, as in the authors'
    code. Without gradients the models continue to move by about η, so η must decay. Biased on heterogeneous data. A message
    is one model. It does not support overlap.

    Args:
        optimizer: a factory of the local optimizer. It gets the normalized direction, so use SGD with a learning rate for Adam,
            such as 0.01. Its weight decay is therefore decoupled, as in AdamW, whereas the authors' code adds it to the gradient.
        beta1, beta2: the decay rates of the two moments.
        eps: ε, added to the denominator.

    >>> import torch, gossip, graphs
    >>> for r in gossip.simulate(lambda x, *_: x, QGAdam(), graphs.complete(1), 3, x0=torch.tensor([5.0])):  # f(x) = x² / 2
    ...     print(round(float(r.x), 4))
    4.0
    3.2618
    2.6449
    """

    optimizer: OptimizerFactory = sgd
    beta1: float = 0.9
    beta2: float = 0.999
    eps: float = 1e-8

    lends = True
    requires = frozenset({"doubly_stochastic", "contractive"})
    anchors = ("old",)
    optimizer_input = "the adaptive step direction"

    def __post_init__(self) -> None:
        within("beta1", self.beta1, 0, 1)
        within("beta2", self.beta2, 0, 1)
        within("eps", self.eps, 0, math.inf)

    def rate(self, W: Tensor) -> None:
        """Return None, because the gossip update is normalized before it enters the momentum, so the update is not linear."""

    def invariant(self, state: State) -> tuple[Tensor, ...]:
        return ()  # The step direction includes normalized gossip updates, so no sum is conserved.

    def _describe_decay(self, is_balanced: bool, is_weighed: bool) -> str:
        return "it is added to the normalized direction, and so is decoupled, as in AdamW"

    def init(self, x: Tensor, net: Network) -> State:
        m, v, d, s = (torch.zeros_like(x) for _ in range(4))
        t = x.new_zeros(len(x), 1)
        return State(x, x.clone(), m, v, d, s, t, LocalOptimizer(self.optimizer, x, momentum=not self.beta1))

    def compute(self, state: State, grad: Gradient) -> State:
        """Take an Adam step from the quasi-global moments m̂ and v̂, without changing them."""
        _, _, m_hat, v_hat, m, v, t, _ = state  # m and v use the buffers d and s
        g = grad(state.x)
        t.add_(1)
        torch.mul(v_hat, self.beta2, out=v).addcmul_(g, g, value=1 - self.beta2)  # v_i = β₂ v̂_i + (1 − β₂) g_i²
        denominator = v.div_(1 - self.beta2**t).sqrt_().add_(self.eps)  # √(v_i / (1 − β₂ᵗ)) + ε
        torch.add(g, m_hat, alpha=self.beta1, out=m)  # m_i = β₁ m̂_i + g_i
        direction = m.div_(1 - self.beta1**t).div_(denominator)  # m_i / (1 − β₁ᵗ) / denominator
        state.opt.step(state.x, direction)  # x_i ← x_i^k − η direction
        return state

    def send(self, state: State, net: Network) -> None:
        net.send(state.x)

    def receive(self, state: State, net: Network) -> State:
        """Mix the models, and update the quasi-global moments with the direction of the round's whole move."""
        net.receive(state.x)  # x_i^{k+1} = Σ_j W_ij x_j
        moved = state.old.sub_(state.x)  # x_i^k − x_i^{k+1}
        d = moved.div_(torch.linalg.vector_norm(moved, dim=1, keepdim=True).add_(1e-8))
        state.m.lerp_(d, 1 - self.beta1)  # m̂_i ← β₁ m̂_i + (1 − β₁) d_i
        state.v.mul_(self.beta2).addcmul_(d, d, value=1 - self.beta2)  # v̂_i ← β₂ v̂_i + (1 − β₂) d_i²
        state.old.copy_(state.x)
        return state
