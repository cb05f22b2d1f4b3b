"""A round of every algorithm without its gradients, against the fewest passes over memory that its formula needs.

n = 64 workers of 10⁵ numbers, uncompressed. A pass reads or writes n rows, so a copy of them is two. The fewest are one for the
gradient, and for each leaf of the state one to read it and one to write it if it changes. A leaf whose content does not matter is
a buffer, and needs none; but models that are made for the gradient alone (x / w) must be written. `TWICE` has what is read again
because a norm or a product of whole rows must be known first.

What a pass takes is measured by adding 1 in place to numbers that do not fit the cache: one read and one write of each.

Two algorithms also compute for longer than the memory takes. `ARITHMETIC` has this part alone, and its time is added to that of
the passes. If a formula has several terms, only a compiled loop can reach the goal, because each operation of torch reads and
writes all its rows.
"""

from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor

import gossip
import graphs
from gossip.clocks.rounds import Rounds
from gossip.state import tree
from gossip.state.heap import keep_freed_memory
from tests.support.placed import needed
from tests.support.variants import ALGORITHMS, accepts, fields

from .harness import Row, at_most, seconds, side_by_side

N, D = 64, 100_000
PASSES = 8  # over n rows, of which the unit consists: 100 MB, more than caches hold
TWICE = {
    gossip.ClippedGossip: 2,  # x is written by the step, and read again once its distances to the neighbours are known
    gossip.Decor: 1,  # g, clipped by its norm
    gossip.PrivateSGD: 1,  # the same
    gossip.PowerGossip: 2,  # x, once its products with the directions are known
    gossip.PowerSGD: 4,  # e is read for P, again for Q once P is averaged, and then read and written
    gossip.RobustGossip: 6,  # the models of six neighbours, which lie too far apart for the cache
    gossip.QGAdam: 3,  # x is written by the exchange; x and the last models are read again once the norm of the move is known
}


def products(x: Tensor, scratch: Tensor) -> None:
    """DeMo's two products, to the coefficients of 64 cosines and back, of which only the time matters."""
    torch.mm(x.view(-1, 64), torch.eye(64), out=scratch.view(-1, 64))
    torch.mm(scratch.view(-1, 64), torch.eye(64), out=x.view(-1, 64))


def rounded(x: Tensor, scratch: Tensor) -> None:
    """Moniqua's rounding at random, and the numbers that are read from it; the group `compress` has more on quantisers."""
    scratch.copy_(gossip.Moniqua(8.0)(x, torch.zeros(len(x), dtype=torch.int64)).dense())


ARITHMETIC = {gossip.DeMo: products, gossip.MoniquaSGD: rounded}


def schedules() -> list[graphs.Schedule]:
    """The first that an algorithm accepts is its own."""
    given = [graphs.ring(N), graphs.relay_tree(N), graphs.one_peer_exponential(N)]
    push = graphs.static(graphs.push(graphs.exponential(N)))
    return [*map(graphs.as_schedule, given), push]


def fewest(algorithm: Any, schedule: graphs.Schedule, d: int = 256) -> float:
    """Passes that the formula needs, found on short rows: what changes in a round, and what matters to it."""
    generator = torch.Generator().manual_seed(0)
    gradients = 0.1 * torch.randn(6, N, d, generator=generator)
    algorithm, net = gossip.prepare(algorithm, schedule, d), gossip.Network(schedule)
    everyone, start = torch.arange(N), 0.1 * torch.randn(N, d, generator=generator)
    state = algorithm.init(start, net)

    def after(state: Any, step: int) -> dict[str, Tensor]:
        run = Rounds(algorithm, net, state, steps=step)
        run.step(lambda x: gradients[step])
        return tree.leaves(run.state)

    for step in range(5):  # what begins with the first rounds is there then
        after(state, step)
    before, new = tree.leaves(tree.take(state, everyone)), after(tree.take(state, everyone), 5)
    passes = 1.0
    for name, leaf in before.items():
        size = leaf.numel() / start.numel()
        if size < 0.5 or not leaf.is_floating_point():
            continue
        spoilt = tree.take(state, everyone)
        tree.leaves(spoilt)[name].fill_(0.25)
        models = algorithm.params(spoilt) is tree.leaves(spoilt)[name]
        matters = any(not torch.equal(new[k], v) for k, v in after(spoilt, 5).items())
        passes += size * (matters + ((matters or models) and not torch.equal(new[name], leaf)))
    return passes + TWICE.get(type(algorithm), 0)


def started(algorithm: Any, schedule: graphs.Schedule) -> Callable[[], Any]:
    """A function that does a round."""
    x = 0.1 * torch.randn(N, D, generator=torch.Generator().manual_seed(0))
    g = torch.full_like(x, 1e-3)
    algorithm, net = gossip.prepare(algorithm, schedule, D), gossip.Network(schedule)
    rounds = gossip.lockstep(algorithm, lambda x, step: g, net, algorithm.init(x, net), 10**9)
    return torch.no_grad()(lambda: next(rounds))


def rows() -> Iterator[Row]:
    """A line for each algorithm that takes one of the schedules and needs no compressor."""
    torch.set_num_threads(1)
    keep_freed_memory()
    large, offered = torch.ones(PASSES // 2 * N, D), schedules()
    for cls in ALGORITHMS:
        plain = {"compressor": gossip.Identity()} if "compressor" in fields(cls) else {}
        algorithm = cls(**needed(cls), **plain)
        schedule = next((s for s in offered if accepts(algorithm, s)), None)
        if schedule is None:
            continue
        with torch.no_grad():
            passes = fewest(algorithm, schedule)
        round = started(algorithm, schedule)
        _, spent, unit = side_by_side(round, lambda: large.add_(1), pairs=3, at_least=0.05)
        needed_time, detail = passes * unit / PASSES, f"{passes:.3g} passes, {1e3 * spent:.3g} ms"
        if cls in ARITHMETIC:
            arithmetic = seconds(lambda cls=cls: ARITHMETIC[cls](large[:N], large[N : 2 * N]), 3)
            needed_time, detail = needed_time + arithmetic, f"{detail}, {1e3 * arithmetic:.3g} ms of arithmetic"
        ratio = spent / needed_time
        yield at_most(f"a round of {cls.__name__} without gradients", "fewest passes", ratio, 1.5, detail)
