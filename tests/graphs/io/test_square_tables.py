"""Labels, formats and sizes of matrices of latencies, and stacks of adjacency matrices."""

import json
from pathlib import Path

import numpy as np
import pytest
import scipy.io
import scipy.sparse
import torch

import graphs
from experiments.config.options import make_config
from experiments.runners.building import build

MS = np.array([[0, 10, 20, 30], [11, 0, 21, 31], [12, 22, 0, 32], [13, 23, 33, 0.0]])
STACK = np.array([np.roll(np.eye(8), hop, 0) + np.roll(np.eye(8), -hop, 0) for hop in (1, 2, 3)])
ON_STACK = ["task=quadratic", "topology=file", "topology.path=rounds.npy"]


@pytest.fixture(autouse=True)
def in_scratch_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    np.save("rounds.npy", STACK)


def read_ms(path="t.csv", **options):
    return 1000 * graphs.links.table(path, unit="ms", bandwidth=1e7, **options).tables[0]


def write(values, labels, rows, columns, separator=","):
    lines = [["", *(labels[j] for j in columns)], *([labels[i], *(f"{values[i, j]:g}" for j in columns)] for i in rows)]
    Path("t.csv").write_text("\n".join(map(separator.join, lines)))


@pytest.mark.parametrize("labels", ["0123", "1234"])
def test_labels_that_count_the_workers_number_them_unless_the_topology_does(labels):
    order = [2, 0, 3, 1]
    write(MS, labels, order, [1, 3, 0, 2])
    np.testing.assert_allclose(read_ms(), MS)
    np.testing.assert_allclose(read_ms(names=graphs.from_file("t.csv").names), MS[np.ix_(order, order)])


@pytest.mark.parametrize("separator", ",;")
def test_a_host_without_a_row_or_a_column_shifts_no_cell(separator, caplog):
    names = ["Bern", "Cairo", "Doha", "Lima", "Oslo"]
    values = (10 + np.arange(25.0).reshape(5, 5)) * (1 - np.eye(5))
    write(values, names, [0, 1, 2, 4], [0, 2, 3, 4], separator)
    values[3] = values[:, 1] = np.inf
    np.fill_diagonal(values, 0)
    np.testing.assert_allclose(read_ms(names=names, both_ways=False), values)
    assert "'Cairo' does not match a column label, and the column label 'Lima'" in caplog.text
    assert np.isfinite(read_ms()).all()
    with pytest.raises(ValueError, match="'Cairo' does not match"):
        graphs.from_file("t.csv")
    with pytest.raises(ValueError, match="unit=ms"):
        graphs.links.table("t.csv", bandwidth=1e7)


def test_abbreviated_columns_are_matched_by_position_and_cells_may_have_units(caplog):
    Path("t.csv").write_text(",BRN,DOH,OSL\nBern,0,110,30\nDoha,0.1 s,x,120\nOslo,30,120,0\n")
    np.testing.assert_allclose(read_ms()[1], [100, 0, 120])
    assert "matched by position" in caplog.text


@pytest.mark.parametrize(
    "text",
    [
        ",1.5,2.5\n1.5,,3\n2.5,3,\n",
        ",2E+00,0,1\n2,0,2.5,3\n0,2.5,0,1.5\n1,3,1.5,0\n",
        ",east,west,north\neast,0,#N/A,2.5\nwest,1.5,0,3\nnorth,,3,0\n",
    ],
)
def test_empty_diagonals_and_the_notations_of_spreadsheets(text):
    Path("t.csv").write_text(text)
    np.testing.assert_allclose(read_ms(), [[0, 1.5, 2.5], [1.5, 0, 3], [2.5, 3, 0]])


def test_a_list_of_three_links_is_no_matrix():
    Path("t.csv").write_text("source,target,latency\n0,1,20\n1,2,30\n2,0,40\n")
    with pytest.raises(ValueError, match="header of a list of links"):
        read_ms()


def test_latencies_have_the_formats_of_mixing_matrices():
    np.save("t.npy", MS)
    np.savez("t.npz", delay=MS, other=MS.T)
    torch.save(torch.tensor(MS), "t.pt")
    Path("t.json").write_text(json.dumps(MS.tolist()).replace("[0.0", "[null"))
    for name, key in {"t.npy": None, "t.npz": "delay", "t.pt": None, "t.json": None}.items():
        np.testing.assert_allclose(read_ms(name, key=key), MS)
    scipy.io.mmwrite("t.mtx", scipy.sparse.coo_array(np.triu(MS)))
    np.testing.assert_allclose(read_ms("t.mtx"), np.triu(MS) + np.triu(MS).T)
    with pytest.raises(ValueError, match="matrix of 4 hosts.*unit=ms"):
        graphs.links.table("t.npy", bandwidth=1e7)
    with pytest.raises(ValueError, match=r"shape \(3, 8, 8\)"):
        read_ms("rounds.npy")


def test_the_size_of_a_matrix_is_checked_before_its_cells(monkeypatch):
    write(-MS, "0123", range(4), range(4))
    with pytest.raises(ValueError, match="line 2: the latency from 0 to 1 is negative"):
        read_ms()
    monkeypatch.setattr("graphs.limits.memory", lambda: 1000)
    with pytest.raises(ValueError, match="links between 4 workers would need"):
        read_ms()


@pytest.mark.parametrize("weights", ["auto", "metropolis", "stack_rule.py:rule"])
def test_a_weight_rule_applies_to_each_graph_of_a_stack_or_the_run_names_their_union(weights, caplog):
    Path("stack_rule.py").write_text("import graphs\ndef rule(topology):\n    return graphs.uniform(topology)")
    schedule = build(make_config([*ON_STACK, f"weights={weights}", "schedule=per_round"])).schedule
    np.testing.assert_allclose([schedule(k).to_dense() for k in range(4)], (STACK[[0, 1, 2, 0]] + np.eye(8)) / 3)
    assert "union" not in caplog.text
    schedule = build(make_config([*ON_STACK, f"weights={weights}"])).schedule
    np.testing.assert_allclose(schedule(1).to_dense(), (STACK.sum(0) + np.eye(8)) / 7)
    assert "every round uses their union" in caplog.text


def test_the_graphs_of_a_stack_keep_their_direction():
    A = np.triu(np.ones((3, 3)))
    schedule = graphs.per_round(graphs.from_adjacency([A, A.T]), graphs.push)
    assert torch.equal(
        schedule(0).to_dense(), graphs.push(graphs.from_edges([(0, 1), (0, 2), (1, 2)], directed=True)).to_dense()
    )
    with pytest.raises(graphs.Incompatible, match="Graph 0 of the stack"):
        graphs.per_round(graphs.from_adjacency([A, A.T]), graphs.metropolis)


@pytest.mark.parametrize("text", ["host1,host2\n1,5\n5,1\n", "u,v,w\n0.1,5,2\n5,0.1,3\n2,3,0.1\n"])
def test_hosts_may_be_named_like_the_ends_of_a_link(text, tmp_path):
    (tmp_path / "ping.csv").write_text(text)
    assert graphs.links.table(tmp_path / "ping.csv", unit="ms", bandwidth=1e7).tables[0][0, 1] == 0.005
