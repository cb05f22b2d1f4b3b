"""AdaGossip: CHOCO-SGD with an adaptive consensus step size for each coordinate (Aketi et al. 2024, arXiv 2404.05919)."""

from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gossip.algorithm import Algorithm, Gradient
from gossip.compress import Compressor, Identity
from gossip.compress.compressor import memory_of
from gossip.compress.difference import compress_difference
from gossip.network.network import Network
from gossip.state.optimizer import LocalOptimizer, OptimizerFactory, sgd
from gossip.step_size.limits import check_gamma
from graphs.numbers import number


class State(NamedTuple):
    """The state of `AdaGossip`.

    Attributes:
        x: the models.
        hat: the public copies x̂ of the models.
        lag: e = Σ_j W_ij x̂_j − x̂_i.
        u: the running mean of e².
        weight: the bias correction 1 − βᵗ, (m, 1).
        own: the compressor's state.
        opt: the local optimizer.
    """

    x: Tensor
    hat: Tensor
    lag: Tensor
    u: Tensor
    weight: Tensor
    own: Any
    opt: Any


@dataclass(frozen=True)
class AdaGossip(Algorithm):
    """The local step and the messages of `Choco`, with a consensus step that is normalized as in Adam.

    .. math::
        x_i &← x_i − η g_i(x_i), \\quad q_i = C(x_i − \\hat x_i), \\quad \\hat x_i ← \\hat x_i + q_i \\\\
        e_i &= Σ_j W_{ij} (\\hat x_j − \\hat x_i), \\quad u_i ← β u_i + (1 − β) e_i^2 \\\\
        x_i &← x_i + \\min(1, γ / (\\sqrt{u_i / (1 − β^t)} + 10^{−8})) \\, e_i

    C is the compressor, x̂ are the public copies of the models, and t counts the exchanges.

    Each worker normalizes by its own second moment, so the mean model is not conserved. With coarse compression, the models agree
    only up to a few multiples of γ. The method does not support overlap.

    Args:
        optimizer: a factory of the local optimizer.
        compressor: a contractive compressor.
        gamma: γ, the typical distance by which an exchange moves a coordinate. It has the unit of the parameters, so tune it
            like Adam's learning rate; there is no "auto".
        beta: β in [0, 1).

    >>> import gossip, graphs
    >>> x0 = torch.tensor([[1.0, 50.0], [-1.0, -50.0]])
    >>> next(gossip.simulate(lambda x, *_: 0 * x, AdaGossip(gamma=0.25), graphs.complete(2), 1, x0=x0)).x[0]
    tensor([ 0.7500, 49.7500])
    """

    optimizer: OptimizerFactory = sgd
    compressor: Compressor = Identity()
    gamma: float = 0.01
    beta: float = 0.999

    requires = frozenset({"doubly_stochastic", "symmetric", "static", "contractive"})
    reads_gradient = False
    errors_vanish = False
    adapts_gamma = True
    accepts_writes = True
    memory = frozenset({"hat", "lag", "u", "weight", "own"})

    def __post_init__(self) -> None:
        check_gamma(number("gamma", self.gamma), self.compressor)
        if not 0 <= self.beta < 1:
            raise ValueError(f"beta must be in [0, 1), got {self.beta!r}")

    def rate(self, W: Tensor) -> None:
        """Return None, because the update is not linear and so has no fixed consensus rate."""

    def init(self, x: Tensor, net: Network) -> State:
        lag = torch.zeros_like(x)
        u = torch.zeros_like(x)
        weight = x.new_zeros(len(x), 1)
        return State(x, net.common(x), lag, u, weight, memory_of(self.compressor, x), LocalOptimizer(self.optimizer, x))

    def compute(self, state: State, grad: Gradient) -> State:
        state.opt.step(state.x, grad(state.x))
        return state

    def send(self, state: State, net: Network) -> None:
        q = compress_difference(self.compressor, state.x, state.hat, net, state.own)  # q_i = C(x_i − x̂_i)
        net.send(q)
        q.add_to(state.hat)  # x̂_i ← x̂_i + q_i

    def receive(self, state: State, net: Network) -> State:
        """Take a consensus step along e, normalized by the running mean of e²."""
        e = state.lag
        net.receive(e)  # adds Σ_j W_ij q_j − q_i, so e_i = Σ_j W_ij (x̂_j − x̂_i)
        state.u.mul_(self.beta).addcmul_(e, e, value=1 - self.beta)  # u_i ← β u_i + (1 − β) e_i²
        bias_correction = state.weight.mul_(self.beta).add_(1 - self.beta)  # 1 − βᵗ

        # x_i ← x_i + min(1, γ / denominator) e_i, where denominator = √(u_i / (1 − βᵗ)) + 10⁻⁸
        denominator = torch.div(state.u, bias_correction, out=net.scratch(state.u)).sqrt_().add_(1e-8)
        denominator.clamp_(min=self.gamma)  # keeps γ / denominator at most 1
        state.x.addcdiv_(e, denominator, value=self.gamma)
        return state
