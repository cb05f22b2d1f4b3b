"""DiLoCo: many local steps, then an outer optimizer on the averaged pseudo-gradient (Douillard et al. 2023, arXiv 2311.08105)."""

from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gossip.algorithm import Algorithm, Gradient
from gossip.compress import Compressor, Identity, rounding
from gossip.compress.all_reduce import CompressedAverage, make_average
from gossip.compress.compressor import lossless, refuse_classes
from gossip.compress.pieces import split_layers
from gossip.compress.rounding import MessageDtype, dtype_of
from gossip.network.collectives import refuse_way
from gossip.network.network import Network
from gossip.state.host import beside, placed
from gossip.state.optimizer import LocalOptimizer, OptimizerFactory, sgd
from gossip.state.outer_step import add_change, step_outer
from graphs.numbers import whole, within

DTYPES = (*rounding.HALVES, "int8")
PIECES, SMALLEST_PIECE = 32, 1 << 20  # a rounded average takes the columns in turn, which bounds its buffers


class State(NamedTuple):
    """x: θ, the models; phi: φ, the models after the last exchange; sent: θ as it was sent, then D; opt: the inner
    optimizer; outer: one for each fragment.

    Only with a compressor: e: what DiLoCo has not sent yet; hat: NoLoCo's public copies ŝ; lag: Σ_j W_ij ŝ_j − ŝ_i; own: the
    memory of the compression, for each fragment.
    """

    x: Tensor
    phi: Tensor
    sent: Tensor
    opt: Any
    outer: tuple[Any, ...]
    e: Any = None
    hat: Any = None
    lag: Any = None
    own: Any = None

    @classmethod
    def begin(
        cls, x: Tensor, optimizer: OptimizerFactory, outer: OptimizerFactory, fragments: int, offload: bool = False
    ) -> "State":
        """The state of workers that start at x (m, d)."""
        phi = placed(x, offload).clone()
        each = tuple(LocalOptimizer(outer, part) for part in phi.tensor_split(fragments, 1))
        return cls(x, phi, torch.zeros_like(phi), LocalOptimizer(optimizer, x), each)

    def fragment(self, round: int) -> tuple[Tensor, Tensor, Tensor, Any]:
        """The part of x, phi and sent that is exchanged in this round, and its outer optimizer."""
        x, phi, sent = (self.part(rows, round) for rows in self[:3])
        return x, phi, sent, self.outer[round % len(self.outer)]

    def part(self, rows: Tensor, round: int) -> Tensor:
        """The columns of rows (m, d) that are exchanged in this round."""
        return rows.tensor_split(len(self.outer), 1)[round % len(self.outer)]


@dataclass(frozen=True)
class DiLoCo(Algorithm):
    """Distributed low-communication training, by an exact average.

    .. math::
        θ_i ← θ_i − η \\, \\mathrm{opt}(g_i(θ_i)) \\; (H \\text{ times}), \\quad
        D = φ − \\frac1n Σ_i θ_i, \\quad φ ← \\mathrm{outer}(φ, D), \\quad θ_i ← φ

    H is the run's `local_steps` (the paper: 500). The outer optimizer is SGD with Nesterov momentum: v ← μ v + D, φ ← φ − λ
    (D + μ v). With λ = 1 and μ = 0 it is local SGD. On quadratics of curvature h it is stable for λ a < 1 + 1/(1 + 2 μ), a =
    1 − (1 − η h)^H. The inner optimizers keep their buffers. Needs no graph (`NoLoCo` is the same by gossip); a ring
    all-reduce sends 2 (n − 1) / n models per worker and round. Biased for H > 1, and with `overlap`, on heterogeneous data.

    Streaming DiLoCo (Douillard et al. 2025, arXiv 2501.18512) is `fragments=P`: the row is cut into P parts, and each exchange
    sends the next one. So no message is larger than d/P, and each part is exchanged every P · `local_steps` steps.

    With `overlap` θ_i ← φ + θ_i − θ_i′, θ′ the model that was sent, so the steps made meanwhile are kept. With λ = 1 and
    μ = 0 it is overlapped local SGD. The roots of (z − 1) (z + a) (z − μ) + λ a ((1 + μ) z − μ) tell its stability, which all
    λ ≤ 1 have if a ≤ 1. `alpha` is the paper's rule instead.

    A `compressor` C is applied with error feedback, as in MuLoCo (Thérien et al. 2025, arXiv 2505.23725):

    .. math::
        e_i ← β e_i + φ − θ_i, \\quad q_i = C(e_i), \\quad e_i ← e_i − q_i, \\quad D = C\\left(\\frac1n Σ_i q_i\\right)

    Worker j averages and compresses the j-th of n segments, so a worker sends 2 (n − 1) / n compressed models per round.
    The second compression has error feedback too, where MuLoCo's code drops its error; that code also applies λ twice, in e and
    in the outer step. A sparsifier keeps only its ratio of the mean; `SparseLoCo` sends every q_i to all instead.

    `overlap` hides both hops of a compressed or rounded average: a thread sends the means as soon as the segments have
    arrived. NCCL allows no such thread, so there it hides the first hop only.

    Args:
        optimizer: a factory of the inner optimizer (the paper: AdamW).
        outer: a factory of the outer optimizer; any element-wise torch optimizer.
        fragments: P, the number of parts of the model that are exchanged in turn.
        alpha: α of Streaming DiLoCo, θ_i ← α θ_i + (1 − α) φ; with 0 the steps meanwhile are lost. None to keep them.
        message_dtype: "bfloat16", "float16" or "int8" (with a scale for every 256 numbers) to send the changes θ_i − φ rounded,
            in a reduce-scatter and an all-gather. Without `alpha`, what is rounded off stays in θ_i and is sent with the next
            change, so the mean of the models loses nothing.
        offload: keep φ, the message and the outer optimizer in host memory.
        by: how the average is taken: ring, doubling or direct; see `AllReduce`. With a `message_dtype` or a compressor it
            is always direct.
        compressor: C, such as `NearestRounding(bits=2)` for MuLoCo's 2 bits, or 4 for those of Streaming DiLoCo.
        beta: β in [0, 1], the share of the compression error that is kept: 0.9 in MuLoCo's configs; 0 for no error feedback.

    >>> import gossip, graphs
    >>> h, b = torch.tensor([[1.0], [3.0]]), torch.tensor([[1.0], [-1.0]])       # f_i(x) = h_i (x − b_i)² / 2
    >>> gradient, x0 = lambda x, workers, step: h * (x - b), torch.tensor([5.0])
    >>> for r in gossip.simulate(gradient, DiLoCo(), graphs.complete(2), 3, x0=x0, local_steps=5):
    ...     print(round(float(r.x[0]), 4))
    0.5913
    -2.0573
    -2.6592
    """

    optimizer: OptimizerFactory = sgd
    outer: OptimizerFactory = partial(torch.optim.SGD, lr=0.7, momentum=0.9, nesterov=True)
    fragments: int = 1
    alpha: float | None = None
    message_dtype: MessageDtype = field(default=None, kw_only=True)
    offload: bool = field(default=False, kw_only=True)
    by: str = field(default="ring", kw_only=True)
    compressor: Compressor = field(default=Identity(), kw_only=True)
    beta: float = field(default=0.9, kw_only=True)

    requires = frozenset()
    compression_is_optional = True
    lends = True
    averages_all = True
    exact = True
    overlaps = True
    reads_gradient = False
    anchors = ("phi",)
    momenta = ()

    def __post_init__(self) -> None:
        refuse_way(self.by)
        dtype_of(self.message_dtype, DTYPES)
        if self.alpha is not None:
            within("alpha", self.alpha, 0, 1)
        whole("fragments", self.fragments, 1)
        if self.beta != 1:
            within("beta", self.beta, 0, 1)
        check_compressor(self.compressor, self.message_dtype)
        if not lossless(self.compressor):
            vars(self).update(exact=False, errors_vanish=False)

    @property
    def traffic_period(self) -> int:
        return self.fragments

    def rate(self, W: Tensor) -> None:
        """None: models that are equal at the start stay equal, and others never become equal."""

    def invariant(self, state: State) -> tuple[Tensor, ...]:
        return (state.x if state.e is None else state.phi,)

    def unsent(self, state: State) -> Tensor | None:
        return state.e

    def init(self, x: Tensor, net: Network) -> State:
        state = State.begin(x, self.optimizer, self.outer, self.fragments, self.offload)
        if lossless(self.compressor):
            return state
        own = tuple(self._average(state, net, k).memory(state.phi) for k in range(self.fragments))
        return state._replace(e=torch.zeros_like(state.phi), own=own)

    def compute(self, state: State, grad: Gradient) -> State:
        state.opt.step(state.x, grad(state.x))
        return state

    def send(self, state: State, net: Network) -> None:
        x, phi, sent, _ = state.fragment(net.round)
        # Under overlap `sent` keeps the model that was sent. With offload it also brings the model into host memory.
        dtype, compressed = self._dtype(net), state.e is not None and net.n > 1
        if x.device != sent.device or (dtype is None and not (compressed and net.at_once)):
            x = sent.copy_(x)
        if compressed:
            e, k = state.part(state.e, net.round), net.round % self.fragments
            add_change(e, phi, x, self.beta)
            self._average(state, net, k).start(e, net, state.own[k])
        elif dtype is None:
            net.start_average(sent, in_place=net.at_once, by=self.by)
        else:
            rounding.start_average(_pieces(torch.sub(x, phi, out=sent), net)[0], net, dtype)

    def start_relay(self, state: State, net: Network) -> None:
        dtype, k = self._dtype(net), net.round % self.fragments
        if state.e is not None and net.n > 1:
            self._average(state, net, k).start_relay(net, state.own[k])
        elif dtype is not None:
            rounding.start_relay(state.part(state.sent, net.round), net, dtype)

    def receive(self, state: State, net: Network) -> State:
        models, phi, sent, outer = state.fragment(net.round)
        dtype = self._dtype(net)
        keeps = self.alpha is None and not (
            net.at_once and dtype is None
        )  # whether θ holds something that was not sent
        with beside(models, phi) as x:
            if dtype is None:
                if keeps:
                    x.sub_(sent)
                self._finish_average(state, net)
            else:
                _finish_rounded(x.sub_(phi) if keeps else None, sent, net, dtype)
            if self.alpha is None:
                step_outer(outer, phi, sent, x, keeps)
            else:
                step_outer(outer, phi, sent, None)
                x.lerp_(phi, 1 - self.alpha)
        return state

    def _finish_average(self, state: State, net: Network) -> None:
        """Write D into this round's part of `sent`."""
        _, phi, sent, _ = state.fragment(net.round)
        if state.e is not None and net.n > 1:
            k = net.round % self.fragments
            self._average(state, net, k).finish(sent, net, state.own[k])
        else:
            net.finish_average(sent)
            torch.sub(phi, sent, out=sent)

    def _average(self, state: State, net: Network, fragment: int) -> CompressedAverage:
        layers = split_layers(self.compressor, state.x.shape[1], self.fragments, fragment)
        return make_average(layers, net.n, self.beta)

    def _dtype(self, net: Network) -> torch.dtype | None:
        return dtype_of(self.message_dtype, DTYPES) if net.n > 1 else None


def check_compressor(compressor: Compressor, message_dtype: MessageDtype) -> None:
    """Raise `ValueError` if it is no compressor, or if messages are to be both compressed and rounded."""
    refuse_classes(compressor)
    if message_dtype is not None and not lossless(compressor):
        raise ValueError(
            f"compressor={compressor!r} with message_dtype={message_dtype!r}. Each sets the format of the messages. Give one of "
            "them."
        )


def _pieces(rows: Tensor, net: Network) -> tuple[Tensor, ...]:
    """The columns that are averaged in turn; under overlap, all are in flight at once."""
    return rows.split(max(SMALLEST_PIECE, -(-rows.shape[1] // PIECES)), 1) if net.at_once else (rows,)


def _finish_rounded(unsent: Tensor | None, changes: Tensor, net: Network, dtype: torch.dtype) -> None:
    """Turn the changes, whose first piece is in flight, into D, and subtract from `unsent` what was sent of them."""
    pieces = _pieces(changes, net)
    rests = [None] * len(pieces) if unsent is None else _pieces(unsent, net)
    for i, (piece, rest) in enumerate(zip(pieces, rests)):
        if i:
            rounding.start_average(piece, net, dtype)
        rounding.finish_change(piece, rest, net, dtype)
