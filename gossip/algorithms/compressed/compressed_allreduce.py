"""Compressed all-reduce: compressed gradients with error feedback, for any optimizer (Tang et al. 2019, arXiv 1905.05957)."""

from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gossip.algorithm import Algorithm, Gradient, conditional_flag
from gossip.compress import Compressor, Identity
from gossip.compress.all_reduce import CompressedAverage, make_average
from gossip.compress.compressor import lossless, refuse_classes
from gossip.compress.pieces import split_layers
from gossip.network.collectives import refuse_way
from gossip.network.network import Network
from gossip.state.optimizer import LocalOptimizer, OptimizerFactory, sgd


class State(NamedTuple):
    """The state of `CompressedAllReduce`.

    Attributes:
        x: the models, which are equal on all workers.
        e: the accumulated gradients that have not been sent yet.
        lead: the look-ahead x − w.
        late: whether a local step has followed the last message.
        own: the state of the compressed average, or None without compression.
        opt: the local optimizer.
    """

    x: Tensor
    e: Tensor
    lead: Tensor
    late: Tensor
    own: Any
    opt: Any


@dataclass(frozen=True)
class CompressedAllReduce(Algorithm):
    """An all-reduce of compressed gradients, for any optimizer, with error feedback in both of its two hops.

    .. math::
        e_i &← e_i + g_i(x), \\quad q_i = C(e_i), \\quad e_i ← e_i − q_i \\\\
        r &← r + \\frac1n Σ_i q_i, \\quad q = C(r), \\quad r ← r − q, \\quad x ← \\mathrm{opt}(x, q)

    This is the paper's DoubleSqueeze, with worker j as the server of the j-th of n segments. So a worker
    sends 2 (n − 1) / n compressed models per round. It needs no graph. With C = identity, or one worker, the average is exact,
    as in `AllReduce`. The optimizer sees the average, so it need not be linear: Muon orthogonalises the common momentum.

    With `overlap`, q travels while the next gradient is computed, so it is one round late, and zero in the first round. The
    gradient is therefore taken where the optimizer's iterate w is expected to be when it arrives:

    .. math:: w′ = \\mathrm{opt}(w, q), \\quad x = w′ + a \\, (w′ − w)

    With C = identity and SGD with momentum β, on losses of curvature h, this is stable if the roots of z (z − 1) (z − β) +
    η h ((1 + a) z − a) lie inside the unit circle. For β = 0.9, a = 1 allows η h < 0.27, and a = 0 only 0.1. For β = 0 these
    limits are 0.61 and 1. Without overlap the limit is 2 (1 + β). There are no local steps, so `overlap=1` is `overlap=True`,
    and the message travels during all batches of `accumulate`.

    The model that is evaluated, saved and exported is x, which anticipates the step that has not been applied yet. `finish()` of
    a wrapped optimizer applies that step, after which x = w.

    Args:
        optimizer: a factory of the local optimizer; all workers' copies stay equal.
        compressor: a contractive compressor C, such as `NearestRounding(bits=4)`.
        ahead: a in [0, 2], by how many steps to look ahead. It has no effect without `overlap`.
        by: the all-reduce algorithm: ring, doubling, direct or graph; see `AllReduce`. With a compressor, the first three all
            become direct. With graph, short messages are then forwarded whole to all workers, and their mean is not compressed
            again.

    >>> import gossip, graphs
    >>> b = torch.arange(4.0)[:, None] * torch.ones(1024)                        # f_i(x) = ‖x − b_i‖² / 2
    >>> algorithm, x0 = CompressedAllReduce(compressor=gossip.NearestRounding(bits=4)), torch.zeros(1024)
    >>> gradient = lambda x, workers, step: x - b[workers]
    >>> *_, last = gossip.simulate(gradient, algorithm, graphs.complete(4), 100, x0=x0, overlap=True)
    >>> round(float(last.x.mean()), 2), last.bits // (100 * 2 * 3 * 1024)        # bits for a number
    (1.5, 4)
    """

    optimizer: OptimizerFactory = sgd
    compressor: Compressor = Identity()
    ahead: float = field(default=1.0, kw_only=True)
    by: str = field(default="ring", kw_only=True)

    requires = frozenset()
    averages_all = True
    _sends_segments = True
    overlaps = True
    lends = True
    accepts_writes = True  # at a model of zeros, the initial error looks like a copy of it
    momenta = ("lead",)
    one_step = "averages every gradient"
    optimizer_input = "the averaged gradient"

    def __post_init__(self) -> None:
        refuse_classes(self.compressor)
        refuse_way(self.by)
        if isinstance(self.ahead, str) or self.ahead is None or not 0 <= self.ahead <= 2:
            raise ValueError(f"ahead must be in [0, 2], got {self.ahead!r}")

    @conditional_flag(True)
    def exact(self, declared: bool) -> bool:  # type: ignore[bad-override]
        """Whether a constant learning rate reaches the exact optimum. With a lossy compressor it does not: its errors persist."""
        return declared and not self.has_lossy_compressor()

    @conditional_flag(True)
    def errors_vanish(self, declared: bool) -> bool:  # type: ignore[bad-override]
        """Whether compression errors vanish. With a lossy compressor they do not, as local gradients need not tend to 0."""
        return declared and not self.has_lossy_compressor()

    def rate(self, W: Tensor) -> None:
        """Return None, because there is no consensus rate: equal models stay equal, and different ones never converge."""

    def invariant(self, state: State) -> tuple[Tensor, ...]:
        return (state.x,)

    def unsent(self, state: State) -> Tensor:
        return state.e

    def init(self, x: Tensor, net: Network) -> State:
        own = None if lossless(self.compressor) else self._make_average(x, net).memory(x)
        late = torch.zeros((), dtype=torch.int64)
        return State(x, torch.zeros_like(x), torch.zeros_like(x), late, own, LocalOptimizer(self.optimizer, x))

    def compute(self, state: State, grad: Gradient) -> State:
        state.e.add_(grad(state.x))  # e_i ← e_i + g_i(x)
        state.late.fill_(1)
        return state

    def skip(self, state: State) -> State:
        """Contribute no gradient, but look ahead in the next `receive` like the other workers."""
        state.late.fill_(1)
        return state

    def send(self, state: State, net: Network) -> None:
        """Start the average of the accumulated gradients e, and keep in e what is not sent."""
        state.late.zero_()
        if self._compresses(net):
            self._make_average(state.x, net).start(state.e, net, state.own)  # q_i = C(e_i), e_i ← e_i − q_i
        else:
            # C is the identity: q_i = e_i, e_i ← 0
            sent = _temporary_like(state.e, net).copy_(state.e) if net.at_once else state.e.clone()
            net.start_average(sent, in_place=net.at_once, by=self.by)
            state.e.zero_()

    def start_relay(self, state: State, net: Network) -> None:
        if self._compresses(net):
            self._make_average(state.x, net).start_relay(net, state.own)

    def receive(self, state: State, net: Network) -> State:
        """Finish the average q and step along it. With overlap, then look ahead."""
        x = state.x
        lead = state.lead
        q = _temporary_like(state.x, net)
        if self._compresses(net):
            # r ← r + (1/n) Σ_i q_i, q = C(r), r ← r − q, where r is `state.own.unsent`
            self._make_average(x, net).finish(q, net, state.own)
        else:
            net.finish_average(q)  # q = (1/n) Σ_i q_i

        x.sub_(lead)  # x ← w; the lead is 0 without overlap
        if state.late and self.ahead:
            w = lead.copy_(x)
            state.opt.step(x, q)  # w′ = opt(w, q)
            lead = w.sub_(x).mul_(-self.ahead)  # a (w′ − w), in the buffer `state.lead`
            x.add_(lead)  # x = w′ + a (w′ − w)
        else:
            lead.zero_()
            state.opt.step(x, q)  # x ← opt(x, q)
        return state

    def _compresses(self, net: Network) -> bool:
        return net.n > 1 and not lossless(self.compressor)

    def _make_average(self, x: Tensor, net: Network) -> CompressedAverage:
        return make_average(split_layers(self.compressor, x.shape[1], 1, 0), net.n, by=self.by)


def _temporary_like(x: Tensor, net: Network) -> Tensor:
    """Return an uninitialized buffer with the shape of x.

    Several simulated workers reuse the network's scratch buffer, because touching new pages is slow. A single worker gets a new
    tensor, so that the memory is free again for its activations.
    """
    return net.scratch(x) if len(x) > 1 else torch.empty_like(x)
