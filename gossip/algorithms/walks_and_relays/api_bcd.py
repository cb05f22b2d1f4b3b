"""API-BCD: personalized models, each regularized towards tokens that make random walks (Chen et al. 2022, arXiv 2202.03263)."""

from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gossip import rng
from gossip.algorithm import Algorithm, Gradient
from gossip.algorithms.walks_and_relays.random_walk import Walk, has_model, moves, next_worker, step
from gossip.network.network import Network
from gossip.state.optimizer import LocalOptimizer, OptimizerFactory, sgd
from graphs.numbers import whole, within


class State(NamedTuple):
    """The state of `APIBCD`.

    Attributes:
        x: the models.
        z: for each token, its value at its current worker, and the last value seen at the others.
        told: for each token, the model that each worker last added to it.
        here: whether each worker holds a token, (m, 1).
        at: the current worker of each token.
        r: a scratch buffer.
        opt: the local optimizer.
    """

    x: Tensor
    z: tuple[Tensor, ...]
    told: tuple[Tensor, ...]
    here: Tensor
    at: tuple[Tensor, ...]
    r: Tensor
    opt: Any


@dataclass(frozen=True)
class APIBCD(Walk, Algorithm):
    """Incremental block-coordinate descent on Σ_i f_i(x_i) + (τ/2) Σ_im ‖x_i − z_m‖², by M tokens z_m that walk by W.

    .. math::
        x_i ← x_i − η \\left(g_i(x_i) + τ Σ_m (x_i − \\hat z_{im})\\right), \\quad z_m ← z_m + \\frac1n (x_i − x_i^{(m)})

    This is the step of a worker i that holds a token m. ẑ_im is token m as the worker last saw it, and x_i^(m) is the worker's
    model at that time. So each token tends to the mean of all models. M = 1 is I-BCD. The local steps of a round replace the
    paper's exact minimisation over x_i. A finite τ leaves a bias: with one token and losses h_i (x − b_i)²/2, the limit is Σ a_i
    b_i / Σ a_i with a_i = h_i/(h_i + τ). The method is stable for η (h + τ M) < 2. A message is one token, which has the size of
    a model. It does not support overlap. Only the workers with a token step, so it needs many more rounds than D-PSGD.

    Args:
        optimizer: a factory of the local optimizer.
        pull: τ, how strongly the tokens attract the models; with 0 every worker trains alone.
        tokens: M, the number of tokens, which start at evenly spaced workers.

    >>> import gossip, graphs
    >>> h, b = torch.tensor([[1.0], [3.0], [2.0], [5.0]]), torch.tensor([[1.0], [-1.0], [2.0], [0.0]])
    >>> gradient = lambda x, i, step: h[i] * (x - b[i])
    >>> run = gossip.simulate(gradient, APIBCD(), graphs.complete(4), 300, x0=torch.zeros(1), local_steps=5, every=300)
    >>> [round(float(v), 2) for v in next(run).x]                                # (h b + τ z)/(h + τ), z = 0.39
    [0.7, -0.65, 1.46, 0.07]
    """

    optimizer: OptimizerFactory = sgd
    pull: float = 1.0
    tokens: int = 1

    lends = True
    requires = frozenset({"column_stochastic", "nonnegative", "static", "contractive"})  # weights are probabilities
    unites = False  # each worker keeps a personalized model, close to the tokens
    optimizer_input = "the gradient plus the pull to the tokens"

    def __post_init__(self) -> None:
        whole("tokens", self.tokens, 1)
        within("pull", self.pull, 0, float("inf"))

    def rate(self, W: Tensor) -> None:
        """Return None, because the tokens are passed on and not averaged, so there is no consensus rate."""

    def init(self, x: Tensor, net: Network) -> State:
        at = tuple(torch.tensor(k * net.n // self.tokens) for k in range(self.tokens))
        mean = net.mean(x)
        # z_m = (1/n) Σ_i x_i at its first worker
        z = tuple(torch.where(has_model((a,), net, x) > 0, mean, x) for a in at)
        told = tuple(x.clone() for _ in at)  # x_i^(m)
        return State(x, z, told, has_model(at, net, x), at, torch.zeros_like(x), LocalOptimizer(self.optimizer, x))

    def compute(self, state: State, grad: Gradient) -> State:
        """Step the workers that hold a token along their gradient plus the pull towards all tokens."""
        g = grad(state.x)
        active = state.here[:, 0] > 0

        # direction = g_i + τ Σ_m (x_i − ẑ_im)
        direction = g[active]
        x = state.x[active]
        for z in state.z:
            direction.add_(x, alpha=self.pull).sub_(z[active], alpha=self.pull)
        all_directions = state.r.zero_()  # 0 at the idle workers
        all_directions[active] = direction
        step(state.opt, state.x, all_directions, active)  # x_i ← x_i − η direction
        return state

    def send(self, state: State, net: Network) -> None:
        """Add the change of each holder's model to its token, and pass on the first token."""
        for at, z, told in zip(state.at, state.z, state.told):
            holder = has_model((at,), net, state.x)[:, 0] > 0
            z[holder] += (state.x[holder] - told[holder]) / net.n  # z_m ← z_m + (x_i − x_i^(m)) / n
            told[holder] = state.x[holder]  # x_i^(m) ← x_i
        self._route_token(state, net, 0)
        net.send(state.z[0])

    def receive(self, state: State, net: Network) -> State:
        """Move the tokens one after the other. The worker i that receives token m sets ẑ_im ← z_m."""
        net.receive(state.z[0])
        for m in range(1, self.tokens):
            self._route_token(state, net, m)
            net.mix(state.z[m])
        state.here.copy_(has_model(state.at, net, state.x))
        return state

    def _route_token(self, state: State, net: Network, m: int) -> None:
        """Draw the next worker of token m, and route the next message to that worker."""
        at = state.at[m]
        before = int(state.at[m])
        draw = rng.uniform(rng.key(net.seed, "walk", net.round, m)[None], 1)[0, 0]
        at.fill_(next_worker(net, at, draw))
        net.follow(moves((before,), (int(at),), net.n))
