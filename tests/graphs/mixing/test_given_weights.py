"""The weights in a user's file, matrix or graph are used exactly if asked for, and are never dropped in silence."""

import json

import networkx as nx
import numpy as np
import pandas
import pytest
import scipy.io
import scipy.sparse
import torch

import gossip
import graphs
from graphs.__main__ import main
from tests.support.graph_files import RING

PULL = np.array([[0.5, 0.5, 0, 0], [0, 0.75, 0.25, 0], [0.125, 0, 0.5, 0.375], [0.25, 0, 0, 0.75]])
WRITERS = {
    "W.npy": np.save,
    "W.txt": np.savetxt,
    "W.csv": lambda path, W: pandas.DataFrame(W).to_csv(path),
    "printed.txt": lambda path, W: path.write_text(str(W)),
    "dense.npz": lambda path, W: np.savez(path, W=W),
    "sparse.npz": lambda path, W: scipy.sparse.save_npz(path, scipy.sparse.csr_array(W)),
    "W.mtx": lambda path, W: scipy.io.mmwrite(path, scipy.sparse.coo_array(W)),
    "W.pt": lambda path, W: torch.save(torch.from_numpy(W), path),
}


def dense(topology):
    return graphs.given(topology).to_dense().numpy()


@pytest.mark.parametrize("name", WRITERS)
def test_given_recovers_matrix_from_each_file_format(tmp_path, name):
    fastest = graphs.best_constant(graphs.star(5)).to_dense().numpy()  # with a negative self weight
    for W in (RING, PULL, PULL.T, fastest, np.array([[0.9, 0.1], [0.1, 0.9]])):
        WRITERS[name](tmp_path / name, np.ascontiguousarray(W))
        np.testing.assert_allclose(dense(graphs.from_file(tmp_path / name)), W, atol=1e-7)


@pytest.mark.parametrize("loops", [False, True])
def test_given_recovers_edge_weights_from_each_file_format(tmp_path, loops):
    graph = nx.from_numpy_array(RING if loops else RING - np.diag(RING.diagonal()))
    nx.to_pandas_edgelist(graph).to_csv(tmp_path / "a.csv")
    nx.write_edgelist(graph, tmp_path / "a.edgelist")
    nx.write_weighted_edgelist(graph, tmp_path / "a.txt")
    nx.write_graphml(graph, tmp_path / "a.graphml")
    nx.write_gml(graph, tmp_path / "a.gml")
    for file in tmp_path.iterdir():
        topology = graphs.from_file(file)
        np.testing.assert_allclose(dense(topology), RING, err_msg=file.name)
        assert topology.lengths is None or (file.name, loops) == ("a.txt", False)


def test_each_direction_of_an_edge_may_have_its_own_weight():
    topology = graphs.from_edges([(0, 1), (1, 0), (1, 2)], weights=[0.25, 0.5, 0.125])
    assert dense(topology).tolist() == [[0.5, 0.5, 0], [0.25, 0.625, 0.125], [0, 0.125, 0.875]]


@pytest.mark.parametrize("third", ["0.33", "0.333", "0.3334", "1/3"])
def test_given_corrects_rounded_weights_with_warning(tmp_path, third, recwarn):
    (tmp_path / "W.txt").write_text("\n".join(" ".join(third if w else "0" for w in row) for row in RING))
    W = graphs.static(graphs.given(graphs.from_file(tmp_path / "W.txt")))
    assert W.doubly_stochastic
    assert graphs.gap(W(0)) == pytest.approx(2 / 3, abs=0.01)
    assert ["rounded" in str(warning.message) for warning in recwarn] == [True] * (third != "1/3")


@pytest.mark.parametrize(
    ("topology", "words"),
    [
        (graphs.karate(), "no stored weights"),
        (graphs.from_adjacency([[0, 1], [1, 0]]), "no stored weights"),
        (graphs.from_adjacency(RING - np.diag([0, 0, 0.3, 0])), "worker 2 sum to 0.7"),
        (graphs.from_networkx(nx.karate_club_graph()), "worker 33 sum to 48"),
    ],
)
def test_given_rejects_missing_or_non_stochastic_weights(topology, words):
    with pytest.raises(ValueError, match=words):
        graphs.given(topology)


def test_default_rule_warns_when_it_ignores_stored_weights():
    topology, x = graphs.from_adjacency(RING), torch.eye(4, dtype=torch.float64)

    def after_a_round(mixing):
        *_, last = gossip.simulate(lambda x, *_: 0 * x, gossip.DPSGD(), mixing, 1, x0=x)
        return last.x.numpy()

    with pytest.warns(UserWarning, match=r"weights are not used.*metropolis.*weights=given.*graphs\.given"):
        np.testing.assert_allclose(after_a_round(topology), (RING > 0) / 3)
    np.testing.assert_allclose(after_a_round(graphs.given(topology)), RING)
    with pytest.warns(UserWarning, match="not used.*do not form a mixing matrix: the weights of worker 0 sum to 0.9"):
        graphs.as_schedule(graphs.from_adjacency(0.9 * RING))
    for quiet in (graphs.from_adjacency((RING > 0) / 3), graphs.from_networkx(nx.karate_club_graph())):
        assert graphs.as_schedule(quiet).digest == graphs.static(graphs.metropolis(quiet)).digest
    np.testing.assert_allclose(graphs.as_schedule(graphs.from_adjacency(PULL))(0).to_dense(), PULL)  # no rule suits it


@pytest.mark.parametrize("W", [RING, PULL, PULL.T])
def test_weights_round_trip_through_pyg_edge_weight(W):
    topology = graphs.from_adjacency(W)
    data, x = topology.to_data(), torch.arange(8, dtype=torch.float64).view(4, 2)
    from torch_geometric.nn import SimpleConv

    torch.testing.assert_close(SimpleConv()(x, data.edge_index, data.edge_weight), torch.from_numpy(W) @ x)
    data.edge_weight = data.edge_weight.float()
    np.testing.assert_allclose(dense(graphs.from_data(data)), W, atol=1e-7)


def test_to_data_exports_explicit_weights_and_keeps_lengths():
    topology = graphs.from_edges([(0, 1), (1, 2)], lengths=[5, 7])
    assert "edge_weight" not in topology.to_data()
    back = graphs.from_data(topology.to_data(graphs.metropolis(topology)))
    assert back == topology
    np.testing.assert_allclose(dense(back), graphs.metropolis(topology).to_dense())


def test_the_command_analyses_the_weights_of_a_file(tmp_path, capsys, monkeypatch):
    monkeypatch.chdir(tmp_path)
    np.save("W.npy", RING)
    for words, gap in ((["from_file", "path=W.npy"], 0.2), (["W.npy"], 0.2), (["W.npy", "weights=metropolis"], 2 / 3)):
        assert main([*words, "--json"]) == 0
        assert json.loads(capsys.readouterr().out)["gap"] == pytest.approx(gap)
    assert main(["W.npy", "--no-figure"]) == 0
    assert "topology=file topology.path=W.npy weights=given" in capsys.readouterr().out
    assert main(["net.txt"]) == 2
    assert "'net.txt' is not a file" in capsys.readouterr().out
