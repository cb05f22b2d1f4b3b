"""Maps of real networks keep the lengths and speeds that they state, and say what was assumed for the rest."""

import numpy as np
import pytest

import graphs
from tests.support.graph_files import speed, write_map

DEGREE = 111.195 / 2e5  # seconds of light in glass along one degree of the equator
GIGABIT = 125e6  # bytes per second
suffixes = pytest.mark.parametrize("suffix", ["gml", "graphml"])


def by_line(links):
    """{"AB": [seconds, bytes per second]} of a network whose two directions are equal."""
    lines, names = links.lines, links.underlay.names
    found = {
        names[i] + names[j]: [t, rate]
        for i, j, t, rate in zip(lines.source, lines.target, lines.latency, lines.bandwidth)
    }
    assert all(found[key] == found[key[::-1]] for key in found)
    return {key: pytest.approx(values, rel=1e-5) for key, values in found.items() if key < key[::-1]}


@suffixes
def test_speeds_are_bits_per_second_and_parallel_cables_add_up(tmp_path, suffix):
    edges = [("A", "B", speed(10)), ("A", "B", speed(2.5)), ("B", "C", {"LinkSpeed": "155", "LinkSpeedUnits": "M"})]
    path = write_map(tmp_path, {"A": 0, "B": 1, "C": 3}, edges, suffix)
    assert by_line(graphs.routed(path)) == {"AB": [DEGREE, 12.5 * GIGABIT], "BC": [2 * DEGREE, 0.155 * GIGABIT]}


@suffixes
def test_missing_map_latencies_and_rates_default_to_the_median(tmp_path, suffix):
    edges = [("A", "B", speed(1)), ("B", "C", speed(2)), ("C", "D", speed(9)), ("D", "E", {"LinkLabel": "10-20Gbps"})]
    path = write_map(tmp_path, {"A": 0, "B": 1, "C": 3, "D": 13, "E": {}}, edges, suffix)
    with pytest.warns(
        UserWarning, match="median latency of the others, 1.11 ms.*median rate of the others, 2000 Mbit/s"
    ):
        lines = by_line(graphs.routed(path))
    assert (lines["CD"], lines["DE"]) == ([10 * DEGREE, 9 * GIGABIT], [2 * DEGREE, 2 * GIGABIT])
    lines = by_line(graphs.routed(path, bandwidth=5.0, latency=0.5))
    assert (lines["CD"], lines["DE"]) == ([0.5, 9 * GIGABIT], [0.5, 5.0])
    with pytest.warns(UserWarning, match="median latency"):
        lines = by_line(graphs.routed(graphs.from_file(path), bandwidth=5.0))
    assert (lines["CD"], lines["DE"]) == ([10 * DEGREE, 5.0], [2 * DEGREE, 5.0])
    assert graphs.from_file(path).lengths is None


@pytest.mark.parametrize("name", ["dist", "distance", "length"])
def test_map_lengths_are_read_from_edge_attributes_without_coordinates(tmp_path, name):
    path = write_map(tmp_path, {"A": {}, "B": {}}, [("A", "B", {name: 1000.0})])
    assert graphs.from_file(path).lengths.tolist() == [1000, 1000]
    assert by_line(graphs.routed(path, 1e6)) == {"AB": [0.005, 1e6]}


def test_map_without_geographic_coordinates_warns(tmp_path):
    planar = {"A": {"lon": 283.0, "lat": 248.0}, "B": {"lon": 45.0, "lat": 20.0}, "C": {"lon": 4.0, "lat": 2.0}}
    with pytest.warns(UserWarning, match="all latencies are 0. The option latency"):
        links = graphs.routed(write_map(tmp_path, planar, [("A", "B", {}), ("B", "C", {})]), 1e6)
    assert not links.lines.latency.any()
    with pytest.warns(UserWarning, match="its distances may not be kilometres"):
        graphs.routed(write_map(tmp_path, planar, [("A", "B", {"dist": 9.0}), ("B", "C", {"dist": 9.0})]), 1e6)


def test_a_capacity_needs_a_unit(tmp_path):
    path = write_map(tmp_path, {"A": 0, "B": 1}, [("A", "B", {"capacity": 2000.0})])
    with pytest.raises(ValueError, match="capacity of its links without a unit.*rate_unit='Mbit/s'"):
        graphs.routed(path)
    assert by_line(graphs.routed(path, rate_unit="Mbit/s")) == {"AB": [DEGREE, 2 * GIGABIT]}
    for attributes in ({"capacity_Gbps": 2}, {"bandwidth": "250 MB/s"}):
        path = write_map(tmp_path, {"A": 0, "B": 1}, [("A", "B", attributes)])
        assert by_line(graphs.routed(path)) == {"AB": [DEGREE, 2 * GIGABIT]}


def test_junction_nodes_are_removed_unless_n_includes_them(tmp_path):
    edges = [("A", "J", speed(1)), ("B", "J", speed(2)), ("C", "J", speed(4)), ("C", "D", speed(8))]
    path = write_map(tmp_path, {"A": 0, "J": {"hyperedge": 1}, "B": 1, "C": 3, "D": 4}, edges)
    assert by_line(graphs.routed(path)) == {
        "AB": [DEGREE, GIGABIT],
        "AC": [3 * DEGREE, GIGABIT],
        "BC": [2 * DEGREE, 2 * GIGABIT],
        "CD": [DEGREE, 8 * GIGABIT],
    }
    assert graphs.routed(path, latency=0.1, n=5).lines.n == graphs.from_file(path).n == 5
    with pytest.raises(ValueError, match="Set n=4"):
        graphs.routed(path, n=16)


def test_map_sites_are_reordered_to_match_worker_names(tmp_path):
    path = write_map(tmp_path, {"A": 0, "B": 1, "C": 3}, [("A", "B", speed(1)), ("B", "C", speed(2))])
    links = graphs.routed(path, names=["C", "A", "B"])
    assert links.underlay.names == ("C", "A", "B")
    assert by_line(links) == {"AB": [DEGREE, GIGABIT], "BC": [2 * DEGREE, 2 * GIGABIT]}
    with pytest.raises(ValueError, match="has no worker 'C'"):
        graphs.routed(path, names=["A", "B", "Z"])
    with pytest.raises(ValueError, match="is a map of a physical network.*cost=routed"):
        graphs.links.table(path)


@pytest.mark.parametrize("header", ["", "source target latency_ms\n"])
def test_names_may_hold_commas_in_a_file_with_spaces(tmp_path, header):
    path = tmp_path / "latencies.txt"
    path.write_text(f"{header}Oslo,+Norway1 Bern,+Switzerland2 6\nBern,+Switzerland2 Monaco3 4\n")
    lines = graphs.routed(path, 1e6, columns=["source", "target", "latency_ms"]).lines
    assert np.allclose(lines.latency, [0.006, 0.006, 0.004, 0.004])
    assert graphs.from_file(path).names == ("Oslo,+Norway1", "Bern,+Switzerland2", "Monaco3")


def test_duplicate_physical_links_count_once_with_a_warning(tmp_path):
    path = tmp_path / "lines.csv"
    path.write_text("source,target,latency_ms,bandwidth_Gbps\n0,1,5,10\n0,1,5,10\n1,0,5,10\n")
    with pytest.warns(UserWarning, match="line 3: the link of line 2 is repeated.*counts as one cable"):
        assert graphs.routed(path).lines.bandwidth.tolist() == [10 * GIGABIT] * 2
