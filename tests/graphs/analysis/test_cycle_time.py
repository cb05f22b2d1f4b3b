"""Cycle times: closed forms and invariants of max-plus systems, Karp's algorithm, and the simulated timeline."""

import math

import numpy as np
import pytest
import torch

import gossip
import graphs
from experiments.studies.published import designed_graphs
from gossip.cost.timeline import Sent, Timeline
from graphs import Links, cycle_time
from graphs.analysis.max_plus import howard


def karp(D):
    """The largest cycle mean of a strongly connected graph, from the longest walks of every length (Karp 1978)."""
    n = len(D)
    F = np.full((n + 1, n), -math.inf)
    F[0, 0] = 0
    for k in range(n):
        F[k + 1] = (F[k][:, None] + D).max(0)
    last = np.isfinite(F[n])
    means = (F[n, last] - F[:n, last]) / (n - np.arange(n))[:, None]
    return means.min(0).max()


def connected(draw, n, share):
    """A random digraph with a Hamiltonian circuit."""
    A = draw.random((n, n)) < share
    order = draw.permutation(n)
    A[order, np.roll(order, 1)] = True
    np.fill_diagonal(A, False)
    return graphs.from_adjacency(A)


def some_links(draw, n, **more):
    latency, bandwidth = draw.uniform(0, 0.1, (n, n)), draw.uniform(5, 50, (n, n))
    return Links(torch.from_numpy(latency), torch.from_numpy(bandwidth), **more)


def simulated(mixing, links, bytes, compute, overlap=False):
    """(n,) seconds a round on the timeline, over one turn of the circuit that decides, after 120 rounds."""
    schedule = graphs.as_schedule(graphs.uniform(mixing) if isinstance(mixing, graphs.Topology) else mixing)
    turn = len(graphs.rhythm(mixing, links, bytes, compute, overlap=overlap).workers)
    work = gossip.work.Constant(compute if isinstance(compute, float) else tuple(compute))
    timeline = gossip.Timeline(gossip.Cost(work, links), schedule.n, overlap=overlap)
    clocks = []
    for k in range(120 + turn):
        timeline.round(k, schedule(k), gossip.Sent(bytes))
        clocks.append(timeline.clock.clone())
    return ((clocks[-1] - clocks[-1 - turn]) / turn).numpy()


@pytest.mark.parametrize("whole", [True, False])
def test_howard_and_karp_agree(whole):
    draw = np.random.default_rng(0)
    for _ in range(100):
        n = int(draw.integers(1, 12))
        A = draw.random((n, n)) < draw.uniform(0.1, 1)
        order = draw.permutation(n)
        A[order, np.roll(order, 1)] = True
        D = np.where(A, draw.integers(0, 5, (n, n)) if whole else draw.random((n, n)), -math.inf)
        i, j = np.nonzero(A)
        tau, circuit, late = howard(i, j, D[i, j], n)
        assert tau == pytest.approx(karp(D), abs=1e-12)
        assert D[circuit, np.roll(circuit, -1)].mean() == pytest.approx(tau, abs=1e-12)
        assert (late[j] >= late[i] + D[i, j] - tau - 1e-11).all()  # the certificate: no circuit is longer


def test_simulated_round_time_converges_to_cycle_time():
    """Exactly, where no two messages share a card: there the timeline is the same max-plus system."""
    draw = np.random.default_rng(1)
    for more in ({}, {"per_message": 0.01}, {"handshake": True}, {"handshake": True, "per_message": 0.01}):
        n = int(draw.integers(3, 9))
        graph, links, compute = connected(draw, n, 0.3), some_links(draw, n, **more), draw.uniform(0, 0.2, n)
        for overlap in (False, True):
            tau = cycle_time(graph, links, 3.0, compute, overlap=overlap)
            assert simulated(graph, links, 3.0, compute, overlap) == pytest.approx(tau, abs=1e-9)


@pytest.mark.slow
def test_simulated_round_time_matches_cycle_time_with_shared_nics():
    for graph in (graphs.ring(6), graphs.star(6), graphs.ring(5, directed=True)):
        for more in ({}, {"crowding": 0.2}, {"burst": 5.0}, {"nic_in": 7.0}):
            links = Links(0.05, 30.0, **({"nic": 10.0} | more))
            assert simulated(graph, links, 3.0, 0.1) == pytest.approx(cycle_time(graph, links, 3.0, 0.1), abs=1e-9)


def test_the_timeline_is_never_slower_than_the_cycle_time():
    """Messages that come to a card one after the other are through sooner than the formula says."""
    draw = np.random.default_rng(2)
    for graph in (graphs.star(8), graphs.ring(8), connected(draw, 8, 0.3)):
        links, compute = some_links(draw, 8, nic=10.0), draw.uniform(0, 0.2, 8)
        tau = cycle_time(graph, links, 3.0, compute)
        assert 0.8 * tau < simulated(graph, links, 3.0, compute).max() < tau * 1.001


@pytest.mark.slow
@pytest.mark.parametrize("network", designed_graphs.NETWORKS)
def test_cycle_time_of_designed_graphs_matches_simulation(network):
    """On the networks of the literature; at 100 Mbit/s, messages in a spanning tree do not all meet at the cards."""
    bytes, compute = designed_graphs.TASKS["iNaturalist"]
    for nic, exact in ((1.25e9, ("spanning_tree", "bottleneck_tree")), (12.5e6, ())):
        links = designed_graphs.links(network, nic)
        for name in ("spanning_tree", "bottleneck_tree", "ring"):
            graph = getattr(graphs.design, name)(links, bytes, compute)
            tau, found = cycle_time(graph, links, bytes, compute), simulated(graph, links, bytes, compute).max()
            assert 0.978 * tau < found < 1.0001 * tau
            assert name not in exact or found == pytest.approx(tau, abs=1e-9)


def test_cycle_time_of_periodic_schedule_matches_simulation():
    draw = np.random.default_rng(3)
    schedule, links, compute = graphs.one_peer_exponential(6), some_links(draw, 6), draw.uniform(0, 0.2, 6)
    timeline = gossip.Timeline(gossip.Cost(gossip.work.Constant(tuple(compute)), links), 6)
    clocks = []
    for k in range(360):
        timeline.round(k, schedule(k), gossip.Sent(3.0))
        clocks.append(timeline.seconds)
    assert (clocks[-1] - clocks[-181]) / 180 == pytest.approx(cycle_time(schedule, links, 3.0, compute), abs=1e-9)


# -- closed forms and invariants -----------------------------------------------------------------------------------


def delay(links, bytes, compute, i, j):
    """Seconds from the start of i's round until j has its message, alone on the network."""
    return compute[i] + links.message(i, j, bytes)


def test_cycle_time_matches_closed_forms_on_ring_tree_and_pair():
    draw, n, M = np.random.default_rng(4), 7, 3.0
    links, c = some_links(draw, n), draw.uniform(0, 0.1, n)
    d = [[delay(links, M, c, i, j) for j in range(n)] for i in range(n)]
    circle = graphs.ring(n, directed=True)
    mean = sum(d[i][(i + 1) % n] for i in range(n)) / n
    assert cycle_time(circle, links, M, c, pipelined=True) == pytest.approx(mean, rel=1e-12)
    tree = graphs.tree(n)
    longest = max((d[i][j] + d[j][i]) / 2 for i, j in tree.edge_index.T.tolist())
    assert cycle_time(tree, links, M, c, pipelined=True) == pytest.approx(longest, rel=1e-12)
    pair = graphs.ring(2)
    assert cycle_time(pair, links, M, c[:2], pipelined=True) == pytest.approx((d[0][1] + d[1][0]) / 2, rel=1e-12)


@pytest.mark.parametrize("pipelined", [True, False])
def test_cycle_time_obeys_bounds_scaling_symmetry_and_monotonicity(pipelined):
    draw, M = np.random.default_rng(5), 3.0
    for _ in range(8):
        n = int(draw.integers(3, 9))
        graph, c = connected(draw, n, 0.3), draw.uniform(0, 0.1, n)
        latency, bandwidth = draw.uniform(0, 0.1, (n, n)), draw.uniform(5, 50, (n, n))
        up, down = draw.uniform(5, 20, (2, n))

        def tau(graph=graph, l=latency, B=bandwidth, N=up, M=M, c=c, into=down):  # noqa: E741
            links = Links(torch.from_numpy(l), torch.from_numpy(B), nic=tuple(N), nic_in=tuple(into))
            return cycle_time(graph, links, M, c, pipelined=pipelined)

        here = tau()
        assert here >= max(c)
        if not pipelined:
            assert here >= max(graph.out_degree.numpy() * M / up)
            assert here >= max(graph.in_degree.numpy() * M / down)
        doubled = tau(l=2 * latency, B=bandwidth / 2, N=up / 2, c=2 * c, into=down / 2)
        assert doubled == pytest.approx(2 * here, rel=1e-12)
        order = draw.permutation(n)
        swapped = graphs.from_edges(np.argsort(order)[graph.edge_index.numpy()].T, directed=True)
        moved = tau(
            swapped, latency[np.ix_(order, order)], bandwidth[np.ix_(order, order)], up[order], M, c[order], down[order]
        )
        assert moved == pytest.approx(here, rel=1e-12)
        back = graphs.from_edges(graph.edge_index.flip(0).T, directed=True)
        equal = np.full(n, 0.05)
        if pipelined:
            there = tau(c=equal)
            assert tau(back, latency.T, bandwidth.T, down, M, equal, up) == pytest.approx(there, rel=1e-12)
        assert min(tau(M=1.2 * M), tau(l=latency + 0.01), tau(c=c + 0.01)) >= here
        for e in range(graph.messages):
            less = graphs.from_edges(np.delete(graph.edge_index.numpy(), e, 1).T, n, directed=True)
            assert not less.connected or tau(less) <= here + 1e-12


def test_slow_link_determines_cycle_time_without_pipelining():
    links = Links(0.001, [[1, 1, 1], [1, 1, 1], [0.1, 1, 1]])  # 2 → 0 takes 10 s
    circle = graphs.ring(3, directed=True)
    assert cycle_time(circle, links, 1.0, pipelined=True) == pytest.approx(4.001)
    assert cycle_time(circle, links, 1.0) == pytest.approx(10.0)
    assert graphs.rhythm(circle, links, 1.0).workers == (2,)


@pytest.mark.parametrize(
    ("call", "said"),
    [
        (lambda: cycle_time(graphs.from_edges([(0, 1), (2, 3)]), Links(), 1), "2 components"),
        (lambda: cycle_time(graphs.ring(4), Links([[0, 1], [1, 0]]), 1), "describes only 2 workers"),
        (lambda: cycle_time(graphs.ring(4), Links(), -1.0), "bytes .* must be finite and >= 0, got -1.0"),
        (lambda: cycle_time(graphs.ring(4), Links(), 1.0, math.nan), "compute .* must be finite and >= 0, got nan"),
        (lambda: cycle_time(graphs.ring(4), Links(), 1.0, [1.0, 2.0]), r"compute .* got shape \(2,\)"),
        (lambda: cycle_time(graphs.ring(3), Links([[0, 1, math.inf], [1, 0, 1], [1, 1, 0]]), 1), "worker 0 sends to 2"),
        (lambda: Links(bandwidth=[[1, 1], [0, 1]]), "bandwidth must .*got 0.0 from worker 1 to 0"),
        (lambda: Links(latency=[[1, math.nan], [0, 1]]), "latency must .*got nan from worker 0 to 1"),
        (lambda: Links(nic=(1.0, 0.0)), r"nic=\(1.0, 0.0\)"),
    ],
)
def test_cycle_time_and_links_reject_invalid_arguments(call, said):
    with pytest.raises(ValueError, match=said):
        call()


def test_links_accept_torch_and_numpy_scalars():
    links = Links(latency=torch.tensor(0.5), bandwidth=np.float32(4.0))
    assert (links.message(0, 1, 2), links.n) == (1.0, None)


@pytest.mark.parametrize("shared", [False, True])
def test_fibre_has_no_links_between_disconnected_components(shared):
    parts = graphs.from_edges([(0, 1), (2, 3)], lengths=[100, 200])
    links = graphs.fibre(parts, 1e6, shared=shared)
    assert links.message(2, 3, 1e6) == pytest.approx(1.001)
    assert links.message(1, 2, 0) == math.inf


def test_links_require_a_nic_bandwidth_for_every_host():
    with pytest.raises(ValueError, match="nic has 1 entries, but hosts refers to host 1"):
        Links(hosts=[0, 0, 1], nic=[1e6])


def test_handshake_requires_reverse_links():
    inf, ring = math.inf, graphs.ring(3, directed=True)
    one_way = [[0, 1, inf], [inf, 0, 1], [1, inf, 0]]
    assert cycle_time(ring, Links(one_way), 0) == 1
    with pytest.raises(ValueError, match="worker 1 sends to 0, to which there is no link"):
        cycle_time(ring, Links(one_way, handshake=True), 0)


@pytest.mark.parametrize("more", [{}, {"handshake": True}, {"handshake": True, "per_message": 0.01}])
def test_server_time_matches_simulation(more):
    links = some_links(np.random.default_rng(1), 5, **more)
    timeline = Timeline(gossip.Cost(gossip.work.Constant(0.3), links), n=5)
    timeline.round(0, graphs.metropolis(graphs.complete(5)), Sent(2.0, steps=0))
    assert graphs.server_time(links, 2.0, 0.3) == pytest.approx(timeline.seconds, rel=1e-12)
