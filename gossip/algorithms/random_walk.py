"""Random-walk SGD: a model takes a step at each worker on a random walk (Ayache and El Rouayheb 2020, arXiv 2009.01790)."""

from dataclasses import dataclass
from functools import lru_cache
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gossip import rng
from gossip.algorithm import Algorithm, Gradient
from gossip.network.network import Network
from gossip.state.optimizer import LocalOptimizer, OptimizerFactory, sgd
from graphs import stationary
from graphs.numbers import whole, within
from graphs.properties import matrix
from graphs.subclasses import warn_user


class State(NamedTuple):
    """x: the models where there is one, elsewhere the last that was there; here: (m, 1) whether there is one; weight: (m, 1) of
    gradients, 1/(n π_i); r: scratch space; at: the worker of each model."""

    x: Tensor
    here: Tensor
    weight: Tensor
    r: Tensor
    at: tuple[Tensor, ...]
    opt: Any


class Walk:
    """A mixin for algorithms whose active workers are those at which `here` (m, 1) of the state is positive.

    A subclass with its own `compute` may use the rows of all workers. So it has idle workers only if it also defines
    `select_active_rows`, which may return that of `super()`. Otherwise its definition warns.
    """

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        if not _is_built_in(cls, "compute") and _is_built_in(cls, "select_active_rows"):
            for name in ("select_active_rows", "select_model_rows"):
                if _is_built_in(cls, name):
                    setattr(cls, name, None)
            warn_user(
                f"{cls.__name__} overrides compute but not select_active_rows, so no worker is idle: all compute gradients and "
                "count in the loss, the time and the model. For the results of its parent, define select_active_rows in "
                f"{cls.__name__} and return super().select_active_rows(state). If compute needs the rows of all workers, set "
                "select_active_rows = select_model_rows = None."
            )

    def select_active_rows(self, state: Any) -> Tensor:
        """The workers that the walks are at."""
        return state.here[:, 0] > 0


def _is_built_in(cls: type, name: str) -> bool:
    """Whether a class has this attribute from an algorithm of the library."""
    owner = next((base for base in cls.__mro__ if name in vars(base)), object)
    return owner.__module__.startswith("gossip.algorithms.")


@dataclass(frozen=True)
class RandomWalk(Walk, Algorithm):
    """Random-walk SGD: a model is passed from worker to worker with the probabilities in W, in one message per round.

    .. math:: x ← x − \\frac{η}{n π_i} g_i(x), \\quad P(i → j) = (1 − p) W_{ji} + p/n

    This is the step of the model x that is at worker i. π is the stationary distribution of the walk, so the gradients' weights
    compensate for workers that are visited more often. With `graphs.metropolis` weights (the Metropolis–Hastings walk), π = 1/n
    and the weights are 1. With W = `graphs.by_samples(topology, L).t()`, workers are visited in proportion to their L, which is
    importance sampling.

    Models that arrive at the same worker continue from their average. A worker without a model is idle, and keeps the last model
    that it has seen. With a constant η, the model fluctuates around the optimum at a distance of order √η. A message is one
    model. A round has one gradient and at most one message for each walking model. The method does not support overlap.

    Args:
        optimizer: a factory of the local optimizer.
        models: the number of walks, which start at evenly spaced workers.
        jump: p, the probability of a jump to any worker, which needs links between all.

    >>> import gossip, graphs
    >>> b = torch.tensor([[1.0], [2.0], [4.0], [9.0]])                           # f_i(x) = (x − b_i)² / 2, optimum 4
    >>> run = gossip.simulate(lambda x, i, _: x - b[i], RandomWalk(), graphs.path(4), 500, x0=torch.zeros(1))
    >>> means = [float(r.model) for r in run]                                    # it wanders about 4
    >>> abs(sum(means) / len(means) - 4) < 0.5
    True
    """

    optimizer: OptimizerFactory = sgd
    models: int = 1
    jump: float = 0.0

    lends = True
    requires = frozenset({"column_stochastic", "nonnegative", "static", "contractive"})  # weights are probabilities

    def __post_init__(self) -> None:
        whole("models", self.models, 1)
        within("jump", self.jump, 0, 1)

    def rate(self, W: Tensor) -> None:
        """None, because the models are passed on and not averaged."""

    def init(self, x: Tensor, net: Network) -> State:
        n, weight = net.n, x.new_ones(len(x), 1)
        if not net.schedule.doubly_stochastic:
            pi = stationary((1 - self.jump) * net.schedule(0).to_dense() + self.jump / n)
            weight.div_(n * pi[net.workers, None].to(x))
        at = tuple(torch.tensor(k * n // self.models) for k in range(self.models))
        return State(x, has_model(at, net, x), weight, torch.zeros_like(x), at, LocalOptimizer(self.optimizer, x))

    def select_model_rows(self, state: State) -> Tensor:
        """The workers that have a model."""
        return state.here[:, 0] > 0

    def compute(self, state: State, grad: Gradient) -> State:
        g, active = grad(state.x), state.here[:, 0] > 0
        state.r.zero_()[active] = g[active] * state.weight[active]
        step(state.opt, state.x, state.r, active)
        return state

    def send(self, state: State, net: Network) -> None:
        n, before = net.n, tuple(map(int, state.at))
        draws = rng.uniform(rng.key(net.seed, "walk", net.round)[None], 2 * self.models).view(2, -1)
        for at, jumps, u in zip(state.at, *draws):
            at.fill_(int(u * n if jumps < self.jump else next_worker(net, at, u)))
        net.follow(moves(before, tuple(map(int, state.at)), n))
        net.send(state.x)

    def receive(self, state: State, net: Network) -> State:
        net.receive(state.x)
        state.here.copy_(has_model(state.at, net, state.x))
        return state


def step(opt: Any, x: Tensor, g: Tensor, active: Tensor) -> None:
    """One step of the `active` rows (m,) along g. The others and their buffers stay.

    If the momentum of workers that wait for a model faded, those that it leaves for longer would count less.
    """
    if active.all():
        opt.step(x, g)
        return
    moved, waiting = x.clone(), ~active
    kept = {name: buffer[waiting] for name, buffer in opt.tensors.items() if buffer.ndim == 2}
    opt.step(moved, g)
    x[active] = moved[active]
    if kept:
        opt.load({name: opt.tensors[name].index_put_((waiting,), old) for name, old in kept.items()}, opt.plain)


def next_worker(net: Network, at: Tensor, u: Tensor) -> int:
    """The next worker of a model at worker `at`, drawn by W's column with the uniform number `u`."""
    cumulative = net.schedule(net.round).select(1, int(at)).to_dense().cumsum(0)
    return int(torch.searchsorted(cumulative, u * cumulative[-1], right=True))


def has_model(at: tuple[Tensor, ...], net: Network, like: Tensor) -> Tensor:
    """(m, 1): 1 at workers that have a model, else 0."""
    return torch.isin(net.workers, torch.stack(at))[:, None].to(like)


@lru_cache(maxsize=4096)
def moves(before: tuple[int, ...], after: tuple[int, ...], n: int) -> Tensor:
    """W of a round in which models move from workers `before` to `after`: the mean of the arriving models, else the own one."""
    to, own = torch.tensor(after), torch.tensor(sorted({*range(n)} - {*after}), dtype=torch.int64)
    share = torch.cat((torch.ones(len(own)), 1 / torch.bincount(to)[to]))
    return matrix(torch.cat((own, to)), torch.cat((own, torch.tensor(before))), share, n)
