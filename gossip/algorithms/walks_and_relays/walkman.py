"""Walkman: random-walk ADMM, which is exact on heterogeneous data (Mao et al. 2018, arXiv 1804.06568)."""

from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gossip import rng
from gossip.algorithm import Algorithm, Gradient
from gossip.algorithms.walks_and_relays.random_walk import Walk, has_model, moves, next_worker, step
from gossip.network.network import Network
from gossip.state.optimizer import LocalOptimizer, OptimizerFactory, sgd


class State(NamedTuple):
    """The state of `Walkman`.

    Attributes:
        y: the workers' copies of the model.
        x: the walking model at its current worker, and the last value seen at the others.
        z: the dual variables.
        here: 1/n at the worker that holds the model and 0 elsewhere, (m, 1).
        at: the worker that holds the model.
        r: a scratch buffer.
        opt: the local optimizer.
    """

    y: Tensor
    x: Tensor
    z: Tensor
    here: Tensor
    at: Tensor
    r: Tensor
    opt: Any


@dataclass(frozen=True)
class Walkman(Walk, Algorithm):
    """ADMM with one model x that makes a random walk by W, as in `RandomWalk`.

    The worker i that holds x updates its copy y_i and its dual variable z_i. Only that worker steps, so the method needs many
    more rounds than D-PSGD.

    .. math::
        y_i^+ = x + z_i − η g_i(y_i), \\quad z_i^+ = z_i + x − y_i^+, \\quad
        x ← x + \\frac1n \\left((y_i^+ − z_i^+) − (y_i − z_i)\\right)

    This is the paper's form with a gradient step in place of a proximal one. x is the mean of all y − z, and its only fixed point
    is where the gradients of all workers add up to 0. So Walkman reaches the exact optimum with a constant η, which `RandomWalk`
    does not. With `dual=False` the method is Walk Proximal Gradient (Mao et al. 2019, IEEE Internet of Things Journal), which
    takes its gradients at x:

    .. math:: y_i^+ = x − η g_i(x), \\quad x ← x + \\frac1n (y_i^+ − y_i)

    That form allows larger steps: on losses of curvature h it is stable for η h < 2, and Walkman for η h < 1/2. A message is one
    model, and a round has at most one message. The workers that do not hold the model are idle. A run evaluates the mean of all
    y, or with `dual=False` the model x. The method does not support overlap.

    At the optimum z_i = η g_i, and a change of η does not rescale z. So a drop of η moves the models away from the optimum, until
    the walk has corrected every z_i.

    Args:
        optimizer: a factory of the local optimizer.
        dual: whether workers keep dual variables.

    >>> import gossip, graphs
    >>> h, b = torch.tensor([[1.0], [3.0], [2.0], [5.0]]), torch.tensor([[1.0], [-1.0], [2.0], [0.0]])
    >>> gradient = lambda x, i, step: h[i] * (x - b[i])                          # the optimum is 2/11
    >>> *_, last = gossip.simulate(gradient, Walkman(), graphs.complete(4), 1000, x0=torch.zeros(1), every=1000)
    >>> bool((last.x - 2 / 11).abs().max() < 1e-4)
    True
    """

    optimizer: OptimizerFactory = sgd
    dual: bool = True

    lends = True
    requires = frozenset({"column_stochastic", "nonnegative", "static", "contractive"})  # weights are probabilities
    exact = True

    def rate(self, W: Tensor) -> None:
        """Return None, because the model is passed on and not averaged, so there is no consensus rate."""

    def init(self, x: Tensor, net: Network) -> State:
        """Start the walk at worker 0 with the mean of the models, and choose y and z so that every y_i − z_i is that mean."""
        at = torch.tensor(0)
        mean = net.mean(x)
        here = has_model((at,), net, x) / net.n
        walking = torch.where(here > 0, mean, x)
        if self.dual:
            y = x
            z = x - mean
        else:
            y = mean.expand_as(x).clone()
            z = torch.zeros_like(x)
        return State(y, walking, z, here, at, torch.zeros_like(x), LocalOptimizer(self.optimizer, x))

    def params(self, state: State) -> Tensor:
        return state.y if self.dual else state.x

    def select_model_rows(self, state: State) -> Tensor:
        """Return a mask of the workers whose models are evaluated: all, or with `dual=False` the holder of the walking model."""
        here = state.here[:, 0] > 0
        return torch.ones_like(here) if self.dual else here

    def compute(self, state: State, grad: Gradient) -> State:
        """Update y, z and the walking model x at the worker i that holds x. With `dual=False`, z stays 0."""
        g = grad(self.params(state))  # g_i(y_i), or g_i(x) with dual=False
        i = state.here[:, 0] > 0
        y, x, z = state[:3]
        state.r.zero_()[i] = g[i]  # g_i at the holder, and 0 at the idle workers
        old_y = y[i]

        # y_i⁺ = x + z_i − η g_i
        y[i] = x[i] + z[i]
        step(state.opt, y, state.r, i)

        new_z = x[i] + z[i] - y[i] if self.dual else z[i]  # z_i⁺ = z_i + x − y_i⁺
        # x ← x + ((y_i⁺ − z_i⁺) − (y_i − z_i)) / n, as `here` is 1/n at the holder
        x[i] += state.here[i] * ((y[i] - new_z) - (old_y - z[i]))
        z[i] = new_z
        return state

    def send(self, state: State, net: Network) -> None:
        """Draw the next worker j with the probability W_ji, and send x there."""
        before = int(state.at)
        draw = rng.uniform(rng.key(net.seed, "walk", net.round)[None], 1)[0, 0]
        state.at.fill_(next_worker(net, state.at, draw))
        net.follow(moves((before,), (int(state.at),), net.n))
        net.send(state.x)

    def receive(self, state: State, net: Network) -> State:
        net.receive(state.x)  # the next worker's x becomes the walking model
        state.here.copy_(has_model((state.at,), net, state.x) / net.n)
        return state
