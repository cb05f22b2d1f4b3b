"""DSGD-AC: adaptive consensus, whose step size γ decays with the learning rate (Wang and Johansson 2026, arXiv 2602.02899)."""

import math
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gossip.algorithm import Algorithm, Gradient
from gossip.network.network import Network
from gossip.state.optimizer import LocalOptimizer, OptimizerFactory, sgd
from graphs.numbers import whole


class State(NamedTuple):
    """The state of `DSGDAC`.

    Attributes:
        x: the models.
        g: the gradients, which are held until the models are mixed.
        due: whether g has yet to be applied.
        peak: η_max, the largest learning rate since round `start`.
        opt: the local optimizer.
    """

    x: Tensor
    g: Tensor
    due: Tensor
    peak: Tensor
    opt: Any


@dataclass(frozen=True)
class DSGDAC(Algorithm):
    """Decentralized SGD with adaptive consensus.

    .. math:: x_i ← x_i + γ_t (Σ_j W_{ij} x_j − x_i) − η_t g_i(x_i), \\quad γ_t = (η_t / η_{\\max})^p

    The optimizer steps after the mixing, along the gradient from before it. γ is 1 up to round `start`, and η_max is the largest
    learning rate since then. So γ stays 1 during a warm-up, and with a constant learning rate this is overlapped D-PSGD.
    With `overlap` the iterates are the same, stable for η h < 1 + λ_n. All workers need the same learning rates. A message is
    one model.

    Args:
        optimizer: a factory of the local optimizer, usually with a schedule (`gossip.scheduled`).
        power: p ≥ 0.
        start: the last round in which γ is 1 whatever the learning rate.

    >>> import functools, gossip, graphs
    >>> halving = gossip.scheduled(sgd, functools.partial(torch.optim.lr_scheduler.ExponentialLR, gamma=0.5))
    >>> W, x0 = torch.tensor([[0.75, 0.25], [0.25, 0.75]]), torch.tensor([[1.0], [-1.0]])
    >>> [float(r.x[0]) for r in gossip.simulate(lambda x, *_: 0 * x, DSGDAC(halving, power=1), W, 3, x0=x0)]  # γ = 1, ½, ¼
    [0.5, 0.375, 0.328125]
    """

    optimizer: OptimizerFactory = sgd
    power: float = 3.0
    start: int = 0

    lends = True
    overlaps = True
    one_step = "steps after the models are mixed"

    def __post_init__(self) -> None:
        whole("start", self.start, 0)
        if not 0 <= self.power < math.inf:
            raise ValueError(f"power must be a finite number >= 0, got {self.power!r}")

    def rate(self, W: Tensor) -> None:
        """Return None, because the consensus rate depends on the learning rates."""

    def invariant(self, state: State) -> tuple[Tensor, ...]:
        return (state.x,)

    def init(self, x: Tensor, net: Network) -> State:
        due = torch.zeros((), dtype=torch.int64)
        peak = torch.zeros((), dtype=x.dtype)
        return State(x, torch.zeros_like(x), due, peak, LocalOptimizer(self.optimizer, x))

    def restart(self, state: State, x: Tensor, rows: Tensor, net: Network) -> State:
        """Restart like the base class, but keep the largest learning rate so far, η_max."""
        new = super().restart(state, x, rows, net)
        new.peak.copy_(net.gather(state.peak.repeat(len(x))).max())
        return new

    def compute(self, state: State, grad: Gradient) -> State:
        state.g.copy_(grad(state.x))
        state.due.fill_(1)
        return state

    def send(self, state: State, net: Network) -> None:
        net.send(state.x)

    def receive(self, state: State, net: Network) -> State:
        """Take a consensus step that shrinks with the learning rate, then step along the gradient from before it."""
        lr = state.peak.new_tensor(state.opt.lr)  # η_t
        if net.round <= self.start or lr > state.peak:
            state.peak.copy_(lr)  # η_max
        gamma = float((lr / state.peak) ** self.power) if state.peak else 1.0  # γ_t = (η_t / η_max)^p
        net.receive(state.x, scale=gamma)  # x_i ← x_i + γ_t (Σ_j W_ij x_j − x_i)
        if state.due:
            state.opt.step(state.x, state.g)  # x_i ← x_i − η_t g_i
            state.due.zero_()
        return state
