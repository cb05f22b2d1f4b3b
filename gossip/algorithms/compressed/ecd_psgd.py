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
        q_i &= C(z_i − c), \\quad \\hat x_i ← \\left(1 − \\frac2s\\right) \\hat x_i + \\frac2s (c + q_i)

    The compression error is divided by s, but z grows with s. So ECD-PSGD works with fine quantisers (8 bits); for coarse ones,
    use `Choco` or `BEER`. x̂ begins at c, the common start of all workers, and C is applied to z − c, so that equal models stay
    equal. With C = identity the method is adapt-while-combine D-PSGD, which is stable for η h < 1 + λ_n on losses of curvature h.
    The running sum is correct only for a fixed W. The method does not support overlap. DCD-PSGD, from the same paper, is
    `EFDPSGD` with discount=0.

    Workers that start from different models first send these uncompressed, in a round s = 0 that sets x̂ = x.

    Args:
        optimizer: a factory of the local optimizer.
        compressor: an unbiased quantiser (`QSGD`, `LInf`, …), E C(x) = x. Biased ones (signs, top-k) are refused.

    >>> import gossip, graphs
    >>> b = torch.arange(8.0)[:, None]                                           # f_i(x) = (x − b_i)² / 2
    >>> algorithm = ECDPSGD(compressor=gossip.QSGD(levels=127))
    >>> gradient = lambda x, workers, step: x - b[workers]
    >>> *_, last = gossip.simulate(gradient, algorithm, graphs.ring(8), 200, x0=torch.zeros(1))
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
        """Add the local step to the mixed public copies, and send the compressed extrapolation of the last two models."""
        s = int(state.s.add_(1))
        if not s:  # Workers that start from different models first send them uncompressed.
            net.send(torch.sub(state.x, state.c, out=state.hat))  # x̂_i = x_i, stored and sent as x̂_i − c
            state.old.copy_(state.x)
            return

        # x_i^s = Σ_j W_ij x̂_j − η g_i, computed in x. The sum is c + hat_i + lag_i.
        local_step = state.x.sub_(state.old)  # −η g_i(x_i^{s−1})
        local_step.add_(state.c).add_(state.hat).add_(state.lag)

        z = torch.lerp(state.old, state.x, s / 2, out=state.r)  # z_i = (1 − s/2) x_i^{s−1} + (s/2) x_i^s
        centred = z.sub_(state.c)
        state.old.copy_(state.x)
        q = compress(self.compressor, centred, net.keys(), state.own)  # q_i = C(z_i − c)
        net.send(q)
        q.add_to(state.hat.mul_(1 - 2 / s), 2 / s)  # x̂_i − c ← (1 − 2/s) (x̂_i − c) + (2/s) q_i

    def receive(self, state: State, net: Network) -> State:
        """Apply the update of the public copies to the running sum lag = (W − I) x̂."""
        received = state.r.zero_()
        net.receive(received)  # (W − I) q
        weight = 2 / (int(state.s) or 2)  # 2/s, or 1 for the uncompressed models of round 0
        state.lag.lerp_(received, weight)  # lag ← (1 − 2/s) lag + (2/s) (W − I) q
        return state
