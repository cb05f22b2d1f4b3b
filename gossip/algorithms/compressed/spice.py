"""SPICE: gossip of sparse parameter values with error feedback, over changing peers (Cagnasso et al. 2026, arXiv 2611.23053)."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor

from gossip.algorithm import Algorithm, Gradient
from gossip.compress import TopK
from gossip.compress.coding.blockwise import LARGEST_BLOCK, BlockwiseSparse
from gossip.compress.compressor import kept
from gossip.devices import upload
from gossip.network.network import Network
from gossip.network.payload import Payload
from gossip.state.optimizer import LocalOptimizer, OptimizerFactory, sgd
from gossip.state.outer_step import add_change, step_outer
from graphs.numbers import number, whole


class State(NamedTuple):
    """The state of `SPICE`.

    Attributes:
        x: θ, the models.
        phi: φ, the models after the last exchange.
        e: the error feedback.
        sent: θ at the time of the last message.
        opt: the inner optimizer.
        outer: the outer optimizer.
    """

    x: Tensor
    phi: Tensor
    e: Tensor
    sent: Tensor
    opt: LocalOptimizer
    outer: LocalOptimizer


@dataclass(frozen=True)
class SPICE(Algorithm):
    """Sparse parameter gossip: a worker sends the values of the parameters that it has recently changed most.

    .. math::
        θ_i &← θ_i − η \\, \\mathrm{opt}(g_i(θ_i)) \\; (H \\text{ times}), \\quad \\tilde e_i = β e_i + φ_i − θ_i, \\quad
        z_i = θ_i − M_i β e_i, \\quad e_i ← (1 − M_i) \\tilde e_i \\\\
        t_i &= \\frac{W_{ii} z_i + Σ_{j ≠ i} W_{ij} M_j z_j}{W_{ii} + Σ_{j ≠ i} W_{ij} M_j}, \\quad
        φ_i ← \\mathrm{outer}(φ_i, φ_i − t_i), \\quad θ_i ← φ_i

    All products are element-wise. The mask M_i marks the largest magnitudes of ẽ_i in each block. A message holds z_i at these
    positions, with 12 bits for each index. These are values and not differences, so no worker keeps a copy of another's model,
    and the peers may change in every round. The paper draws them by `graphs.random_circle(n, peers=n // 2)`. With that schedule's
    equal weights, each entry of t_i is the mean of the worker's own value and those that it received for this entry, as in the
    paper's Algorithm 1.

    H is the run's `local_steps`. The paper has H = 1. For larger H, φ − θ is the change by all local steps, as in `SparseLoCo`.
    With `density=1` the method is `NoLoCo(pull=1)`. The mean of the models is not conserved, and a parameter that no worker
    changes is hardly ever mixed, so all workers must start from the same model. With few peers, few parameters are mixed in a
    round, and on heterogeneous data the models stay far apart.

    With `overlap`, which the paper does not have, the message is made before the local steps, and their change δ_i is kept:
    θ_i ← φ_i + δ_i. Gradients are then taken before the exchange. With `density=1` and an outer rate of 1 without momentum, this
    is overlapped `DPSGD`, which is stable for η L < 1 + λ_n.

    Args:
        optimizer: a factory of the inner optimizer (the paper: AdamW).
        outer: a factory of the outer optimizer (the paper: a rate of 0.8 or 0.9, and Nesterov's momentum of 0.1 to 0.3).
        density: the fraction of each block that is sent, in (0, 1]; at least one element.
        block: the number of elements per block, at most 4,096. Blocks run across the parameters' boundaries.
        beta: β in [0, 1], the decay of the error feedback.

    >>> import functools, torch, gossip, graphs                                  # two workers whose changes are constant
    >>> delta, sgd = torch.tensor([[4.0, 2.0, 1.0], [0.0, 1.0, 6.0]]), functools.partial(torch.optim.SGD, lr=1.0)
    >>> algorithm = gossip.SPICE(sgd, outer=sgd, density=1 / 3)
    >>> gradient = lambda x, workers, step: delta[workers]
    >>> *_, last = gossip.simulate(gradient, algorithm, graphs.random_circle(2, 1), 1, x0=torch.zeros(3))
    >>> last.x.tolist()
    [[-4.0, -2.0, -3.5], [-2.0, -1.0, -6.0]]
    """

    optimizer: OptimizerFactory = sgd
    outer: OptimizerFactory = partial(torch.optim.SGD, lr=0.9, momentum=0.2, nesterov=True)
    density: float = 1 / 32
    block: int = LARGEST_BLOCK
    beta: float = 0.95

    requires = frozenset({"row_stochastic", "nonnegative", "contractive"})
    overlaps = True
    concurrent_exchanges = False  # Concurrent exchanges would each apply the same φ − θ.
    reads_gradient = False
    errors_vanish = False
    unites = False
    anchors = ("phi", "sent")
    momenta = ()

    def __post_init__(self) -> None:
        if not 0 < number("density", self.density) <= 1:
            raise ValueError(f"density must be in (0, 1], got {self.density!r}")
        if whole("block", self.block, 1) > LARGEST_BLOCK:
            raise ValueError(
                f"block must be at most {LARGEST_BLOCK}, because an index within a block has 12 bits, got {self.block}"
            )
        if not 0 <= number("beta", self.beta) <= 1:
            raise ValueError(f"beta must be in [0, 1], got {self.beta!r}")

    def estimate_message_bytes(
        self, n: int, model_bytes: float, itemsize: int = 4, shapes: Sequence[Sequence[int]] | None = None
    ) -> list[float]:
        """Return the bytes of the one message: the selected values, plus 1.5 bytes for the index of each."""
        count = TopK(self.density, chunk=self.block).kept(round(model_bytes / itemsize))
        return [count * (itemsize + 1.5)]

    def rate(self, W: Tensor) -> None:
        """Return None, because the gradients decide which coordinates are mixed, so there is no fixed consensus rate."""

    def init(self, x: Tensor, net: Network) -> State:
        phi = x.clone()
        inner = LocalOptimizer(self.optimizer, x)
        outer = LocalOptimizer(self.outer, phi)
        return State(x, phi, torch.zeros_like(x), x.clone(), inner, outer)

    def compute(self, state: State, grad: Gradient) -> State:
        state.opt.step(state.x, grad(state.x))  # θ_i ← θ_i − η opt(g_i(θ_i))
        return state

    def send(self, state: State, net: Network) -> None:
        """Send the values z at the positions where the accumulated change ẽ is largest."""
        # e is only updated in `receive`, so that an exchange that fails can be repeated
        accumulated, _ = _borrow_buffers(net, state.x)
        torch.add(state.phi, state.e, alpha=self.beta, out=accumulated).sub_(state.x)  # ẽ_i = β e_i + φ_i − θ_i
        _, index = TopK(self.density, "plain", self.block)(accumulated).parts()  # the positions where M_i = 1
        index = index.long()
        values = state.x.gather(1, index).sub_(state.e.gather(1, index), alpha=self.beta)  # z_i = θ_i − β e_i there
        net.send(BlockwiseSparse.encode(values, index, state.x.shape[1], self.block, self._per_block))
        state.sent.copy_(state.x)

    def receive(self, state: State, net: Network) -> State:
        """Update the error feedback, average z with the peers' values, and take the outer step towards that average."""
        values, positions = net.in_flight  # the worker's own message, which gives z_i and M_i
        index = BlockwiseSparse(values, positions, state.x.shape[1], self.block, self._per_block).decode_index()
        received = net.receive_each_compressed()

        add_change(state.e, state.phi, state.sent, self.beta)  # ẽ_i = β e_i + φ_i − θ_i
        state.e.scatter_(1, index, 0.0)  # e_i ← (1 − M_i) ẽ_i
        state.x.sub_(state.sent)  # δ, which is 0 without overlap
        z = state.sent.scatter_(1, index, values)  # z_i = θ_i − M_i β e_i, with the e from before this round
        target = _average_with_peers(z, received, net)  # t_i
        pseudo_gradient = torch.sub(state.phi, target, out=target)
        # φ_i ← outer(φ_i, φ_i − t_i), θ_i ← φ_i + δ_i
        step_outer(state.outer, state.phi, pseudo_gradient, state.x, keeps=True)
        return state

    @property
    def _per_block(self) -> int:
        return kept(self.density, self.block)


def _borrow_buffers(net: Network, x: Tensor) -> tuple[Tensor, ...]:
    """Return two buffers like x, which the network reuses in every round. Allocating them would take a third of an exchange."""
    return net.scratch(x.expand(2, -1, -1)).unbind()


def _average_with_peers(own: Tensor, received: Payload, net: Network) -> Tensor:
    """Return the weighted mean of each element of `own` (m, d) and the values that peers sent for that element.

    `received` has a row for each of the network's m · K slots. Differences are summed, so that equal values stay as they are.
    """
    # t_i = z_i + Σ_{j ≠ i} W_ij M_j (z_j − z_i) / (W_ii + Σ_{j ≠ i} W_ij M_j)
    weighted_differences, total_weight = _borrow_buffers(net, own)
    weighted_differences.zero_()
    total_weight.copy_(upload(1 - net.weights.sum(1, keepdim=True), own.device, own.dtype))  # W_ii
    for index, values, weight in _decode_slots(received, upload(net.weights, own.device, own.dtype)):
        # adds W_ij M_j (z_j − z_i)
        weighted_differences.scatter_add_(1, index, own.gather(1, index).neg_().add_(values).mul_(weight))
        total_weight.scatter_add_(1, index, weight)  # adds W_ij M_j
    total_weight.clamp_(min=torch.finfo(own.dtype).tiny)  # it is 0 if W_ii is, and no peer sent the number
    return torch.addcdiv(own, weighted_differences, total_weight, out=weighted_differences)


def _decode_slots(received: Payload, weights: Tensor) -> Iterator[tuple[Tensor, Tensor, Tensor]]:
    """Yield the received indices, values and mixing weights, each (m, ·), for one group of peers at a time.

    A group takes about as much memory as the models.
    """
    m, slots = weights.shape
    if not isinstance(received, BlockwiseSparse):
        # An attack has replaced the messages by dense vectors, in which 0 means that no value was sent.
        rows = received.dense().unflatten(0, (m, slots))
        index = torch.arange(rows.shape[2], device=rows.device).expand(m, -1)
        for slot in range(slots):
            yield index, rows[:, slot], weights[:, slot, None] * (rows[:, slot] != 0)
        return
    k = received.values.shape[1]
    group_size = max(1, received.d // max(1, 4 * k))
    for first in range(0, slots, group_size):
        group = slice(first, first + group_size)
        parts = tuple(part.unflatten(0, (m, slots))[:, group].flatten(0, 1) for part in received.parts())
        messages = received.like(parts)
        weight = weights[:, group, None].expand(-1, -1, k).flatten(1)
        yield messages.decode_index().view(m, -1), messages.values.reshape(m, -1), weight
