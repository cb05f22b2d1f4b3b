"""Imported weights are reported, balanced if their sums are only rounded, and searched for negligible entries."""

import json
import pickle
import warnings
from pathlib import Path

import networkx as nx
import numpy as np
import pytest
import torch
from hydra.utils import instantiate

import gossip
import graphs
from experiments.config.options import make_config
from experiments.runners.building import build
from gossip.run.imported_weights import make_run_schedule
from graphs import delimited
from graphs.__main__ import main
from graphs.mixing.balance import balance_sums, measure_sums
from tests.support import launch, values

DIRECTED = graphs.from_edges([(0, 1), (1, 2), (2, 3), (3, 4), (4, 0), (0, 2), (3, 1)], directed=True)
EXACT = graphs.sinkhorn(DIRECTED).to_dense().numpy()
RING = graphs.metropolis(graphs.ring(8)).to_dense().numpy()
NOISE = np.random.default_rng(0).normal(size=(8, 8))
STACK = np.stack([graphs.one_peer_exponential(8)(k).to_dense().numpy() for k in range(3)])


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def mix(algorithm, mixing, n, rounds=3, **options):
    x0 = torch.eye(n, dtype=torch.float64)
    *_, last = gossip.simulate(lambda x, *_: 0 * x, algorithm, mixing, rounds, x0=x0, **options)
    return last.x


def scale(W, tolerance):
    """Sinkhorn's iteration, which ends with exact rows."""
    while np.abs((W := W / W.sum(1, keepdims=True)).sum(0) - 1).max() > tolerance:
        W = W / W.sum(0)
    return W


@pytest.mark.parametrize("decimals", [3, 4])
def test_a_printed_directed_matrix_is_balanced_as_by_sinkhorn(decimals):
    np.savetxt("W.txt", EXACT, fmt=f"%.{decimals}f")
    printed = np.loadtxt("W.txt")
    with pytest.warns(UserWarning, match=r"have been corrected\.$"):
        W = graphs.given(graphs.from_file("W.txt"), balance=True)
    np.testing.assert_allclose(W.to_dense(), scale(printed, 1e-14), atol=1e-11)
    with pytest.warns(UserWarning, match="in their rows only"):
        W = graphs.given(graphs.from_file("W.txt"))
    corrected = printed + np.diag(1 - printed.sum(1))
    np.testing.assert_allclose(W.to_dense(), corrected, atol=1e-15)
    for algorithm in (gossip.DPSGD(), gossip.SGP()):
        np.testing.assert_allclose(mix(algorithm, W, 5, rounds=1), scale(corrected, 1e-14), atol=1e-11)


def test_a_run_that_accepts_exact_rows_keeps_them(caplog):
    scaled = scale((EXACT > 0) * 1.0, 1e-3)
    with warnings.catch_warnings(action="error"):
        W = graphs.given(graphs.from_adjacency(scaled))
    np.testing.assert_allclose(W.to_dense(), scaled, atol=1e-15)
    with pytest.warns(UserWarning, match="forced"):
        np.testing.assert_allclose(mix(gossip.DPSGD(), W, 5, rounds=1, force=True), scaled, atol=1e-14)
    for algorithm in (gossip.SPICE(), gossip.SlowMo(period=1)):
        np.testing.assert_allclose(make_run_schedule(algorithm, W)(0).to_dense(), scaled, atol=1e-15)
    assert not caplog.records
    np.testing.assert_allclose(mix(gossip.DPSGD(), W, 5, rounds=1), EXACT, atol=1e-11)
    assert caplog.text.count("have been balanced") == 1


@pytest.mark.parametrize(
    ("algorithm", "clock"),
    [
        (gossip.SlowMo(period=4), None),
        (gossip.AllReduce(by="neighbours"), None),
        (gossip.ADPSGD(), "live"),
        (gossip.DPSGD(), gossip.Asynchronous(waiting=(0.1, 0.5))),
    ],
)
def test_every_run_that_checks_the_sums_gets_them_balanced(algorithm, clock):
    algorithm.check(make_run_schedule(algorithm, [[0.75, 0.251], [0.25, 0.749]], clock))


@pytest.mark.filterwarnings("ignore:The sums of the given weights")
@pytest.mark.parametrize(
    "printed",
    [
        [[0.5, 0.31, 0.21], [0.19, 0.5, 0.3], [0.29, 0.2, 0.5]],  # correcting row 0 leaves column 0 off by 0.04
        [[0.0, 0.701, 0.3], [0.3, 0.2, 0.5], [0.7, 0.1, 0.2]],  # correcting row 0 gives a negative self weight
    ],
)
def test_a_run_balances_what_the_correction_of_the_rows_has_left(printed):
    W = mix(gossip.DPSGD(), graphs.given(graphs.from_adjacency(printed)), 3, rounds=1)
    assert max(measure_sums(W)) < 1e-11
    assert W.min() >= 0
    np.testing.assert_allclose(W, printed, atol=0.02)


def test_exact_columns_stay_for_push_sum_and_are_balanced_for_dpsgd(caplog):
    np.save("W.npy", scaled := scale((EXACT.T > 0) * 1.0, 1e-2).T)
    W = graphs.given(graphs.from_file("W.npy"))
    assert np.array_equal(W.to_dense(), scaled)
    cube = np.linalg.matrix_power(scaled, 3)
    np.testing.assert_allclose(mix(gossip.SGP(), W, 5), cube / cube.sum(1, keepdims=True), atol=1e-12)
    with pytest.warns(UserWarning, match="forced"):
        assert abs(mix(gossip.DPSGD(), W, 5, force=True).numpy() - np.linalg.matrix_power(EXACT, 3)).max() > 1e-5
    assert not caplog.records
    for mixing in (W, scaled):
        np.testing.assert_allclose(mix(gossip.DPSGD(), mixing, 5), np.linalg.matrix_power(EXACT, 3), atol=1e-10)
    assert caplog.text.count("DPSGD does not allow") == 2
    config = make_config(["task=quadratic", "topology=file", "topology.path=W.npy", "weights=given"])
    np.testing.assert_allclose(build(config).schedule(0).to_dense(), EXACT, atol=1e-11)


def step_under_wrap(rank, size, store):
    transport = gossip.connect(rank, size, store)
    x = torch.nn.Parameter(torch.tensor([float(rank)], dtype=torch.float64))
    W = np.array([[0.75, 0.251], [0.25, 0.749]])
    optimizer = gossip.wrap(torch.optim.SGD([x], lr=0.1), gossip.DPSGD(), W, transport=transport, broadcast=False)
    x.grad = torch.zeros_like(x)
    optimizer.step()
    gossip.disconnect()
    return x.item()


@pytest.mark.integration
def test_wrap_balances_rounded_weights(tmp_path):
    first, second = values(launch(step_under_wrap, 2, tmp_path))
    assert (first, first + second) == (pytest.approx(0.2505, abs=1e-5), pytest.approx(1, abs=1e-12))


def test_a_printed_symmetric_matrix_is_corrected_on_its_diagonal_only():
    with pytest.warns(UserWarning, match=r"have been corrected\.$"):
        W = graphs.given(graphs.from_adjacency(RING.round(2)))
    np.testing.assert_allclose(W.to_dense(), RING.round(2) + 0.01 * np.eye(8), atol=1e-15)


def slowly_mixing(n):
    ring = np.roll(np.eye(n), 1, 1)
    return 0.5 * np.eye(n) + 0.3 * ring + 0.2 * ring.T + np.random.default_rng(0).uniform(-2e-4, 2e-4, (n, n)) * ring


@pytest.mark.parametrize(
    "W",
    [
        slowly_mixing(300),
        np.array([[0.9, 0.101, 0.0], [-0.1, 0.6, 0.5], [0.2, 0.3, 0.5]]),
        np.array([[0.001, 1.0, 0.0], [0.0, 0.0, 1.0], [1.0, 0.0, 0.0]]),  # no scaling exists without more self weights
        np.array([[0.999, 0.001, 0.0], [0.0, 0.998, 0.002], [0.0005, 0.0, 0.999]]),
    ],
    ids=["long ring", "negative weight", "without total support", "weak links"],
)
def test_balancing_keeps_every_edge_and_its_sign(W):
    balanced = balance_sums(torch.from_numpy(W))
    assert max(measure_sums(balanced)) < 1e-12
    is_edge = ~np.eye(len(W), dtype=bool)
    assert np.array_equal(np.sign(balanced.to_dense().numpy())[is_edge], np.sign(W)[is_edge])
    assert np.abs(balanced.to_dense().numpy() - W).max() < 2e-3


def test_the_advice_in_a_refusal_works_on_a_directed_graph():
    for algorithm, rules in ((gossip.DPSGD(), ["sinkhorn", "push"]), (gossip.SGP(), ["push"])):
        with pytest.raises(gossip.Incompatible) as caught:
            mix(algorithm, graphs.uniform(DIRECTED), 5)
        assert [rule for rule in ("metropolis", "sinkhorn", "push", "uniform") if rule in str(caught.value)] == rules
    mix(gossip.DPSGD(), graphs.sinkhorn(DIRECTED), 5)
    mix(gossip.SGP(), graphs.push(DIRECTED), 5)
    with pytest.raises(gossip.Incompatible, match="Add edges"):
        mix(gossip.SGP(), graphs.given(graphs.from_adjacency([[0.999, 0.001], [0.0, 1.0]])), 2)


def test_a_forced_run_counts_the_workers_of_a_matrix_but_not_those_of_a_list():
    np.save("W.npy", EXACT)
    np.savetxt("edges.txt", [[0, 1], [1, 2], [2, 3], [3, 4]], fmt="%d")
    forced = ["topology=file", "force=true"]
    assert make_config([*forced, "topology.path=W.npy"])["n"] == 5
    assert make_config([*forced, "topology.path=edges.txt"])["n"] == make_config([])["n"] > 5


def write_edges(path, W):
    rows = (f"{j},{i},{float(W[i, j])!r}\n" for i in range(len(W)) for j in range(i + 1, len(W)))
    with open(path, "w") as file:
        file.writelines(["source,target,weight\n", *rows])


WRITERS = {
    "W.npy": np.save,
    "W.npz": np.savez,
    "W.txt": np.savetxt,
    "W.pt": lambda path, W: torch.save(torch.from_numpy(W), path),
    "W.json": lambda path, W: Path(path).write_text(json.dumps(W.tolist())),
    "W.graphml": lambda path, W: nx.write_graphml(nx.from_numpy_array(W), path),
    "edges.csv": write_edges,
}


@pytest.mark.filterwarnings("ignore:The sums of the given weights")
@pytest.mark.parametrize("size", [1e-9, 1e-5])
@pytest.mark.parametrize("name", WRITERS)
def test_noise_is_named_and_the_suggested_threshold_drops_it(name, size, caplog):
    WRITERS[name](name, RING + size * (NOISE + NOISE.T) / 2)
    with delimited.reports() as reports:
        assert graphs.from_file(name).messages == 56
    assert "read as 8 workers, 28 undirected edges (56 messages a round), degree 7" in reports[0]
    assert f"{name}: 40 of 56 weights are at most" in caplog.text
    assert f"threshold={10 * size:g}" in caplog.text
    caplog.clear()
    config = make_config(["topology=file", f"topology.path={name}", f"topology.threshold={10 * size}", "weights=given"])
    assert instantiate(config["topology"]) == graphs.ring(8)
    np.testing.assert_allclose(instantiate(config["weights"]).to_dense(), RING, atol=10 * size)
    assert not caplog.records


def test_a_threshold_keeps_the_direction_of_the_remaining_edges():
    assert graphs.from_adjacency(EXACT + 1e-9, threshold=1e-6) == graphs.from_adjacency(EXACT)
    with open("edges.csv", "w") as file:
        file.write("source,target,weight,km\n0,1,0.5,1\n1,0,1e-9,2\n1,2,0.5,3\n2,0,0.5,4\n")
    kept = graphs.from_edges([(0, 1), (1, 2), (2, 0)], directed=True, lengths=[1, 3, 4])
    assert graphs.from_file("edges.csv", directed=True, threshold=1e-6) == kept
    with pytest.raises(ValueError, match="threshold must be"):
        graphs.from_adjacency(EXACT, threshold=-1)


def test_noise_in_a_plain_array_is_named_and_small_weights_that_are_meant_are_not(caplog):
    graphs.from_adjacency(np.exp(-np.abs(np.subtract.outer(range(12), range(12)))))
    mix(gossip.DPSGD(), RING, 8)
    assert not caplog.records
    mix(gossip.ADPSGD(), RING + 1e-9 * (NOISE + NOISE.T) / 2, 8)
    assert caplog.text.count("graphs.from_adjacency(W, threshold=1e-08)") == 1


@pytest.mark.parametrize("cell", ["", "NA", "NaN", "heavy", "inf"])
def test_an_unusable_weight_is_named_with_its_line(cell, capsys):
    with open("w.csv", "w") as file:
        file.write(f"source,target,weight\na,b,0.1\nb,c,{cell}\nc,d,0.125\nd,e,0.35\ne,a,0.2\n")
    with pytest.raises(ValueError, match=r"w\.csv, line 3: the weight"):
        graphs.given(pickle.loads(pickle.dumps(graphs.from_file("w.csv"))))
    assert main(["w.csv", "weights=given", "--no-figure"]) == 2
    assert "line 3: the weight" in capsys.readouterr().out
    assert main(["w.csv", "--no-figure"]) == 0


def test_an_edge_without_its_weight_attribute_is_named():
    graph = nx.path_graph(3)
    graph[0][1]["weight"] = 0.5
    nx.write_graphml(graph, "g.graphml")
    nx.write_edgelist(graph, "g.txt")
    for topology in (graphs.from_networkx(graph), graphs.from_file("g.graphml")):
        with pytest.raises(ValueError, match="weight of the edge 1–2 is missing"):
            graphs.given(topology)
    with pytest.raises(ValueError, match="line 2: the weight is missing"):
        graphs.given(graphs.from_file("g.txt"))


@pytest.mark.parametrize("name", ["W.npy", "W.npz", "W.pt", "W.json"])
def test_a_stack_of_matrices_is_used_in_turn(name, capsys):
    WRITERS[name](name, STACK)
    setup = build(make_config(["task=quadratic", "topology=file", f"topology.path={name}", "weights=given"]))
    assert np.array_equal([setup.schedule(k).to_dense() for k in range(4)], STACK[[0, 1, 2, 0]])
    for mixing in (graphs.given(graphs.from_file(name)), STACK):
        np.testing.assert_allclose(mix(gossip.DPSGD(), mixing, 8, 2), STACK[1] @ STACK[0])
    assert main([name, "--json"]) == 0
    out, err = capsys.readouterr()
    assert json.loads(out)["contraction a round"] == 0
    assert "a stack of 3 matrices; the weights' rows sum to 1 and columns sum to 1; read as 8 workers" in err


def test_weights_that_a_bad_first_cell_turns_into_labels_are_named(caplog):
    Path("W.csv").write_text(",0.25,0,0.125\n0,0.25,0.75,0\n0.125,0,0.25,0.5\n0.25,0.5,0,0.25\n")
    assert graphs.from_file("W.csv").n == 3
    assert "are read as labels, although they hold fractions" in caplog.text


def test_a_round_that_cannot_mix_is_named():
    with pytest.raises(ValueError, match="weights of round 1 do not form"):
        graphs.given(graphs.from_adjacency(np.stack([RING, 2 * RING])))


def test_one_of_several_matrices_is_chosen_by_its_key():
    with open("W.json", "w") as file:
        json.dump({"agents": 5, "connectivity": (EXACT > 0).tolist(), "pi": EXACT.tolist()}, file)
    np.savez("W.npz", pi=EXACT, connectivity=EXACT > 0, sizes=np.arange(5))
    for name in ("W.json", "W.npz"):
        np.testing.assert_allclose(graphs.given(graphs.from_file(name, key="pi")).to_dense(), EXACT)
        for key in (None, "W"):
            with pytest.raises(ValueError, match="Choose one with the option key"):
                graphs.from_file(name, key=key)


@pytest.mark.parametrize(
    "text",
    ["", "[[1, 0], [1]]", '{"nodes": [{"id": 0}]}', "[[null, 1], [1, 0]]", "3", pytest.param("[" * 10**5, id="deep")],
)
def test_json_that_is_no_matrix_is_refused(text):
    with open("W.json", "w") as file:
        file.write(text)
    with pytest.raises(ValueError, match=r"W\.json cannot be read as an adjacency matrix"):
        graphs.from_file("W.json")


@pytest.mark.parametrize(
    "text",
    [
        ",east,west,north\neast,0,62,18\nwest,60,0,\nnorth,18,70.5,0\n",
        ",west,east,north\neast,62,-,18\nwest,-,60,NA\nnorth,70.5,18,-\n",
        "east;west;north\n0;62;18\n60;0;NA\n18;70,5;0\n",
        "0 62 18\n60 0 nan\n18 70.5 0\n",
    ],
)
def test_a_matrix_of_latencies_is_read_in_its_unit(text):
    with open("hosts.csv", "w") as file:
        file.write(text)
    with pytest.raises(ValueError, match="unit=ms"):
        graphs.links.table("hosts.csv", bandwidth=1e6)
    expected = np.array([[0, 62, 18], [60, 0, 70.5], [18, 70.5, 0]]) / 1000
    for unit, factor in (("ms", 1), ("rtt_ms", 0.5)):
        words = [
            "n=3",
            "cost=links",
            "cost.links.path=hosts.csv",
            f"cost.links.unit={unit}",
            "cost.links.bandwidth=1e6",
        ]
        np.testing.assert_allclose(instantiate(make_config(words)["cost"]).links.tables[0], factor * expected)
    with pytest.raises(ValueError, match="unit must be"):
        graphs.links.table("hosts.csv", bandwidth=1e6, unit="km")
