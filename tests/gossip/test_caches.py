"""No cache serves an old result for an object that has changed in place."""

from dataclasses import dataclass
from typing import Any

import pytest
import torch

import gossip
import graphs
from gossip.planning.slowdown import lag
from gossip.utils.caching import cache_by_value


def pair(k):
    W, (i, j) = torch.eye(3, dtype=torch.float64), (k % 3, (k + 1) % 3)
    W[i, i] = W[j, j] = W[i, j] = W[j, i] = 0.5
    return W


WRITES = {
    "copy_": lambda W, new: W.copy_(new),
    "data": lambda W, new: W.data.copy_(new),
    "numpy": lambda W, new: W.numpy().__setitem__(..., new.numpy()),
    "sparse": lambda W, new: W.copy_(new.to_sparse()),
}
START = torch.tensor([[0.0], [3.0], [6.0]], dtype=torch.float64)


@pytest.mark.parametrize("write", WRITES)
@pytest.mark.parametrize("by", ["follow", "schedule"])
def test_mixing_uses_current_values_of_matrix_modified_in_place(write, by):
    W, x, wanted = pair(0).to_sparse() if write == "sparse" else pair(0), START.clone(), START

    def make(k):
        WRITES[write](W, pair(k))
        return W

    net = gossip.Network(graphs.Schedule(3, make, 3) if by == "schedule" else graphs.as_schedule(graphs.complete(3)))
    for k in range(7):
        net.begin(k)
        if by == "follow":
            net.follow(make(k))
        net.mix(x)
        wanted = pair(k) @ wanted
    assert torch.equal(x, wanted)


def test_an_unchanged_matrix_is_compiled_once():
    net, W = gossip.Network(graphs.as_schedule(graphs.complete(3))), pair(0)
    plans = [net.follow(W) or net.plan for _ in range(2)]
    assert plans[0] is plans[1]


def test_simulated_time_follows_matrix_modified_in_place():
    def seconds(W):
        class Pairs(gossip.DPSGD):
            def send(self, state, net):
                net.follow(pair(net.round) if W is None else W.copy_(pair(net.round)))
                net.send(state.x)

        cost = gossip.Cost(links=gossip.Links(latency=torch.tensor([[0, 1, 9], [1, 0, 4], [9, 4, 0.0]])))
        *_, last = gossip.simulate(lambda x, *_: x, Pairs(), graphs.complete(3), 5, x0=START, cost=cost, every=5)
        return last.seconds

    assert seconds(pair(0)) == seconds(None)


class Mine:
    gamma = 0.05

    def __init__(self, ratio):
        self.ratio = ratio

    def __call__(self, x, keys):
        return gossip.TopK(self.ratio)(x, keys)

    def delta(self, d):
        return gossip.TopK(self.ratio).delta(d)


def test_the_probe_and_the_planner_see_a_changed_compressor():
    ring, mine = graphs.as_schedule(graphs.ring(8)), Mine(0.9)

    def ask(compressor):
        choco = gossip.Choco(compressor=compressor, gamma=1.0)
        return gossip.step_size.search.stable(choco, ring, 40, 200), lag(ring, compressor)

    before = ask(mine)
    mine.ratio = 0.05
    assert ask(mine) == ask(Mine(0.05))
    assert before[0] != ask(mine)[0]


@dataclass(frozen=True)
class Frozen:
    inner: Any


class Plain(Frozen):
    pass


@pytest.mark.parametrize(
    ("value", "calls"),
    [(gossip.Choco(), 1), (gossip.DiLoCo(), 1), (Frozen([1]), 1), (Frozen(Mine(1)), 2), (Plain(1), 2), (pair, 2)],
)
def test_cache_by_value_skips_arguments_that_can_change_undetected(value, calls):
    seen = []
    cached = cache_by_value(4)(seen.append)
    cached(value), cached(value)
    assert len(seen) == calls
