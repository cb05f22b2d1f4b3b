"""Graphs designed for links: the literature's cycle times, what each design promises, and links that allow none."""

import itertools
import math

import numpy as np
import pytest
import torch

import graphs
from graphs import Links, cycle_time, design
from graphs.__main__ import main
from graphs.design.tours import christofides, improved
from graphs.design.trees import sekanina_circle
from tests.support import slow_unless
from tests.support.timing import at_most_lines

NAMES = ("spanning_tree", "bottleneck_tree", "ring", "two_level", "search")


def published(network, core=125e6, nic=1.25e9):
    """The links of Marfoq et al. 2020: 4 ms and 0.0085 ms a km, a line's bandwidth shared by the hops of a way."""
    return graphs.fibre(network, core, nic=nic, speed=1 / 0.0085e-3, start=0.004, shared=True)


def measured(n, seed=0, **more):
    draw = np.random.default_rng(seed)
    latency, bandwidth = draw.uniform(0.001, 0.1, (n, n)), draw.uniform(1e6, 1e8, (n, n))
    return Links(torch.from_numpy(latency), torch.from_numpy(bandwidth), **more)


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize(
    "links",
    [published(graphs.gaia()), slow_unless(False, measured(7, nic=1e7)), measured(7, nic=(1e6,) + 6 * (1e8,))],
)
def test_design_is_connected_and_keeps_host_names_and_distances(name, links):
    graph = getattr(design, name)(links, 1e6, 0.01)
    assert graph.connected
    assert graph.n == links.n
    assert graph.lengths is not None
    if links.underlay is not None:
        assert graph.names == links.underlay.names
        full = links.underlay.lengths.reshape(11, 10)
        assert all(
            km == full[i, j - (j > i)] for (i, j), km in zip(graph.edge_index.T.tolist(), graph.lengths.tolist())
        )


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("n", [1, 2, 3])
def test_designs_work_for_one_to_three_hosts(name, n):
    graph = getattr(design, name)(Links(0.01, nic=1e6), 1e6, n=n)
    assert (graph.n, graph.connected) == (n, True)


@pytest.mark.slow
def test_designs_work_with_zero_delays():
    for name in NAMES:
        assert getattr(design, name)(Links(), 0, n=5).connected


def trees(n):
    """All trees of n nodes, from their Prüfer codes."""
    import networkx as nx

    for code in itertools.product(range(n), repeat=n - 2):
        yield graphs.from_edges(list(nx.from_prufer_sequence(list(code)).edges()), n)


def test_spanning_tree_is_optimal_without_nic_limit_and_bottleneck_tree_near_optimal_with_it():
    links = measured(5, 3)
    best = min(cycle_time(tree, links, 1e6) for tree in trees(5))
    assert cycle_time(design.spanning_tree(links, 1e6), links, 1e6) == pytest.approx(best, rel=1e-12)
    links = measured(5, 3, nic=5e6)
    best = min(cycle_time(tree, links, 1e6) for tree in trees(5))
    assert cycle_time(design.bottleneck_tree(links, 1e6), links, 1e6) <= 1.2 * best


def test_designed_ring_is_within_five_percent_of_optimal():
    links = measured(6)
    for pipelined in (False, True):
        all_rings = (
            graphs.from_edges(list(zip((0, *order), (*order, 0))), directed=True)
            for order in itertools.permutations(range(1, 6))
        )
        best = min(cycle_time(ring, links, 1e6, pipelined=pipelined) for ring in all_rings)
        ours = cycle_time(design.ring(links, 1e6, pipelined=pipelined), links, 1e6, pipelined=pipelined)
        assert ours <= 1.05 * best


def test_christofides_meets_its_approximation_bound_and_local_search_does_not_worsen_it():
    draw = np.random.default_rng(0)
    for n in (4, 8):
        places = draw.random((n, 2))
        cost = np.linalg.norm(places[:, None] - places, axis=2)

        def length(tour, cost=cost):
            return cost[tour, np.roll(tour, -1)].sum()

        tour = christofides(cost)
        best = min(length(np.array([0, *order])) for order in itertools.permutations(range(1, n)))
        assert sorted(tour) == list(range(n))
        assert best <= length(improved(tour, cost)) + 1e-12 <= length(tour) + 2e-12 <= 1.5 * best + 3e-12


def test_neighbours_on_the_path_through_a_tree_are_at_most_three_edges_apart():
    import networkx as nx

    for seed in range(20):
        tree = nx.random_labeled_tree(30, seed=seed)
        circle = sekanina_circle(tree).tolist()
        assert sorted(circle) == list(range(30))
        assert max(nx.shortest_path_length(tree, a, b) for a, b in zip(circle, circle[1:] + circle[:1])) <= 3


def test_a_two_level_graph_has_one_edge_between_clusters():
    label = torch.tensor([0, 1, 2, 0, 1, 2, 0, 1, 2])
    latency = torch.where(label[:, None] == label, 0.001, 0.1)
    graph = design.two_level(Links(latency), 0, clusters=3)
    across = label[graph.source] != label[graph.target]
    assert int(across.sum()) == 6  # a ring of three, both ways
    assert graph.messages == 6 + 3 * 6


@pytest.mark.slow
def test_search_doubles_the_consensus_rate_of_other_designs():
    links = published(graphs.aws_na(), nic=12.5e6)
    rates = {
        name: design.consensus_rate(getattr(design, name)(links, 5.6e6, 0.025), links, 5.6e6, 0.025) for name in NAMES
    }
    assert rates["search"] > 2 * max(rate for name, rate in rates.items() if name != "search")


@pytest.mark.slow
def test_designed_matchings_and_matcha_are_at_least_as_fast_as_untuned_ones():
    links = published(graphs.gaia())
    schedule = design.matchings(links, 5.6e6)
    assert schedule.doubly_stochastic
    every = design.consensus_rate(graphs.matchings(graphs.gaia()), links, 5.6e6)
    assert design.consensus_rate(schedule, links, 5.6e6) >= every
    rates = [design.consensus_rate(design.matcha(links, 5.6e6, budget=b), links, 5.6e6) for b in (0.25, None)]
    assert rates[0] <= rates[1]


@pytest.mark.parametrize("name", [*NAMES, "matchings", "matcha"])
def test_designs_reject_disconnected_links_missing_n_and_nan_bytes(name):
    make, inf = getattr(design, name), math.inf
    apart = Links([[0, 1, inf, inf], [1, 0, inf, inf], [inf, inf, 0, 1], [inf, inf, 1, 0]])
    with pytest.raises(ValueError, match="hosts into 2 components: host 0 has no two-way connection to 2, 3"):
        make(apart, 1)
    with pytest.raises(ValueError, match=r"Pass n, for example n=8"):
        make(Links(0.1), 1)
    with pytest.raises(ValueError, match="bytes .* must be finite and >= 0, got nan"):
        make(Links(0.1), math.nan, n=4)


@pytest.mark.parametrize("name", [*NAMES, "matchings", "matcha"])
def test_one_way_links_allow_only_a_directed_ring(name):
    inf = math.inf
    links = Links([[0, 1, inf], [inf, 0, 1], [1, inf, 0]])
    if name == "ring":
        assert design.ring(links, 0).edge_index.T.tolist() == [[0, 1], [1, 2], [2, 0]]
    else:
        with pytest.raises(ValueError, match="host 0 has no two-way connection to 1, 2"):
            getattr(design, name)(links, 0)


def test_ring_avoids_missing_links_when_delays_are_zero():
    latency = torch.full((6, 6), math.inf)
    only = graphs.from_edges([(0, 2), (2, 4), (4, 1), (1, 3), (3, 5), (5, 0)])
    latency[only.source, only.target] = 0
    assert torch.equal(design.ring(Links(latency), 0, directed=False).edge_index, only.edge_index)


def test_undirected_ring_avoids_one_way_links():
    latency = torch.ones(5, 5)
    latency[0, 1] = latency[2, 3] = math.inf
    ring = design.ring(Links(latency), 0, directed=False)
    assert ring.connected
    assert not {(0, 1), (2, 3)} & set(map(tuple, ring.edge_index.T.tolist()))


@pytest.mark.parametrize(("make", "name"), [(design.search, "start"), (design.matcha, "along")])
def test_user_graph_must_connect_all_hosts_over_existing_links(make, name):
    for graph in (graphs.ring(5), graphs.from_edges([(0, 1)], n=4)):
        with pytest.raises(ValueError, match=f"{name} has {graph.n} workers"):
            make(Links(0.1), 0, n=4, **{name: graph})
    latency = torch.ones(4, 4)
    latency[0, 2] = math.inf
    with pytest.raises(ValueError, match="worker 0 sends to 2, to which there is no link"):
        make(Links(latency), 0, **{name: graphs.complete(4)})


@pytest.mark.slow
def test_a_hundred_hosts_take_a_bounded_number_of_steps():
    links = measured(100, nic=1e8)
    with at_most_lines(10_000_000):  # about three million are needed
        for name in NAMES[:4]:
            assert getattr(design, name)(links, 1e6).n == 100


@pytest.mark.slow
def test_the_command_compares_designs(tmp_path, capsys):
    figure = tmp_path / "map.png"
    words = ["design", "ring", "spanning_tree", "on=gaia", "bytes=5e6", "bandwidth=125e6", "--figure", str(figure)]
    assert main(words) == 0
    said = capsys.readouterr().out
    assert "ring by number" in said
    assert "São Paulo" in said
    assert figure.stat().st_size > 10_000


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["n=8", "bandwidth=0"], "bandwidth must be > 0 bytes per second, got 0"),
        (["latency=0.1"], "Pass n, for example n=8"),
        (["web", "n=8"], "Unknown graph design 'web'"),
        (
            ["ring", "n=4", "bytes=much"],
            "bytes must be a number or a table of numbers with rows of equal length, got 'much'",
        ),
        (
            ["ring", "n=4", "latency=[[0, 1], [1]]"],
            "latency must be a number or a table of numbers with rows of equal length, got [[0, 1], [1]]",
        ),
        (["ring", "on=gaia", "hop=-1"], "hop must be in [0, inf), got hop=-1"),
        (["ring", "on=gaia", "speed=0"], "speed must be in [1e-09, inf), got speed=0"),
        (["on=gaia", "hosts=3"], "no option 'hosts'"),
        (["links=links.txt", "n=4"], "hosts into 2 components"),
        (["links=nan.txt", "n=2"], "nan.txt, line 1: the latency 'nan' is not a number"),
    ],
)
def test_design_command_reports_invalid_arguments(words, said, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "links.txt").write_text("0 1 0.1 1e6\n2 3 0.1 1e6\n")
    (tmp_path / "nan.txt").write_text("0 1 nan 1e6\n")
    assert main(["design", *words]) == 2
    assert said in capsys.readouterr().out
