"""Routed links: paths, shared lines on both clocks, cuts, and the agreement with a simulation of packets."""

import math

import numpy as np
import pytest
import torch

import gossip
import graphs
from gossip.clocks.asynchronous.events import EventQueue, Graph
from gossip.cost.exchange import TimedExchange, free_cards
from gossip.faults import Cut, Kill
from gossip.network.collectives import plan_sum
from tests.packets import simulate_packets

RATE = 12.5e6
NETWORKS = {"geant": (graphs.geant(2012), None), "ring": (graphs.ring(16), 0.01)}


def instant(links, **options):
    return gossip.Cost(gossip.work.Constant(0.0), links, **options)


def clock(links, steps):
    """`simulate_packets` by the product's clock."""
    cost, time = instant(links), np.zeros(links.n)
    busy = free_cards(cost, links.n)
    for seconds, messages in steps:
        source, target, size = map(np.array, zip(*messages))
        time = TimedExchange(cost, links.n, source, target).by_edge(time + seconds, size, busy)
    return time


def run(algorithm, topology, cost, rounds=6, **options):
    x0 = torch.randn(topology.n, 4000, generator=torch.Generator().manual_seed(0))
    gradient = lambda x, workers, step: x - x0[workers]  # noqa: E731
    *_, last = gossip.simulate(gradient, algorithm, topology, rounds, x0=torch.zeros(4000), cost=cost, **options)
    return last


def test_routing_minimizes_latency_and_breaks_ties_by_bandwidth():
    ring = graphs.ring(4)
    slow = {(0, 1): 0.5, (1, 2): 0.1, (2, 3): 0.1, (3, 0): 0.1}
    assert gossip.routed(ring, RATE, slow).lines.path(0, 1) == [0, 3, 2, 1]
    assert gossip.routed(ring, RATE, slow | {(0, 1): 0.3}).lines.path(0, 1) == [0, 1]
    rates = {(0, 1): 1e3, (1, 2): 1e6, (2, 3): 1e6, (3, 0): 1e6}
    assert gossip.routed(ring, rates, 0.1).lines.path(0, 2) == [0, 3, 2]


def test_routing_balances_load_on_hypercube():
    lines = gossip.routed(graphs.hypercube(n=16), 1.0).lines
    source, target = np.nonzero(~np.eye(16, dtype=bool))
    assert set(lines.time_busiest(source, target, np.ones(240))[1]) == {8.0}


@pytest.mark.parametrize("size", [100.0, 1e6])
def test_single_message_time_matches_formula(size):
    links = gossip.routed(graphs.path(4), 1e6, 0.01)
    expected = 0.03 + size / 1e6 + 2 * min(size, 1500) / 1e6
    assert links.message(0, 3, size) == pytest.approx(expected)
    assert clock(links, [(0.0, [(0, 3, size)])])[3] == pytest.approx(expected)


@pytest.mark.parametrize(("late", "end"), [(0.0, 2.0), (0.5, 2.0), (10.0, 1.0)])
def test_later_message_uses_remaining_link_capacity(late, end):
    links, first = gossip.routed(graphs.path(4), 1e6), np.array([0.0, late, 0.0, 0.0])
    assert clock(links, [(first, [(1, 2, 1e6)]), (0.0, [(0, 3, 1e6)])])[3] == pytest.approx(end, rel=0.01)


@pytest.mark.parametrize("size", [1e3, 6e4, 4e6])
@pytest.mark.parametrize("pattern", ["lines", "overlay", "stragglers", "doubling", "direct"])
@pytest.mark.parametrize("network", NETWORKS)
def test_timing_is_within_25_percent_of_packet_simulation(network, pattern, size):
    topology, latency = NETWORKS[network]
    links, n = gossip.routed(topology, RATE, latency), topology.n
    if pattern in ("doubling", "direct"):
        plan = plan_sum(pattern, n, int(size), 1)
        steps = [(np.zeros(n), list(zip(s.source, s.target, s.stop - s.start))) for s in plan]
    else:
        graph = topology if pattern == "lines" else graphs.random_regular(n, 4)
        work = np.random.RandomState(0).exponential(3 * size / RATE * (pattern == "stragglers"), (3, n))
        steps = [(seconds, [(i, j, size) for i, j in graph.edge_index.T.tolist()]) for seconds in work]
    packet = max(1500, steps[0][1][0][2] / 12)
    assert clock(links, steps).max() == pytest.approx(max(simulate_packets(links.lines, steps, packet)), rel=0.25)


def test_direct_all_reduce_on_geant_is_limited_by_busiest_link():
    geant = graphs.geant(2012)
    seconds = gossip.seconds_per_round(instant(gossip.routed(geant, RATE)), geant, 4e6, 2, all_reduce="direct")
    assert seconds == pytest.approx(3.06, rel=0.02)


def test_server_is_placed_at_the_best_node():
    star = graphs.star(6)
    cost = instant(gossip.routed(star, 1e6), average="server")
    assert gossip.seconds_per_round(cost, star, 1e6, 2, all_reduce=True) == pytest.approx(2.0)


def test_cycle_time_accounts_for_shared_links():
    links = gossip.routed(graphs.path(4), 1e6)
    assert graphs.cycle_time(graphs.complete(4), links, 1e6) == pytest.approx(4.0)


def test_timeline_state_dict_restores_link_reservations():
    cost = gossip.Cost(gossip.work.Slow(gossip.work.Constant(0.1), 30, (0,)), gossip.routed(graphs.path(8), 1e6))
    W, whole, resumed = graphs.metropolis(graphs.ring(8)), gossip.Timeline(cost, 8), gossip.Timeline(cost, 8)
    whole.round(0, W, gossip.Sent(1e6))
    resumed.load_state_dict(whole.state_dict())
    for timeline in (whole, resumed):
        timeline.round(1, W, gossip.Sent(1e6))
    assert torch.equal(whole.clock, resumed.clock)


@pytest.mark.parametrize("options", [{"meet": "server"}, {}, {"wait": False}, {"modes": lambda *_: "synchronous"}])
def test_asynchronous_clock_models_link_contention_and_resumes(options):
    links = gossip.routed(graphs.path(6), 1e6)

    def start(links):
        cost = gossip.Cost(gossip.work.Constant(0.1), links)
        return EventQueue(Graph(graphs.as_schedule(graphs.complete(6))), cost, size=1e6, **options)

    def mix(queue, count):
        while count > 0:
            count -= sum(len(event.mixing) for event in queue.advance() if event.mixing != (0,))
        return queue.time

    shared, resumed = start(links), start(links)
    assert mix(shared, 60) > 1.5 * mix(start(gossip.Links(bandwidth=1e6)), 60)
    resumed.load_state_dict(shared.state_dict())
    assert mix(resumed, 20) == mix(shared, 20)


def diloco():
    return gossip.DiLoCo(compressor=gossip.NearestRounding(bits=4))


def test_rerouting_around_failed_link_costs_time_while_it_is_down():
    ring = graphs.ring(8)
    cost = instant(gossip.routed(ring, 1e6, 0.01))
    intact, short, long = (run(diloco(), ring, cost, faults=f) for f in (None, Cut((0, 1), 2, 3), Cut((0, 1), 2, 5)))
    assert intact.seconds < short.seconds < long.seconds
    assert torch.equal(intact.x, long.x)


def test_algorithm_unaffected_by_link_failure_logs_a_notice(caplog):
    ring = graphs.ring(8)
    cut = run(diloco(), ring, None, faults=Cut((0, 1), 2, 4))
    assert "DiLoCo is not affected by the cut of link (0, 1)" in caplog.text
    assert torch.equal(cut.x, run(diloco(), ring, None).x)


def test_only_gossip_along_physical_links_survives_network_partition():
    path = graphs.path(4)
    cost, cut = instant(gossip.routed(path, 1e6)), Cut((1, 2), 2, 4)
    choco = gossip.Choco(compressor=gossip.TopK(0.1), gamma=0.1)
    assert 0 < run(choco, path, cost, faults=cut).seconds < math.inf
    for algorithm, graph in ((diloco(), path), (choco, graphs.ring(4))):
        with pytest.raises(gossip.Incompatible, match="2 pieces"):
            run(algorithm, graph, cost, faults=cut)


@pytest.mark.parametrize("average", ["fastest", "server"])
def test_node_of_dead_worker_still_forwards_traffic(average):
    cost = instant(gossip.routed(graphs.path(4), 1e6, 0.1), average=average)
    assert 6 * 0.3 < run(gossip.AllReduce(), graphs.ring(4), cost, faults=Kill(1, round=1)).seconds < math.inf


def test_link_file_converts_km_and_mbps_to_latency_and_bandwidth(tmp_path):
    (tmp_path / "lines.csv").write_text("source,target,length_km,bandwidth_Mbps\nA,B,200,8\nB,C,400,80\n")
    lines = gossip.routed(tmp_path / "lines.csv").lines
    assert lines.latency.tolist() == [1e-3, 1e-3, 2e-3, 2e-3]
    assert lines.bandwidth.tolist() == [1e6, 1e6, 1e7, 1e7]


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: gossip.routed(graphs.from_edges([(0, 1), (2, 3)]), RATE), "2 components"),
        (lambda: gossip.routed(graphs.ring(4)), "bandwidth of the network's links is unknown"),
        (lambda: gossip.routed(graphs.path(3), {(0, 1): RATE}), "site 1 to 2 has no bandwidth"),
        (lambda: gossip.routed(graphs.path(3), {(0, 2): RATE}), "not a link of the network"),
        (lambda: gossip.routed(graphs.path(3), RATE, -1), "latency of -1"),
        (lambda: gossip.Timeline(instant(gossip.routed(graphs.ring(8), RATE)), 4), "8 sites"),
    ],
)
def test_invalid_networks_raise(make, message):
    with pytest.raises(ValueError, match=message):
        make()
