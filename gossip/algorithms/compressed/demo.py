"""DeMo: decoupled momentum, of which workers exchange only the largest DCT coefficients (Peng et al. 2024, arXiv 2411.19870)."""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gossip.algorithm import Algorithm, Gradient
from gossip.algorithms.local_updates.sparseloco import mean_over_senders
from gossip.compress import Compressor, TopK
from gossip.compress.compressor import compress, memory_of
from gossip.compress.cosine_blocks import CosineBlocks, cosines
from gossip.network.collectives import refuse_way
from gossip.network.network import Network
from gossip.state.layout import Layout
from gossip.state.optimizer import LocalOptimizer, OptimizerFactory, sgd
from graphs.numbers import whole, within

DEFAULT_COMPRESSOR = TopK(1 / 128, chunk=4096)


class State(NamedTuple):
    """The state of `DeMo`.

    Attributes:
        x: the models.
        m: the momenta, padded to whole chunks unless `topk` is set.
        c: a buffer for their cosine transform; None with `topk`.
        own: the compressor's state; None with `topk`.
        opt: the local optimizer.
    """

    x: Tensor
    m: Tensor
    c: Any
    own: Any
    opt: Any


@dataclass(frozen=True)
class DeMo(Algorithm):
    """Decoupled momentum.

    .. math::
        m_i ← β m_i + g_i(x), \\quad q_i = C(\\mathrm{DCT}(m_i)), \\quad m_i ← m_i − \\mathrm{DCT}^{-1}(q_i), \\quad
        x ← x − η \\, \\mathrm{sign}\\left(\\mathrm{DCT}^{-1}\\left(Σ_i q_i / |\\{i : q_i ≠ 0\\}|\\right)\\right)

    The mean is taken coefficient by coefficient, over the workers that sent that coefficient. The DCT is the orthonormal DCT-II
    of every `chunk` consecutive numbers of the flattened model, which differs from the authors' transform. With one worker and no
    compression, the method is signSGD. All workers receive all messages (an all-gather), so the method needs no graph, and the
    models stay equal to the last bit. It exchanges after every step. It does not support overlap.

    `DeMo(topk=32, accumulate="update")` matches the authors' code (bloc97/DeMo). It transforms matrices in blocks of `chunk` ×
    `chunk` and vectors in chunks, and sends the `topk` largest coefficients of each. If `chunk` does not divide an axis, the
    block size along it is the largest smaller divisor. The authors' code takes at most two axes; here any further axes are merged
    into the second. It accumulates the update, m_i ← β m_i + η g_i, which gives different steps only if η changes.

    Args:
        optimizer: a factory of the optimizer that gets the signs. Plain SGD gives the formula, and its weight decay is the
            paper's, which is decoupled, as in AdamW.
        compressor: C. The paper keeps the largest 32 of every 4,096 coefficients.
        beta: β in [0, 1).
        chunk: the number of elements that are transformed together.
        accumulate: "gradient" adds g to the momentum, "update" adds η g.
        by: the all-gather algorithm: "ring" takes n − 1 steps, "doubling" ⌈log₂ n⌉, "direct" one, and "graph" as many as the
            graph's diameter.
        topk: k, to use the authors' transform and keep k coefficients of each block, in place of a `compressor`.
        shapes: the shapes of the parameters, for `topk`. If None, the trainer and `wrap` fill in the model's. Without a model,
            all parameters count as one vector.

    >>> import torch, gossip, graphs
    >>> for r in gossip.simulate(lambda x, *_: x, DeMo(), graphs.complete(1), 3, x0=torch.tensor([5.0])):  # f(x) = x² / 2
    ...     print(round(float(r.x), 4))
    4.9
    4.8
    4.7
    """

    optimizer: OptimizerFactory = sgd
    compressor: Compressor = DEFAULT_COMPRESSOR
    beta: float = 0.999
    chunk: int = 64
    accumulate: str = "gradient"
    by: str = field(default="ring", kw_only=True)
    topk: int | None = field(default=None, kw_only=True)
    shapes: Sequence[Sequence[int]] | None = field(default=None, kw_only=True)

    requires = frozenset()
    averages_all = True
    steps_locally = False
    optimizer_input = "the signs of the averaged momentum"

    def __post_init__(self) -> None:
        refuse_way(self.by)
        whole("chunk", self.chunk, 1)
        within("beta", self.beta, 0, 1)
        if self.accumulate not in ("gradient", "update"):
            raise ValueError(f'accumulate must be "gradient" or "update", got {self.accumulate!r}')
        if self.topk is not None:
            whole("topk", self.topk, 1)
            if self.compressor != DEFAULT_COMPRESSOR:
                raise ValueError(
                    f"topk={self.topk} cannot be used with compressor={self.compressor!r}, because both select the "
                    "coefficients that are sent. Pass only one of them."
                )

    def bind(self, layout: Layout) -> "DeMo":
        """Return the algorithm with `shapes` set to the model's, with their axes in memory order, if `topk` needs them."""
        if self.topk is None or self.shapes is not None:
            return self
        shapes = []
        for strides, shape in zip(layout.strides, layout.shapes):
            axes = sorted(zip(strides, shape), key=lambda axis: -axis[0])
            shapes.append(tuple(size for _, size in axes))
        return replace(self, shapes=tuple(shapes))

    def rate(self, W: Tensor) -> None:
        """Return None, because there is no consensus rate: equal models stay equal, and different ones never converge."""

    def invariant(self, state: State) -> tuple[Tensor, ...]:
        return (state.m,)

    def _describe_decay(self, is_balanced: bool, is_weighed: bool) -> str:
        return "it is added to the signs, and so is decoupled, as in AdamW and in the paper"

    def init(self, x: Tensor, net: Network) -> State:
        if self.topk is not None:
            return State(x, torch.zeros_like(x), None, None, LocalOptimizer(self.optimizer, x))
        padded_size = -(-x.shape[1] // self.chunk) * self.chunk
        m = x.new_zeros(len(x), padded_size)
        return State(x, m, torch.zeros_like(m), memory_of(self.compressor, m), LocalOptimizer(self.optimizer, x))

    def compute(self, state: State, grad: Gradient) -> State:
        """Add the gradient to the momentum. The models change only in `receive`."""
        m, padding = state.m.tensor_split([state.x.shape[1]], 1)
        g = grad(state.x)
        # m_i ← β m_i + g_i, or β m_i + η g_i
        torch.add(g * state.opt.lr if self.accumulate == "update" else g, m, alpha=self.beta, out=m)
        padding.mul_(self.beta)  # the padding has no gradient
        return state

    def send(self, state: State, net: Network) -> None:
        """Send the compressed DCT coefficients of the momentum to all workers, and remove what was sent from the momentum."""
        if self.topk is not None:
            blocks = CosineBlocks(self.shapes, state.x.shape[1], self.chunk)
            q = compress(blocks.top(self.topk), blocks.encode(state.m), None, None)  # q_i = C(DCT(m_i))
            net.send_to_all(q, by=self.by)
            state.m.sub_(blocks.decode(q.dense()))  # m_i ← m_i − DCT⁻¹(q_i)
            return
        basis = cosines(self.chunk).to(state.m)
        torch.mm(state.m.view(-1, self.chunk), basis.T, out=state.c.view(-1, self.chunk))  # c_i = DCT(m_i)
        q = compress(self.compressor, state.c, net.keys(), state.own)  # q_i = C(c_i)
        net.send_to_all(q, by=self.by)
        state.m.view(-1, self.chunk).addmm_(q.dense().view(-1, self.chunk), basis, alpha=-1)  # m_i ← m_i − DCT⁻¹(q_i)

    def receive(self, state: State, net: Network) -> State:
        """Step along the signs of the inverse DCT of the mean message."""
        if self.topk is not None:
            blocks = CosineBlocks(self.shapes, state.x.shape[1], self.chunk)
            # x ← x − η sign(DCT⁻¹(Σ_i q_i / |{i : q_i ≠ 0}|))
            state.opt.step(state.x, blocks.decode(mean_over_senders(net), signs=True).expand_as(state.x).contiguous())
            return state
        # G = DCT⁻¹(Σ_i q_i / |{i : q_i ≠ 0}|), with a row for each chunk
        G = mean_over_senders(net).view(-1, self.chunk) @ cosines(self.chunk).to(state.m)
        rounding_error = G.abs().amax(1, keepdim=True) * (self.chunk * torch.finfo(G.dtype).eps)
        signs = G.sign().masked_fill_(G.abs() <= rounding_error, 0)  # The sign of a rounding error is meaningless.
        signs = signs.view(1, -1)[:, : state.x.shape[1]]  # without the padding
        state.opt.step(state.x, signs.expand_as(state.x).contiguous())  # x ← x − η sign(G)
        return state
