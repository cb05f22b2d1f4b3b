"""The shortcuts for many workers give the results of the long ways, and need no tables of n × n."""

import dataclasses
import math
import pickle

import numpy as np
import pytest
import torch
from matplotlib.figure import Figure

import gossip
import graphs
from gossip.algorithms.federated import fedavg
from gossip.cost import _ring, exchange, links
from gossip.cost.cards import Cards
from graphs.mixing import random_schedules, schedules

N = 80
LINKS = {
    "wan": gossip.Links(1e-2, nic=12.5e6, per_message=1e-4),
    "no latency": gossip.Links(nic=12.5e6),
    "no cards": gossip.Links(1e-4, bandwidth=1e6),
    "two levels": gossip.two_level(N),
    "latencies": gossip.Links(np.random.default_rng(0).random((N, N)) / 100, nic=1e6),
    "slow sender": gossip.Links(1e-4, nic=[1e5] + [1e7] * (N - 1), nic_in=1e7),
    "slow receivers": gossip.Links(1e-4, nic=1e7, nic_in=1e5),
    "handshake": gossip.Links(1e-2, nic=12.5e6, handshake=True),
    "half duplex": gossip.Links(1e-4, nic=1e6, full_duplex=False),
    "burst": gossip.Links(1e-4, nic=1e6, burst=1e3),
}


def count_calls(monkeypatch, owner, name):
    calls, original = [], getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *args: calls.append(args) or original(*args))
    return calls


@pytest.mark.parametrize("name", LINKS)
@pytest.mark.parametrize("work", [gossip.work.Constant(0.1), gossip.work.Exponential(0.1)])
@pytest.mark.parametrize("steps", [N - 1, 2 * N - 2])
def test_ring_in_closed_form_equals_its_steps(name, work, steps, monkeypatch):
    def clocks(few):
        monkeypatch.setattr(_ring, "_FEW", few)
        timeline = gossip.Timeline(gossip.Cost(work, LINKS[name]), N)
        for k in range(3):
            timeline._collectives._only_rings = True
            timeline.round(k, torch.eye(N), gossip.Sent(np.random.default_rng(k).choice([4e3, 4.1e3, 9e3], N), steps))
            timeline.only([worker for worker in range(N) if worker != 5 + k])
        return timeline.state_dict()

    skips = count_calls(monkeypatch, _ring, "_skip")
    torch.testing.assert_close(clocks(0), clocks(math.inf), rtol=1e-11, atol=1e-13)
    assert bool(skips) == (name not in ("slow receivers", "handshake", "half duplex", "burst"))


@pytest.mark.parametrize("name", ["wan", "two levels"])
@pytest.mark.parametrize("graph", [graphs.ring, graphs.exponential])
def test_gossip_after_a_ring_in_closed_form(name, graph, monkeypatch):
    def clocks(few):
        monkeypatch.setattr(_ring, "_FEW", few)
        timeline = gossip.Timeline(gossip.Cost(gossip.work.Constant(0.01), LINKS[name]), N)
        for k in range(6):
            timeline.round(k, graphs.uniform(graph(N)), gossip.Sent(4e5) if k % 2 else gossip.Sent(4e5 / N, 2 * N - 2))
        return timeline.clock

    torch.testing.assert_close(clocks(0), clocks(math.inf), rtol=1e-11, atol=0)


@pytest.mark.parametrize("algorithm", [gossip.AllReduce(), gossip.DiLoCo()])
def test_all_reduce_in_a_data_centre_takes_the_closed_form(algorithm, monkeypatch):
    def seconds():
        cost = gossip.Cost(gossip.work.Exponential(1e-3), LINKS["two levels"])
        *_, last = gossip.simulate(lambda x, *_: x, algorithm, graphs.ring(N), 3, x0=torch.ones(999), cost=cost)
        return last.seconds

    skips = count_calls(monkeypatch, _ring, "_skip")
    found = seconds()
    monkeypatch.setattr(_ring, "_FEW", math.inf)
    assert (found, len(skips)) == (pytest.approx(seconds(), rel=1e-11), 3)


def test_ring_queues_at_a_card_that_is_still_busy():
    ring = gossip.Timeline(gossip.Cost(links=gossip.Links(nic=1e6)), N)._collectives._exchange(
        np.arange(N), np.roll(np.arange(N), -1)
    )
    size = np.where(np.arange(N) == 0, 9e3, 1e3)
    busy = np.where(np.arange(2 * N) == N + 1, 1.0, 0.0)  # worker 1 cannot receive for a second
    found, expected = (_ring.time_ring(ring, np.zeros(N), size, busy.copy(), 2 * N, skips) for skips in (True, False))
    np.testing.assert_allclose(found, expected, rtol=1e-11)


def test_cards_of_a_hub_are_timed_apart(monkeypatch):
    cost = gossip.Cost(gossip.work.Exponential(0.1), gossip.Links(1e-2, nic=1e6, crowding=0.1))
    tables = count_calls(monkeypatch, Cards, "__init__")
    seconds = gossip.seconds_per_round(cost, graphs.star(300), 1e3, rounds=4)
    assert sum(cards.place.size for cards, *_ in tables) == 4 * 299
    monkeypatch.setattr(exchange, "UnevenCards", Cards)
    assert seconds == pytest.approx(gossip.seconds_per_round(cost, graphs.star(300), 1e3, rounds=4), rel=1e-12)


@pytest.mark.parametrize("per_host", [1, 8])
@pytest.mark.parametrize("clock", [None, gossip.Asynchronous()])
def test_two_levels_need_no_tables(clock, per_host, monkeypatch):
    def seconds(of):
        cost = gossip.Cost(gossip.work.Exponential(1e-5), of)
        *_, last = gossip.simulate(
            lambda x, *_: x, gossip.DPSGD(), graphs.ring(20), 3, x0=torch.ones(999), cost=cost, clock=clock
        )
        return last.seconds

    dense = gossip.two_level(20, per_host)
    monkeypatch.setattr(links, "_FEW", 0)
    lazy = pickle.loads(pickle.dumps(gossip.two_level(20, per_host)))
    assert seconds(lazy) == seconds(dense) > 0
    assert not vars(lazy).keys() & {"latency", "bandwidth", "tables"}
    assert torch.equal(lazy.latency, dense.latency)
    assert seconds(dataclasses.replace(lazy, latency=1.0)) == seconds(dataclasses.replace(dense, latency=1.0)) > 1
    for table in ("latency", "bandwidth"):
        edited = gossip.two_level(20, per_host)
        getattr(edited, table)[:] = 1.0
        assert seconds(edited) == seconds(dataclasses.replace(dense, **{table: getattr(edited, table)})) > 1
    with pytest.raises(ValueError, match="latency must be >= 0"):
        gossip.two_level(20, far=-1)


WRAPPERS = [lambda s: s, graphs.lazy, lambda s: graphs.every(2, s), lambda s: graphs.drop(0.1, s)]


@pytest.mark.parametrize("wrap", WRAPPERS)
@pytest.mark.parametrize("make", [graphs.pairwise, lambda topology: graphs.participation(topology, 3)])
def test_start_builds_few_rounds_and_finds_the_properties_of_all(make, wrap, monkeypatch):
    for topology in (graphs.ring(6), graphs.from_edges([(0, 1), (2, 3)])):
        declared = wrap(make(topology))
        examined = dataclasses.replace(declared)
        for name in ("doubly_stochastic", "symmetric", "nonnegative", "static", "contractive"):
            assert declared.offence(name) == examined.offence(name)
    built = count_calls(monkeypatch, random_schedules, "stream_of_round")
    list(gossip.simulate(lambda x, *_: x, gossip.DPSGD(), wrap(make(graphs.complete(40))), 3, x0=torch.ones(2)))
    assert len(built) <= 64


def test_own_horizon_is_examined_whole_and_announced(monkeypatch, caplog):
    monkeypatch.setattr(schedules, "SLOW", 0.0)
    pairs = graphs.pairwise(graphs.ring(4))
    own = dataclasses.replace(pairs, make=lambda k: pairs(k) * (1 + (k == 199)), horizon=200)
    assert "W(199)" in own.offence("row_stochastic")
    assert "Examining all 200 rounds" in caplog.text


@pytest.mark.parametrize("weights", [graphs.push, graphs.pull])
def test_push_pull_follows_its_formula_without_slots(weights, monkeypatch):
    monkeypatch.delattr(gossip.Network, "receive_each")
    topology = graphs.barabasi_albert(N, 2)
    R, C = graphs.pull(topology).to_dense(), graphs.push(topology).to_dense()
    b = torch.arange(2.0 * N).double().view(N, 2)
    algorithm = gossip.PushPull(lambda parameters: torch.optim.SGD(parameters, 0.1))
    *_, last = gossip.simulate(lambda x, *_: x - b, algorithm, weights(topology), 5, x0=0 * b)
    x = y = g = 0 * b
    for _ in range(5):
        y, g = C @ y + x - b - g, x - b
        x = R @ (x - 0.1 * y)
    torch.testing.assert_close(last.x, x, rtol=1e-12, atol=0)


def test_fedavg_joins_its_hops_only_for_buffers(monkeypatch):
    made = count_calls(monkeypatch, fedavg, "matrix")
    fedavg._transfer_matrix.cache_clear()
    list(gossip.simulate(lambda x, *_: x, gossip.FedAvg(), graphs.ring(N), 2, x0=torch.ones(2), cost=gossip.Cost()))
    assert max(len(rows) for rows, *_ in made) < 2 * N


def test_robust_gossip_is_checked_on_the_edges():
    schedule = graphs.as_schedule(graphs.ring(200_000))  # its dense matrix has 320 GB
    with pytest.raises(gossip.Incompatible, match="worker 0 has 2 neighbours"):
        gossip.RobustGossip().check(schedule)


def test_many_one_way_edges_are_one_collection_on_request():
    topology = graphs.exponential(100)
    assert len(graphs.draw(topology, ax=Figure().subplots()).patches) == topology.messages
    ax = graphs.draw(topology, ax=Figure().subplots(), arrows=False)
    assert not ax.patches
    assert len(ax.collections[0].get_segments()) == topology.messages
