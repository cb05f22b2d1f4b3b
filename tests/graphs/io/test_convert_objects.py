"""Converters take labelled tables, and topologies that need no conversion."""

import networkx as nx
import pytest

import graphs


@pytest.mark.parametrize(("nodes", "label"), [("BACD", str), ([1, 0, 2, 3], int), ([1, 0, 2, 3], str)])
def test_the_columns_of_a_data_frame_follow_its_index(nodes, label):
    pytest.importorskip("pandas")
    table = nx.to_pandas_adjacency(nx.path_graph(nodes))
    assert graphs.from_adjacency(table[sorted(nodes)].rename(columns=label)) == graphs.path(4)


def test_columns_with_other_labels_are_read_by_position():
    pytest.importorskip("pandas")
    assert graphs.from_adjacency(nx.to_pandas_adjacency(nx.path_graph("BACD")).reset_index(drop=True)) == graphs.path(4)


def test_from_networkx_returns_a_topology_as_it_is():
    ring = graphs.ring(4)
    assert graphs.from_networkx(ring) is ring
