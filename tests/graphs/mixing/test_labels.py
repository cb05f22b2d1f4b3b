"""In a schedule, a node's label is one worker in all rounds."""

import pickle

import networkx as nx
import numpy as np
import pandas as pd
import pytest
import torch

import experiments
import gossip
import graphs

FIRST, SECOND = nx.cycle_graph("abcde"), nx.star_graph("dbeac")
X = torch.arange(5.0, dtype=torch.float64)


def weights(graph, order):
    """Metropolis weights from their formula."""
    A = nx.to_numpy_array(graph, list(order))
    W = A / (1 + np.maximum.outer(A.sum(0), A.sum(0)))
    return W + np.diag(1 - W.sum(1))


EXPECTED = np.stack([weights(graph, "abcde") for graph in (FIRST, SECOND)])


def as_table(graph):
    return pd.DataFrame(weights(graph, graph), list(graph), list(graph))


def list_rounds(mixing):
    schedule = graphs.as_schedule(mixing)
    return np.stack([schedule(k).to_dense().numpy() for k in range(2)])


@pytest.mark.parametrize(
    "form",
    [
        lambda graph: graph,
        lambda graph: nx.relabel_nodes(graph, lambda name: (name, 0)),
        graphs.from_networkx,
        lambda graph: graphs.from_networkx(graph).to_networkx(),
        lambda graph: graphs.from_networkx(graph).to_data(),
        as_table,
        lambda graph: as_table(graph).iloc[:, ::-1],
        lambda graph: as_table(graph).reset_index(drop=True),
        lambda graph: as_table(nx.relabel_nodes(graph, "abcde".index)),
        lambda graph: nx.to_pandas_adjacency(graph, dtype=int),
        lambda graph: graph if graph is FIRST else as_table(graph),
    ],
)
def test_a_label_is_one_worker_in_a_list(form, caplog):
    rounds = [form(FIRST), form(SECOND)]
    assert list_rounds(rounds) == pytest.approx(EXPECTED)
    assert list_rounds(graphs.cycle(iter(rounds))) == pytest.approx(EXPECTED)
    assert gossip.consensus(X, rounds, 2).numpy() == pytest.approx(EXPECTED[1] @ EXPECTED[0] @ X.numpy())
    assert not caplog.records


@pytest.mark.parametrize(
    ("suffix", "write"),
    [
        ("graphml", nx.write_graphml),
        ("txt", lambda graph, path: nx.write_edgelist(graph, path, data=False)),
        ("csv", lambda graph, path: nx.to_pandas_adjacency(graph, dtype=int).to_csv(path)),
    ],
)
def test_files_are_matched_by_name(suffix, write, tmp_path):
    for k, graph in enumerate((FIRST, SECOND)):
        write(graph, tmp_path / f"{k}.{suffix}")
    rounds = [graphs.from_file(tmp_path / f"{k}.{suffix}") for k in range(2)]
    assert list_rounds(rounds) == pytest.approx(np.stack([weights(each, rounds[0].names) for each in (FIRST, SECOND)]))


def test_directed_links_keep_their_direction():
    rounds = [nx.cycle_graph(order, nx.DiGraph) for order in ("abcde", "cadbe")]
    expected = (np.eye(5) + nx.to_numpy_array(rounds[1], list("abcde")).T) / 2
    assert list_rounds(rounds)[1] == pytest.approx(expected)


def test_a_stack_of_tables_is_matched_by_name():
    stack = graphs.from_adjacency([as_table(FIRST), as_table(SECOND)])
    assert list_rounds(graphs.given(stack)) == pytest.approx(EXPECTED)


def test_tables_of_a_function_follow_round_0_whichever_round_comes_first():
    made = []

    def make(k):
        made.append(k)
        return as_table([FIRST, SECOND][k % 2])

    assert list_rounds(graphs.Schedule(5, make, None)) == pytest.approx(EXPECTED)
    assert made == [0, 1]
    schedule = graphs.Schedule(5, [as_table(FIRST), as_table(SECOND)].__getitem__, 2)
    assert schedule(1).numpy() == pytest.approx(EXPECTED[1])
    assert pickle.loads(pickle.dumps(schedule))(1).numpy() == pytest.approx(EXPECTED[1])


def test_tables_of_a_function_that_share_some_labels_warn_once(caplog):
    graphs.Schedule(3, lambda k: as_table(nx.path_graph([k + 2, 0, 1])), None).product()
    assert ["reindex" in text for text in caplog.messages] == [True]


@pytest.mark.parametrize("other", [graphs.ring(5), nx.cycle_graph("vwxyz"), np.eye(5)])
def test_without_a_common_label_positions_decide(other, caplog):
    assert list_rounds([other, SECOND])[1] == pytest.approx(weights(SECOND, SECOND))
    assert graphs.cycle([other, FIRST, SECOND])(2).to_dense().numpy() == pytest.approx(EXPECTED[1])
    assert not caplog.records


def test_a_plain_adjacency_matrix_and_repeated_names_are_no_labels(caplog):
    graphs.cycle([nx.to_numpy_array(FIRST, dtype=int), nx.cycle_graph(range(1, 6))])
    twins = [graphs.Topology(3, graphs.path(3).edge_index, names) for names in ("aab", "baa")]
    assert graphs.cycle(twins).static
    assert not caplog.records


@pytest.mark.parametrize("nodes", [("abcd", "edba"), ([0, 1, 2, 3], [0, 1, 3, 4])])
@pytest.mark.parametrize("is_topology", [False, True])
def test_graphs_that_share_some_labels_keep_positions_and_the_advised_call_completes_them(nodes, is_topology, caplog):
    snapshots = [nx.path_graph(each) for each in nodes]
    topologies = list(map(graphs.from_networkx, snapshots))
    assert graphs.cycle(topologies if is_topology else snapshots).static
    (text,) = caplog.messages
    assert f"the node '{nodes[0][2]}'" in text
    call, _, conversion = text.removesuffix(".").partition("all nodes: ")[2].partition(", after G = ")
    if is_topology:
        snapshots = [eval(conversion, {"networkx": nx, "t": t}) for t in topologies]
    for G in snapshots:
        eval(call, {"networkx": nx, "G": G, "snapshots": snapshots})
    assert list_rounds(snapshots) == pytest.approx(np.stack([weights(G, sorted(G)) for G in snapshots]))
    assert len(caplog.messages) == 1


def test_graphs_of_different_sizes_are_told_how_to_complete_them():
    with pytest.raises(ValueError, match=r"same size.*the node 'e'.*add_nodes_from"):
        graphs.cycle([FIRST, nx.path_graph("abcd")])


@pytest.mark.integration
def test_a_run_matches_the_names_of_a_list_and_of_a_function_in_a_file(tmp_path):
    source = "import networkx as nx\ndef rounds():\n    return [nx.cycle_graph('abcde'), nx.star_graph('dbeac')]\n"
    (tmp_path / "snapshots.py").write_text(source)

    def train(**options):
        return experiments.run(task="quadratic", n=5, rounds=4, folder=None, progress=False, **options).models

    expected = train(graph=EXPECTED)
    torch.testing.assert_close(train(graph=[FIRST, SECOND]), expected)
    torch.testing.assert_close(train(schedule=f"{tmp_path}/snapshots.py:rounds"), expected)


@pytest.mark.parametrize("form", ["graph", "array"])
def test_a_generator_may_change_the_object_that_it_yields(form):
    def evolve():
        graph, array = nx.Graph(), np.zeros((5, 5))
        for each in (FIRST, SECOND):
            graph.clear()
            graph.update(each)
            array[:] = weights(each, "abcde")
            yield graph if form == "graph" else array

    schedule = graphs.cycle(evolve())
    np.testing.assert_allclose([schedule(k).to_dense().numpy() for k in range(2)], EXPECTED)


@pytest.mark.parametrize(
    "form", [lambda make: graphs.Schedule(8, make, 4), lambda make: graphs.cycle(map(make, range(4)))]
)
def test_shuffled_table_with_default_labels_is_one_graph_and_warns_once(form, caplog):
    W = pd.DataFrame(weights(nx.cycle_graph(8), range(8)))
    orders = [np.random.default_rng(k).permutation(8) for k in range(4)]
    assert form(lambda k: W.iloc[orders[k], orders[k]]).static
    assert not form(lambda k: W.iloc[orders[k], orders[k]].to_numpy()).static
    assert [".to_numpy()" in text for text in caplog.messages] == [True]


def test_nodes_from_1_beside_a_built_in_graph_get_no_warning(caplog):
    from_1 = nx.path_graph(range(1, 5))
    expected = np.stack([weights(from_1, from_1), np.full((4, 4), 0.25)])
    assert list_rounds(graphs.cycle([from_1, graphs.complete(4)])) == pytest.approx(expected)
    assert not caplog.records
    graphs.cycle([from_1, nx.complete_graph(4)])  # snapshots, in which the node 4 has replaced the node 0
    assert "the node '0'" in caplog.text


def test_tables_in_changing_orders_are_made_once_for_each_round():
    W = pd.DataFrame(weights(nx.cycle_graph(4), range(4)), index=list("abcd"), columns=list("abcd"))
    random = np.random.default_rng(0)  # a further call would change all later rounds
    made = []

    def make(k):
        made.append(k)
        order = random.permutation(4)
        return W.iloc[order, order]

    schedule = graphs.Schedule(4, make, None)
    for k in range(200):
        schedule(k)
    assert made == list(range(200))
