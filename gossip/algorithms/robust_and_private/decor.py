"""DECOR: differentially private SGD with pairwise-cancelling correlated noise (Allouah et al. 2024, arXiv 2405.01031)."""

from dataclasses import dataclass, field
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor

from gossip import rng
from gossip.algorithm import Algorithm, Gradient
from gossip.network.network import Network
from gossip.privacy import noisy, refuse_noise
from gossip.state.optimizer import LocalOptimizer, OptimizerFactory, sgd


class State(NamedTuple):
    """The state of `Decor`.

    Attributes:
        x: the models.
        g: the noisy gradients.
        key: the random key of each worker's independent noise, (m,).
        edges: the random key of each edge's noise, (m, K).
        sign: the sign ±1 of each edge's noise, or 0 if there is no neighbour, (m, K).
        t: how often noise has been drawn, (m,).
        opt: the local optimizer.
    """

    x: Tensor
    g: Tensor
    key: Tensor
    edges: Tensor
    sign: Tensor
    t: Tensor
    opt: Any


@dataclass(frozen=True)
class Decor(Algorithm):
    """Decentralized SGD with correlated noise.

    .. math::
        g_i ← g_i \\min(1, C / ‖g_i‖) + σ C z_i + σ_c C Σ_{j ∈ N_i} z_{ij}, \\quad z_{ij} = −z_{ji}, \\quad
        x_i ← Σ_j W_{ij} (x_j − η g_j)

    All z are standard normal. Each pair of neighbours draws z_ij from a key that both know. These terms cancel in the sum over
    all workers. So σ_c hides a worker's gradient from anyone who does not know its keys, and does not change the averaged model.
    σ does change that model, but may be smaller than in `PrivateSGD`, which is the case σ_c = 0. A message is one model. The
    method does not support overlap.

    The keys follow from the run's seed, which all workers know. So this class measures what the noise costs in accuracy, but
    gives no real privacy. `wrap` runs it only with `secret=False`.

    Args:
        optimizer: a factory of the local optimizer.
        clip: C > 0, the norm to which gradients are clipped. It has no default.
        sigma: σ ≥ 0, a worker's own noise; it has no default.
        correlated: σ_c ≥ 0.
        secret: False accepts that the noise follows from the seed. True is not supported.

    >>> import gossip, graphs
    >>> b = torch.arange(8.0)[:, None]                                           # f_i(x) = (x − b_i)² / 2
    >>> algorithm = Decor(clip=100.0, sigma=0.0, correlated=0.1)                 # noise of 10 in each gradient
    >>> gradient = lambda x, workers, step: x - b[workers]
    >>> *_, last = gossip.simulate(gradient, algorithm, graphs.ring(8), 100, x0=torch.zeros(1))
    >>> round(float(last.x.mean()), 3), float(last.x.std()) > 0.1             # the workers are apart, their mean is exact
    (3.5, True)
    """

    optimizer: OptimizerFactory = sgd
    clip: float | None = None
    sigma: float | None = None
    correlated: float = 1.0
    secret: bool | None = field(default=None, kw_only=True, repr=False)

    requires = frozenset({"doubly_stochastic", "symmetric", "static", "contractive"})
    mixes = ("x",)  # x_i ← Σ_j W_ij x_j
    adds_noise = True

    def __post_init__(self) -> None:
        refuse_noise(self.clip, self.sigma)
        refuse_noise(self.clip, self.correlated, "correlated")
        if self.secret and (self.sigma or self.correlated):
            raise ValueError(
                "Decor's noise always follows from the seed, so every worker can subtract it. To run it without real privacy, "
                "pass Decor(secret=False). To protect real data, use PrivateSGD."
            )

    def rate(self, W: Tensor) -> float | None:
        return None if self.sigma or self.correlated else super().rate(W)

    def invariant(self, state: State) -> tuple[Tensor, ...]:
        return () if self.sigma else (state.x,)

    def init(self, x: Tensor, net: Network) -> State:
        """Return the initial state, in which both ends of an edge have the same key and opposite signs, so that z_ij = −z_ji."""
        worker = net.workers[:, None]
        neighbours = net.neighbours
        edges = rng.key(net.seed, "edge", torch.minimum(worker, neighbours), torch.maximum(worker, neighbours))
        edges = edges.to(x.device)
        key = rng.key(net.seed, "noise", net.workers).to(x.device)
        sign = torch.where(neighbours < 0, 0, (neighbours - worker).sign()).to(x)
        t = torch.zeros(len(x), dtype=torch.int64, device=x.device)
        return State(x, torch.zeros_like(x), key, edges, sign, t, LocalOptimizer(self.optimizer, x))

    def restart(self, state: State, x: Tensor, rows: Tensor, net: Network) -> State:
        """Restart all workers from the largest count of random draws, because noise that is used twice could be subtracted."""
        new = super().restart(state, x, rows, net)
        new.t.fill_(net.gather(state.t[rows]).max())
        return new

    def skip(self, state: State) -> State:
        """Add the noise without a gradient, because the neighbours add the terms that cancel it."""
        return self.compute(state, torch.zeros_like)

    def compute(self, state: State, grad: Gradient) -> State:
        """Step along the clipped gradient plus the independent and the correlated noise."""
        clip = cast("float", self.clip)
        sigma = cast("float", self.sigma)
        # g_i ← g_i min(1, C / ‖g_i‖) + σ C z_i
        g = noisy(grad(state.x), clip, sigma, rng.key(0, "step", state.key, state.t), out=state.g)
        if self.correlated:
            for edge, sign in zip(state.edges.unbind(1), state.sign.unbind(1)):
                z = rng.normal(rng.key(0, "step", edge, state.t), g.shape[1], g.dtype)
                g.addcmul_(z, sign[:, None], value=clip * self.correlated)  # g_i ← g_i + σ_c C z_ij, with z_ij = ±z
        state.t.add_(1)
        state.opt.step(state.x, g)  # x_i ← x_i − η g_i
        return state
