"""PowerSGD: all-reduce of low-rank factors of the gradient, with error feedback (Vogels et al. 2019, arXiv 1905.13727)."""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gossip import rng
from gossip.algorithm import Algorithm, Gradient
from gossip.compress.factors import FactorPlan, orthonormalize_, plan_factors
from gossip.network.block import at_a_time
from gossip.network.collectives import refuse_way
from gossip.network.network import Network
from gossip.state.layout import Layout, get_matrix_shapes
from gossip.state.optimizer import LocalOptimizer, OptimizerFactory, sgd
from graphs.numbers import whole


class State(NamedTuple):
    """The state of `PowerSGD`.

    Attributes:
        x: the models, which are equal on all workers.
        e: the accumulated gradients that have not been applied yet.
        p: the left factors of all matrices, and the uncompressed parameters' gradients, concatenated.
        q: the right factors of all matrices, concatenated.
        opt: the local optimizer.
    """

    x: Tensor
    e: Tensor
    p: Tensor
    q: Tensor
    opt: Any


@dataclass(frozen=True)
class PowerSGD(Algorithm):
    """Mini-batch SGD along a low-rank approximation of the average gradient, by one step of power iteration.

    .. math::
        E_i ← E_i + G_i, \\quad P = \\mathrm{orth}\\Big(\\frac1n Σ_i E_i \\, \\mathrm{orth}(Q)\\Big), \\quad
        Q_i = E_i^⊤ P, \\quad E_i ← E_i − P Q_i^⊤, \\quad Q = \\frac1n Σ_i Q_i, \\quad X ← X − η \\, \\mathrm{opt}(P Q^⊤)

    This is done for each weight matrix X of shape a × b, where a is the first axis and b all others. Q starts at random and is
    kept for the next step. A step takes two all-reduces, one after the other, of r a and r b numbers for each matrix. Vectors,
    and matrices with r (a + b) ≥ a b, are sent uncompressed in the first. The method needs no graph. It supports neither local
    steps nor overlap.

    The models are those of torch's `powerSGD_hook` with `min_compression_rate=1` and without its uncompressed first steps.

    Args:
        optimizer: a factory of the local optimizer; all workers' copies stay equal.
        rank: r ≥ 1.
        layout: a `gossip.Layout` or the parameters' shapes; if None, the trainer and `wrap` fill in the model's, and without them
            the row is folded into a square.
        by: how the averages are taken: ring, doubling, direct or graph; see `AllReduce`.

    >>> import gossip, graphs
    >>> b = torch.arange(4.0)[:, None] * torch.ones(400)                         # f_i(x) = ‖x − b_i‖² / 2
    >>> gradient = lambda x, workers, step: x - b[workers]
    >>> *_, last = gossip.simulate(gradient, PowerSGD(rank=1), graphs.complete(4), 100, x0=torch.zeros(400))
    >>> round(float(last.x.mean()), 2), last.bits // (100 * 2 * 3 * 32)          # 40 of 400 numbers are averaged
    (1.5, 40)
    """

    optimizer: OptimizerFactory = sgd
    rank: int = 4
    layout: Layout | Sequence[Sequence[int]] | None = None
    by: str = field(default="ring", kw_only=True)

    requires = frozenset()
    averages_all = True
    accepts_writes = True  # at a model of zeros, the initial error looks like a copy of it
    exact = True
    one_step = "averages every gradient"
    optimizer_input = "the averaged gradient"

    def __post_init__(self) -> None:
        whole("rank", self.rank, 1)
        refuse_way(self.by)

    def bind(self, layout: Layout) -> "PowerSGD":
        """Return the algorithm with the model's layout filled in, unless the user has set `layout`."""
        return self if self.layout is not None else replace(self, layout=layout)

    def estimate_message_bytes(
        self, n: int, model_bytes: float, itemsize: int = 4, shapes: Sequence[Sequence[int]] | None = None
    ) -> list[float]:
        """Return the bytes of the two all-reduces: the left factors with the uncompressed tensors, then the right factors."""
        left = 0
        right = 0
        for rows, columns in get_matrix_shapes(shapes, round(model_bytes / itemsize)):
            if self.rank * (rows + columns) < rows * columns:
                left += self.rank * rows
                right += self.rank * columns
            else:
                left += rows * (columns or 1)
        return [itemsize * count for count in (left, right) if count] or [0.0]

    def rate(self, W: Tensor) -> None:
        """Return None, because there is no consensus rate: equal models stay equal, and different ones never converge."""

    def invariant(self, state: State) -> tuple[Tensor, ...]:
        return (state.x,)

    def init(self, x: Tensor, net: Network) -> State:
        plan = self._plan(x)
        p = x.new_zeros(len(x), plan.p_size)
        q = x.new_zeros(len(x), plan.q_size)
        return State(x, torch.zeros_like(x), p, q, LocalOptimizer(self.optimizer, x))

    def compute(self, state: State, grad: Gradient) -> State:
        state.e.add_(grad(state.x))  # E_i ← E_i + G_i
        return state

    def send(self, state: State, net: Network) -> None:
        """Take one step of power iteration on the accumulated gradients E, with an all-reduce for each factor."""
        plan = self._plan(state.x)
        e = state.e
        p = state.p
        q = state.q
        # Random directions replace columns that are zero, as at the start, or linearly dependent.
        fallback = rng.normal(net.keys(shared=True)[:1], plan.longest * self.rank, e.dtype).to(e.device)
        fallback = fallback.view(plan.longest, self.rank)

        # P = orth((1/n) Σ_i E_i orth(Q)). The uncompressed tensors travel in the same message.
        orthonormalize_(q, plan.q_batches, fallback)
        for E, P, Q in plan.batches(e, p, q):
            P.copy_(E @ Q)
        plan.move_uncompressed(e, p)
        net.average(p, by=self.by)
        orthonormalize_(p, plan.p_batches, fallback)

        for E, P, Q in plan.batches(e, p, q):
            Q.copy_((P.mT @ E).mT)  # Q_i = E_iᵀ P
            E.baddbmm_(P, Q.mT, alpha=-1)  # error feedback: E_i ← E_i − P Q_iᵀ
        if q.numel():
            net.average(q, by=self.by)  # Q = (1/n) Σ_i Q_i

    def receive(self, state: State, net: Network) -> State:
        """Step along the product of the averaged factors."""
        plan = self._plan(state.x)
        g = net.scratch(state.x)
        # The product is computed for one worker and copied, so that all have the same bits.
        for G, P, Q in plan.batches(g[:1], state.p[:1], state.q[:1]):
            G.baddbmm_(P, Q.mT, beta=0)  # G = P Qᵀ
        plan.restore_uncompressed(g[:1], state.p[:1])
        g[1:] = g[:1]
        state.opt.step(state.x, g)  # X ← X − η opt(P Qᵀ)
        return state

    def _plan(self, x: Tensor) -> FactorPlan:
        largest_batch = at_a_time(x.device) // x.element_size()
        return plan_factors(tuple(get_matrix_shapes(self.layout, x.shape[1])), self.rank, largest_batch, x.device)
