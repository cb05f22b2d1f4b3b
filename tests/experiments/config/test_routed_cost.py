"""`cost=routed`: where its network comes from, and that a plan keeps it."""

import numpy as np
import pytest

import gossip
import graphs
from experiments.planning.candidates import made_graphs
from experiments.planning.report import scaled
from experiments.planning.sources import fix_network
from experiments.runners.building import build
from gossip.planning.candidates import choices
from tests.support import configs
from tests.support.graph_files import speed, write_map


def lines_of(*options):
    return build(configs.config("task=quadratic", *options)).cost.links.lines


def test_physical_network_defaults_to_topology_and_can_be_overridden():
    assert lines_of("cost=routed", "n=9").topology == graphs.ring(9)
    assert lines_of("cost=routed", "n=9", "cost.links.topology=torus").topology.digest == graphs.torus(n=9).digest


def summary_of(*options):
    (line,) = [
        line for line in build(configs.config("task=quadratic", "cost=routed", *options)).read if "routed" in line[:6]
    ]
    return line.removeprefix("routed network: ")


def test_network_summary_reports_assumed_latency_and_bandwidth(tmp_path):
    assert summary_of("n=4") == (
        "4 sites, 4 links; latency 0 ms (all assumed); rate 100 Mbit/s (all assumed). The option cost.links.latency gives the "
        "links a latency."
    )
    edges = [("A", "B", speed(1)), ("B", "C", speed(10)), ("C", "D", speed(0.155))]
    path = write_map(tmp_path, {"A": 0, "B": 9, "C": 36, "D": {}}, edges)
    known = "4 sites, 3 links; latency 5 to 15 ms (1 assumed); "
    assert summary_of("n=4", f"cost.links.path='{path}'").startswith(
        f"{known}rate 155 to 10,000 Mbit/s (none assumed)."
    )
    line = summary_of("n=4", "topology=file", f"topology.path='{path}'")
    assert line.startswith(f"{known}rate 100 Mbit/s (all assumed).")
    assert line.endswith(f"add cost.links.path={path}.")
    path = write_map(tmp_path, {"A": 0, "B": 9}, [("A", "B", {})])
    assert lines_of("cost=routed", "n=2", f"cost.links.path='{path}'").bandwidth.tolist() == [12.5e6] * 2


@pytest.mark.parametrize("topology", [graphs.abilene(), graphs.ring(5, directed=True)])
def test_plan_saves_physical_links_to_a_file(topology, tmp_path):
    links = gossip.routed(topology, 1e6)
    options = fix_network(links, ["cost=routed", "cost.links.bandwidth=1e6"], tmp_path)
    kept = lines_of(*options, f"n={topology.n}", "topology=complete")
    for name in ("source", "target", "latency", "bandwidth"):
        assert np.allclose(getattr(kept, name), getattr(links.lines, name), rtol=1e-12, atol=0)


def test_both_planners_try_the_physical_network_as_gossip_graph():
    cost = gossip.Cost(links=gossip.routed(graphs.star(4), 1e6, 0.01))
    assert "the network's lines" in made_graphs(cost.links, 4, 1e4, 1.0)
    assert "the network's lines" in {choice.graph for choice in choices(cost, 4, 1e4)}
    assert set(scaled(cost, "bandwidth", 2.0).links.lines.bandwidth) == {2e6}
