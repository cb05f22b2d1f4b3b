"""Compressed push-sum: SGP with compressed differences (Taheri et al. 2020, arXiv 2002.09964; γ as in CHOCO, 1902.00340)."""

from dataclasses import dataclass
from typing import Any, ClassVar, NamedTuple

import torch
from torch import Tensor

from gossip.algorithm import Algorithm, Gradient
from gossip.algorithms.directed.sgp import _describe_decay_of_numerators
from gossip.compress import Compressor, Identity
from gossip.compress.compressor import compress, memory_of
from gossip.network.network import Network
from gossip.state.optimizer import LocalOptimizer, OptimizerFactory, sgd
from gossip.step_size.lag import LagWatch
from gossip.step_size.limits import check_gamma, step_size


class State(NamedTuple):
    """The state of `CompressedPushSum`.

    Attributes:
        x: the push-sum numerators.
        w: the push-sum weights (m, 1), which sum to n.
        z: the models x / w.
        c: the initial model that all workers have in common.
        hat: the public copies x̂ of x − w c.
        lag: Σ_j P_ij x̂_j − x̂_i, as one running sum.
        r: a scratch buffer.
        dw: Σ_j P_ij w_j − w_i.
        own: the compressor's state.
        opt: the local optimizer.
    """

    x: Tensor
    w: Tensor
    z: Tensor
    c: Tensor
    hat: Tensor
    lag: Tensor
    r: Tensor
    dw: Tensor
    own: Any
    opt: Any


@dataclass(frozen=True)
class CompressedPushSum(Algorithm):
    """Stochastic gradient push with compressed messages, for directed graphs.

    .. math::
        x_i &← x_i − η g_i(z_i), \\quad q_i = C(x_i − w_i c − \\hat x_i), \\quad \\hat x_i ← \\hat x_i + q_i \\\\
        Δ_i &= Σ_j P_{ij} w_j − w_i, \\quad x_i ← x_i + γ \\Bigl( Σ_j P_{ij} \\hat x_j − \\hat x_i + Δ_i c \\Bigr) \\\\
        w_i &← w_i + γ Δ_i, \\quad z_i = x_i / w_i

    P is column stochastic, so Σ x and Σ w are conserved. q and the number w are sent as one message. With C = identity and γ = 1
    the method is SGP. The paper uses γ = 1, which is stable only with light compression. The running sum is correct only for a
    fixed P. c is the common start of all workers. The public copies x̂ start at 0 and follow x − w c, so that equal models stay
    equal. The method does not support overlap.

    Args:
        optimizer: a factory of the local optimizer; it steps the numerator x along gradients at z. Its weight decay acts on
            x = w z, so worker i has the penalty w_i λ. These average to λ, but add a bias of order η, as heterogeneous data do.
        compressor: a contractive compressor, E‖C(x) − x‖² ≤ (1 − δ) ‖x‖².
        gamma: consensus step size γ in (0, 2]; None takes the compressor's default, and "auto" probes for it
            (`gossip.probe`).

    >>> import gossip, graphs
    >>> b = torch.arange(8.0)[:, None]                                           # f_i(x) = (x − b_i)² / 2
    >>> algorithm = CompressedPushSum(compressor=gossip.TopK(0.5), gamma=0.5)
    >>> gradient = lambda x, workers, step: x - b[workers]
    >>> *_, last = gossip.simulate(gradient, algorithm, graphs.exponential(8), 300, x0=torch.zeros(1))
    >>> round(float(last.x.mean()), 2)
    3.5
    """

    optimizer: OptimizerFactory = sgd
    compressor: Compressor = Identity()
    gamma: float | str | None = None

    lends = True
    requires = frozenset({"column_stochastic", "static", "contractive"})
    reads_gradient = False
    lag_watch: ClassVar[LagWatch | None] = None  # set by `gossip.prepare`

    def __post_init__(self) -> None:
        check_gamma(self.gamma, self.compressor)

    @property
    def step(self) -> float:
        """The consensus step size γ: the option `gamma`, or else the compressor's default."""
        return step_size(self.gamma, self.compressor)

    def rate(self, W: Tensor) -> float | None:
        return None  # The rate is known only without compression, where it equals SGP's.

    def invariant(self, state: State) -> tuple[Tensor, ...]:
        return state.x, state.w

    def unsent(self, state: State) -> Tensor:
        return state.x - state.w * state.c - state.hat

    def _describe_decay(self, is_balanced: bool, is_weighed: bool) -> str:
        return _describe_decay_of_numerators(is_balanced, is_weighed)

    def init(self, x: Tensor, net: Network) -> State:
        zeros = torch.zeros_like
        w = x.new_ones(len(x), 1)
        own = memory_of(self.compressor, x)
        opt = LocalOptimizer(self.optimizer, x)
        return State(x, w, x.clone(), net.common(x), zeros(x), zeros(x), zeros(x), zeros(w), own, opt)

    def compute(self, state: State, grad: Gradient) -> State:
        state.opt.step(state.x, grad(self.params(state)))  # x_i ← x_i − η g_i(z_i)
        return state

    def send(self, state: State, net: Network) -> None:
        """Send the compressed difference to the public copy, and the exact push-sum weight."""
        difference = torch.sub(state.x, state.hat, out=state.r).addcmul_(state.w, state.c, value=-1)
        q = compress(self.compressor, difference, net.keys(), state.own)  # q_i = C(x_i − w_i c − x̂_i)
        net.send(q, state.w)
        q.add_to(state.hat)  # x̂_i ← x̂_i + q_i

    def receive(self, state: State, net: Network) -> State:
        """Take a consensus step of size γ on the numerators x and the weights w."""
        # Adding Σ_j P_ij q_j − q_i keeps lag_i = Σ_j P_ij x̂_j − x̂_i. dw_i becomes Δ_i = Σ_j P_ij w_j − w_i.
        net.receive(state.lag, state.dw.zero_())
        if self.lag_watch:
            self.lag_watch.observe(self, state, net)
        # x_i ← x_i + γ (Σ_j P_ij x̂_j − x̂_i + Δ_i c)
        state.x.add_(state.lag, alpha=self.step).addcmul_(state.dw, state.c, value=self.step)
        state.w.add_(state.dw, alpha=self.step)  # w_i ← w_i + γ Δ_i
        return state

    def params(self, state: State) -> Tensor:
        """Return the de-biased models z = x / w."""
        return torch.div(state.x, state.w, out=state.z)
