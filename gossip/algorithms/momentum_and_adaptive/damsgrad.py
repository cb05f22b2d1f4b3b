"""Decentralized AMSGrad: AMSGrad that tracks the workers' average second moment (Chen et al. 2021, arXiv 2109.03194)."""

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
    """The state of `DAMSGrad`.

    Attributes:
        x: the models.
        u: the tracked second moments.
        m: the local first moments.
        v: the local second moments.
        hat: v̂, the largest v so far.
        d: the step direction.
        t: the number of steps so far.
        opt: the local optimizer.
    """

    x: Tensor
    u: Tensor
    m: Tensor
    v: Tensor
    hat: Tensor
    d: Tensor
    t: Tensor
    opt: Any


@dataclass(frozen=True)
class DAMSGrad(Algorithm):
    """AMSGrad with a second moment that is averaged by tracking.

    .. math::
        m_i &← β_1 m_i + (1 − β_1) g_i, \\quad v_i ← β_2 v_i + (1 − β_2) g_i^2, \\quad
        u_i ← u_i + \\max(\\hat v_i, v_i) − \\hat v_i, \\quad \\hat v_i ← \\max(\\hat v_i, v_i) \\\\
        x_i &← Σ_j W_{ij} \\Bigl( x_j − η \\frac{m_j / (1 − β_1^t)}{\\sqrt{u_j / (1 − β_2^t)} + ε} \\Bigr), \\quad
        u_i ← Σ_j W_{ij} u_j

    The mean of u is the mean of v̂. With separate moments (`DPSGD` with Adam), the workers divide their gradients by different
    numbers, and so converge to the optimum of a reweighted objective. On one worker, the method is torch's Adam with
    amsgrad=True. It differs from the paper, which has no bias corrections 1 − β^t, does not mix the step, and does not use the
    newest u for it. With `overlap` the step is not mixed: x_i ← Σ_j W_ij x_j − η (…)_i. No stability limit on η is known for that
    form. The method is biased on heterogeneous data. A message is two models.

    Args:
        optimizer: a factory of the local optimizer. It gets the normalized direction, so use SGD with a learning rate for Adam.
            Its weight decay is therefore decoupled: on one worker, it is that of AdamW with amsgrad=True, and not Adam's.
        beta1, beta2: the decay rates of the two moments.
        eps: ε, added to the denominator.

    >>> import torch, gossip, graphs
    >>> for r in gossip.simulate(lambda x, *_: x, DAMSGrad(), graphs.complete(1), 3, x0=torch.tensor([5.0])):  # f(x) = x² / 2
    ...     print(round(float(r.x), 4))
    4.9
    4.8001
    4.7002
    """

    optimizer: OptimizerFactory = sgd
    beta1: float = 0.9
    beta2: float = 0.999
    eps: float = 1e-8

    requires = frozenset({"doubly_stochastic", "contractive", "nonnegative"})
    overlaps = True
    mixes = ("x", "u")  # x_i ← Σ_j W_ij x_j, u_i ← Σ_j W_ij u_j
    optimizer_input = "the adaptive step direction"

    def __post_init__(self) -> None:
        within("beta1", self.beta1, 0, 1)
        within("beta2", self.beta2, 0, 1)
        within("eps", self.eps, 0, math.inf)

    def _describe_decay(self, is_balanced: bool, is_weighed: bool) -> str:
        return "it is added to the normalized direction, and so is decoupled, as in AdamW"

    def init(self, x: Tensor, net: Network) -> State:
        u, m, v, hat, d = (torch.zeros_like(x) for _ in range(5))
        t = x.new_zeros(len(x), 1)
        opt = LocalOptimizer(self.optimizer, x, momentum=not self.beta1)
        return State(x, u, m, v, hat, d, t, opt)

    def compute(self, state: State, grad: Gradient) -> State:
        """Take an AMSGrad step that divides by the tracked second moment u."""
        _, u, m, v, hat, d, t, _ = state
        g = grad(state.x)
        t.add_(1)
        m.lerp_(g, 1 - self.beta1)  # m_i ← β₁ m_i + (1 − β₁) g_i
        v.mul_(self.beta2).addcmul_(g, g, value=1 - self.beta2)  # v_i ← β₂ v_i + (1 − β₂) g_i²

        # u_i ← u_i + max(v̂_i, v_i) − v̂_i: subtract the old v̂, and add the new one.
        u.sub_(hat)
        torch.maximum(hat, v, out=hat)  # v̂_i ← max(v̂_i, v_i)
        u.add_(hat).clamp_(min=0)  # Rounding errors could make u negative.

        denominator = torch.div(u, 1 - self.beta2**t, out=d).sqrt_().add_(self.eps)  # √(u_i / (1 − β₂ᵗ)) + ε
        direction = torch.div(m, denominator, out=d).div_(1 - self.beta1**t)  # m_i / (1 − β₁ᵗ) / denominator
        state.opt.step(state.x, direction)  # x_i ← x_i − η direction
        return state
