"""Push-Pull: gradient tracking with two matrices, for directed graphs (Pu et al. 2021, arXiv 1810.06653)."""

from dataclasses import dataclass
from functools import lru_cache
from typing import Any

import torch
from torch import Tensor

from gossip.algorithm import Algorithm, Gradient, conditional_flag
from gossip.algorithms.bias_correction.gradient_tracking import State
from gossip.devices import upload
from gossip.network.network import Network
from gossip.network.routing import RoutingPlan
from gossip.state.optimizer import LocalOptimizer, OptimizerFactory, sgd
from graphs import Incompatible, Schedule, slem
from graphs.analysis.pair_averaging import union_graph
from graphs.properties import checked, entries, matrix, offence

_FEW = 64  # more simulated workers mix by sparse products, whose memory follows the edges
_Matrix = tuple[tuple[float, ...], ...]


@dataclass(frozen=True)
class PushPull(Algorithm):
    """Push-Pull, also called AB (Xin and Khan 2018): workers pull models by R, and push tracked gradients by C.

    .. math::
        y_i^k = Σ_j C_{ij} y_j^{k−1} + g_i^k − g_i^{k−1}, \\quad x_i^{k+1} = Σ_j R_{ij} (x_j^k − η y_j^k)

    with y = g = 0 before the first round. The rows of R sum to one, so the models agree. The columns of C do, so Σ y = Σ g. A
    small constant η then reaches the exact optimum on any strongly connected directed graph, on heterogeneous data.

    By default, R is the run's W if its rows sum to one, and otherwise `graphs.pull` of its edges. Likewise, C is W or
    `graphs.push` of its edges. An irregular directed topology needs no weights, and gets these two. With a doubly stochastic W
    the method is `GradientTracking`. Otherwise a real worker holds the messages of all its neighbours at once. A message is two
    models. It does not support overlap.

    Args:
        optimizer: a factory of the local optimizer; it steps x along y. Its weight decay is an L2 penalty only if C is
            doubly stochastic. Otherwise y_i tends to the mean gradient times a weight of worker i, which the decay lacks, and
            the method is not exact. Put the penalty into the loss then, or use `PushDIGing`.
        pull, push: your own R and C, (n, n), on edges of the run's graph. In a round that lacks an edge, its weight moves to the
            diagonal. They need synchronous rounds and fixed workers. Some worker must reach all by R, and be reached by all by C.

    >>> import gossip, graphs
    >>> b = torch.arange(4.0, dtype=torch.float64)[:, None]                      # f_i(x) = (x − b_i)² / 2
    >>> edges = graphs.from_edges([(0, 1), (0, 2), (1, 2), (2, 3), (3, 0)], directed=True)
    >>> gradient = lambda x, workers, step: x - b[workers]
    >>> *_, last = gossip.simulate(gradient, PushPull(), edges, 500, x0=torch.zeros(1, dtype=torch.float64))
    >>> bool((last.x - 1.5).abs().max() < 1e-9)
    True
    """

    optimizer: OptimizerFactory = sgd
    pull: Any = None
    push: Any = None

    requires = frozenset({"nonnegative", "contractive"})
    _weighs_directed_graphs = True
    accepts_writes = True  # at a model of zeros, the initial gradient looks like a copy of it
    exact = True
    optimizer_input = "the tracked gradient"

    def __post_init__(self) -> None:
        for name, kind in (("pull", "row_stochastic"), ("push", "column_stochastic")):
            if (given := getattr(self, name)) is not None:
                W = checked(given if isinstance(given, Tensor) else torch.tensor(given, dtype=torch.float64))
                if problem := offence(W, kind, name) or offence(W, "nonnegative", name):
                    raise ValueError(f"{name} must be {kind.replace('_', ' ')}, but {problem}.")
                object.__setattr__(self, name, tuple(map(tuple, W.to_dense().tolist())))  # options must be hashable

    @property
    def follows_rounds(self) -> bool:
        """Whether a matrix is given, which needs all workers at once."""
        return self.pull is not None or self.push is not None

    def _require_default_matrices(self, declared: bool) -> bool:
        return declared and not self.follows_rounds

    restarts = conditional_flag(True)(_require_default_matrices)

    def _check_options(self, schedule: Schedule) -> None:
        if not (schedule.row_stochastic or schedule.column_stochastic):
            raise Incompatible(
                f"{type(self).__name__} needs a W whose rows or columns sum to one, but {schedule.offence('row_stochastic')}. "
                "Use graphs.pull(topology) weights."
            )
        for name, given in (("pull", self.pull), ("push", self.push)):
            if given is None:
                continue
            if len(given) != schedule.n:
                raise Incompatible(f"{name} is a matrix for {len(given)} workers, but the graph has {schedule.n}.")
            outside = torch.tensor(given).fill_diagonal_(0)
            sources, targets = union_graph(schedule).edge_index
            outside[targets, sources] = 0
            if outside.any():
                i, j = outside.nonzero()[0].tolist()
                raise Incompatible(f"{name}[{i}][{j}] is not 0, but the graph has no edge {j} → {i}. Add that edge.")

    def rate(self, W: Tensor) -> float | None:
        matrices = _find_matrices(W, self.pull, self.push)
        return slem(W if matrices is None else matrices[0])

    def invariant(self, state: State) -> tuple[Tensor, ...]:
        return (state.y,)

    def _describe_decay(self, is_balanced: bool, is_weighed: bool) -> str:
        if self.push is not None:
            is_balanced = all(abs(sum(row) - 1) < 1e-6 for row in self.push)
        if is_balanced:
            return ""
        return (
            "each tracked gradient tends to the mean gradient times a weight of its worker, which the decay lacks, so the "
            "method is not exact. Put the penalty into the loss instead, or use PushDIGing"
        )

    def init(self, x: Tensor, net: Network) -> State:
        return State(x, torch.zeros_like(x), torch.zeros_like(x), LocalOptimizer(self.optimizer, x))

    def compute(self, state: State, grad: Gradient) -> State:
        """Add the change of the gradient to y, which the last exchange has mixed, and step along y."""
        g = grad(state.x)
        state.y.add_(g).sub_(state.g)  # y_i^k = Σ_j C_ij y_j^{k−1} + g_i^k − g_i^{k−1}
        state.g.copy_(g)
        state.opt.step(state.x, state.y)  # x_i^k − η y_i^k
        return state

    def send(self, state: State, net: Network) -> None:
        net.send(state.x, state.y)

    def receive(self, state: State, net: Network) -> State:
        """Mix the models by R, and the tracked gradients by C."""
        matrices = _find_matrices(net.plan.W, self.pull, self.push)
        if matrices is None:
            net.receive(state.x, state.y)
            return state
        if net.n > _FEW and type(net) is Network and net.placement.alone and type(self).send is PushPull.send:
            net.receive(state.x, state.y, scale=0.0)  # only ends the exchange, as the messages are these very rows
            for z, M in zip((state.x, state.y), matrices):
                RoutingPlan(M, net.placement).local.add(z, z)  # z ← M z
            return state
        for z, received, M in zip((state.x, state.y), net.receive_each(), matrices):
            self_weights, weights = (upload(part, z.device, z.dtype) for part in net._select_weights(M))
            z.mul_(self_weights)
            for slot in range(weights.shape[1]):
                z.addcmul_(weights[:, slot, None], received[:, slot])  # z_i ← Σ_j M_ij z_j
        return state


@lru_cache(8)  # a schedule returns the same tensors in every period
def _find_matrices(W: Tensor, pull: _Matrix | None, push: _Matrix | None) -> tuple[Tensor, Tensor] | None:
    """Return the R and C of a round, or None if both are W."""
    if pull is None and push is None and offence(W, "doubly_stochastic") is None:
        return None
    return _make_stochastic(W, pull, axis=1), _make_stochastic(W, push, axis=0)


def _make_stochastic(W: Tensor, given: _Matrix | None, axis: int) -> Tensor:
    """Return weights on the edges of W that sum to one along `axis`."""
    if given is not None:
        edges = (W.to_dense() != 0).fill_diagonal_(True).double()
        kept = edges * edges.new_tensor(given)
        return kept + torch.diag(1 - kept.sum(axis))
    if offence(W, "row_stochastic" if axis else "column_stochastic") is None:
        return W
    rows, columns, weights = entries(W)
    is_edge = (rows != columns) & (weights != 0)
    rows, columns = (torch.cat((ends[is_edge], torch.arange(len(W)))) for ends in (rows, columns))
    sharing = rows if axis else columns
    return matrix(rows, columns, 1 / sharing.bincount().double()[sharing], len(W))
