"""ECD-PSGD: D-PSGD that sends compressed extrapolations of the models (Tang et al. 2018, arXiv 1803.06443)."""

from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gossip.algorithm import Algorithm, Gradient
from gossip.compress import Compressor, Identity
from gossip.compress.compressor import compress, lossless, memory_of, refuse_biased
from gossip.network.network import Network
from gossip.state.optimizer import LocalOptimizer, OptimizerFactory, sgd


class State(NamedTuple):
    """The state of `ECDPSGD`.

    Attributes:
        x: the models.
        old: the models at the last exchange.
        c: the initial model that all workers have in common.
        hat: x̂ − c, where x̂ are the public copies.
        lag: Σ_j W_ij x̂_j − x̂_i, as one running sum.
        r: a scratch buffer.
        s: the number of exchanges so far; it starts at −1 if the workers start from different models.
        own: the compressor's state.
        opt: the local optimizer.
    """

    x: Tensor
    old: Tensor
    c: Tensor
    hat: Tensor
    lag: Tensor
    r: Tensor
    s: Tensor
    own: Any
    opt: Any


@dataclass(frozen=True)
class ECDPSGD(Algorithm):
    """Extrapolation compression D-PSGD, in round s = 1, 2, …

    .. math::
        x_i^s &= Σ_j W_{ij} \\hat x_j − η g_i(x_i^{s−1}), \\quad
        z_i = \\left(1 − \\frac s2\\right) x_i^{s−1} + \\frac s2 x_i^s \\\\
        \\hat x_i &← \\left(1 − \\frac2s\\right) \\hat x_i + \\frac2s C(z_i)

    The compression error is divided by s, but z grows with s. So ECD-PSGD works with fine quantisers (8 bits); for coarse ones,
    use `Choco` or `BEER`. x̂ begins at c, the common start of all workers, and C is applied to z − c, so that equal models stay
    equal. With C = identity the method is adapt-while-combine D-PSGD, which is stable for η h < 1 + λ_n on losses of curvature h.
    The running sum is correct only for a fixed W. The method does not support overlap. DCD-PSGD, from the same paper, is
    `EFDPSGD` with discount=0.

    Args:
        optimizer: a factory of the local optimizer.
        compressor: an unbiased quantiser (`QSGD`, `LInf`, …), E C(x) = x. Biased ones (signs, top-k) are refused.

    >>> import gossip, graphs
    >>> b = torch.arange(8.0)[:, None]                                           # f_i(x) = (x − b_i)² / 2
    >>> algorithm = ECDPSGD(compressor=gossip.QSGD(levels=127))
    >>> *_, last = gossip.simulate(lambda x, *_: x - b, algorithm, graphs.ring(8), 200, x0=torch.zeros(1))
    >>> round(float(last.x.mean()), 1)
    3.5
    """

    optimizer: OptimizerFactory = sgd
    compressor: Compressor = Identity()

    requires = frozenset({"doubly_stochastic", "symmetric", "static", "contractive"})
    errors_vanish = False
    reads_gradient = False

    def __post_init__(self) -> None:
        refuse_biased(self.compressor, "ECDPSGD")

    def rate(self, W: Tensor) -> float | None:
        return None  # The rate is known only without compression, where it equals D-PSGD's.

    def invariant(self, state: State) -> tuple[Tensor, ...]:
        return (state.x,) if lossless(self.compressor) else ()  # Compression errors in the copies enter the models.

    def init(self, x: Tensor, net: Network) -> State:
        zeros = torch.zeros_like
        s = torch.tensor(int(net.together(x)) - 1)
        own = memory_of(self.compressor, x)
        opt = LocalOptimizer(self.optimizer, x)
        return State(x, x.clone(), net.common(x), zeros(x), zeros(x), zeros(x), s, own, opt)

    def compute(self, state: State, grad: Gradient) -> State:
        state.opt.step(state.x, grad(state.x))
        return state

    def send(self, state: State, net: Network) -> None:
        s = int(state.s.add_(1))
        if not s:  # Workers that start from different models first send them uncompressed.
            net.send(torch.sub(state.x, state.c, out=state.hat))
            state.old.copy_(state.x)
            return
        state.x.sub_(state.old).add_(state.c).add_(state.hat).add_(state.lag)
        z = torch.lerp(state.old, state.x, s / 2, out=state.r).sub_(state.c)
        state.old.copy_(state.x)
        q = compress(self.compressor, z, net.keys(), state.own)
        net.send(q)
        q.add_to(state.hat.mul_(1 - 2 / s), 2 / s)

    def receive(self, state: State, net: Network) -> State:
        net.receive(state.r.zero_())  # (W − I) C(z)
        state.lag.lerp_(state.r, 2 / (int(state.s) or 2))
        return state
