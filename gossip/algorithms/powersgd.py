"""PowerSGD: all-reduce of low-rank factors of the gradient, with error feedback (Vogels et al. 2019, arXiv 1905.13727)."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gossip import rng
from gossip.algorithm import Algorithm, Gradient
from gossip.compress.lowrank import directions
from gossip.network.collectives import refuse_way
from gossip.network.network import Network
from gossip.state.layout import Layout, matrices
from gossip.state.optimizer import LocalOptimizer, OptimizerFactory, sgd
from graphs.numbers import whole


class State(NamedTuple):
    """x: models, equal on all workers; e: gradients that were not applied yet; p, q: the factors of all matrices, one behind
    the other. Parameters that are sent whole are in p."""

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

    for each weight matrix X (a × b; the first axis × all others). Q starts at random and is kept for the next step. A step takes
    two exact averages, one after the other, of r a and r b numbers for each matrix. Vectors, and matrices with
    r (a + b) ≥ a b, are sent whole in the first. It needs no graph. No local steps and no overlapped form.

    The models are those of torch's `powerSGD_hook` with `min_compression_rate=1` and without its uncompressed first steps.

    Args:
        optimizer: a factory of the local optimizer; all workers' copies stay equal.
        rank: r ≥ 1.
        layout: a `gossip.Layout` or the parameters' shapes; if None, the trainer and `wrap` fill in the model's, and without them
            the row is folded into a square.
        by: how the averages are taken: ring, doubling or direct; see `AllReduce`.

    >>> import gossip, graphs
    >>> b = torch.arange(4.0)[:, None] * torch.ones(400)                         # f_i(x) = ‖x − b_i‖² / 2
    >>> *_, last = gossip.simulate(lambda x, *_: x - b, PowerSGD(rank=1), graphs.complete(4), 100, x0=torch.zeros(400))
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
    steps_locally = False
    one_step = "averages every gradient"

    def __post_init__(self) -> None:
        whole("rank", self.rank, 1)
        refuse_way(self.by)

    def bind(self, layout: Layout) -> "PowerSGD":
        """The same for the parameters of a model, unless it has a layout of its own."""
        return self if self.layout is not None else replace(self, layout=layout)

    def rate(self, W: Tensor) -> None:
        """None: models that are equal at the start stay equal, and others never become equal."""

    def invariant(self, state: State) -> tuple[Tensor, ...]:
        return (state.x,)

    def init(self, x: Tensor, net: Network) -> State:
        _, *sides = zip(*self._sizes(x.shape[1]))
        p, q = (x.new_zeros(len(x), sum(sizes)) for sizes in sides)
        return State(x, torch.zeros_like(x), p, q, LocalOptimizer(self.optimizer, x))

    def compute(self, state: State, grad: Gradient) -> State:
        state.e.add_(grad(state.x))
        return state

    def send(self, state: State, net: Network) -> None:
        # random directions replace those that are zero, as at the start, or that depend on others
        longest = max(max(sizes[1:]) if sizes[2] else 0 for sizes in self._sizes(state.x.shape[1]))
        spare = rng.normal(net.keys(shared=True)[:1], longest, state.x.dtype).to(state.x.device)[0]
        for E, P, Q in self._factors(state.e, state):
            P.copy_(E if Q is None else E @ _orthonormal(Q, spare))
        net.average(state.p, by=self.by)
        for E, P, Q in self._factors(state.e, state):
            if Q is None:
                E.zero_()
            else:
                P.copy_(basis := _orthonormal(P, spare))
                Q.copy_((basis.mT @ E).mT)
                E.baddbmm_(P, Q.mT, alpha=-1)
        if state.q.numel():
            net.average(state.q, by=self.by)

    def receive(self, state: State, net: Network) -> State:
        g = net.room(state.x)
        for G, P, Q in self._factors(g, state):
            G.copy_(P if Q is None else P[0] @ Q[0].mT)
        state.opt.step(state.x, g)
        return state

    def _sizes(self, d: int) -> list[tuple[int, int, int]]:
        """How many numbers each parameter has in a row, in p and in q."""
        r = self.rank
        return [
            (a * b, a * r, b * r) if r * (a + b) < a * b else (a * (b or 1), a * (b or 1), 0)
            for a, b in matrices(self.layout, d)
        ]

    def _factors(self, rows: Tensor, state: State) -> Iterator[tuple[Tensor, Tensor, Tensor | None]]:
        """Views of each matrix (m, a, b) of the rows, its P (m, a, r) and its Q (m, b, r); flat and without Q if sent whole."""
        sizes = zip(*self._sizes(rows.shape[1]))
        for M, p, q in zip(*(part.split(each, 1) for part, each in zip((rows, state.p, state.q), sizes))):
            if q.numel():
                P, Q = (side.unflatten(1, (-1, self.rank)) for side in (p, q))
                yield M.unflatten(1, (P.shape[1], -1)), P, Q
            else:
                yield M, p, None


def _orthonormal(factor: Tensor, spare: Tensor) -> Tensor:
    """Orthonormal columns (k, r) with the span of a factor (m, k, r), which is the same for all m workers."""
    return directions(factor[0], spare[: factor[0].numel()].view_as(factor[0]))
