"""Nodes of a graph that is cut among the workers: the cut is even, the halo makes gradients exact, the quotient connects."""

import copy
from functools import partial

import pytest
import torch
from torch.nn import functional

import graphs
from experiments.data.models import graph_models
from experiments.data.partition.graph_cut import cut, quotient
from experiments.data.tasks.named_graphs import folder, load
from experiments.data.tasks.nodes import Nodes
from experiments.runners.building import build
from tests.results.training import last_row
from tests.support import outside
from tests.support.configs import config


def test_the_cut_is_even_finds_the_bridge_and_keeps_the_quotient_connected():
    clique = [(a, b) for a in range(5) for b in range(a)]
    pairs = [*clique, *((a + 5, b + 5) for a, b in clique), (0, 5), (10, 11), (12, 13)]
    graph = graphs.from_edges([(7 * a % 15, 7 * b % 15) for a, b in pairs], n=15)  # shuffled; one node has no edge
    part = cut(graph, 2)
    assert int((part[graph.source] != part[graph.target]).sum()) == 2  # the bridge, in both directions
    assert sorted(torch.bincount(part).tolist()) == [7, 8]
    assert quotient(graph, part) == graphs.path(2)
    with pytest.raises(ValueError, match="largest component has 10 nodes"):
        cut(graph, 11)


@pytest.mark.parametrize("name", ["gcn", "sage", "gat"])
def test_with_a_full_halo_the_mean_gradient_is_that_of_the_whole_graph(name):
    data, model = load("KarateClub"), partial(getattr(graph_models, name), dropout=0.0)
    full, none = (Nodes(data, 5, model, halo, dtype="float64") for halo in (3, 0))
    module = full.model.eval()
    outputs = module(data.x.double(), data.edge_index)
    functional.cross_entropy(outputs[data.train_mask], data.y[data.train_mask]).backward()
    whole = torch.cat([p.grad.flatten() for p in module.parameters()])
    x = full.initial().repeat(5, 1)  # five parts, four training nodes: somebody has none
    torch.testing.assert_close(full.gradient(x, torch.arange(5), 0)[0].mean(0), whole)
    assert (none.gradient(x, torch.arange(5), 0)[0].mean(0) - whole).norm() > 0.01 * whole.norm()
    right = (outputs.argmax(1) == data.y)[~data.train_mask].double().mean()
    assert full.evaluate(x[:1])["accuracy"].tolist() == none.evaluate(x[:1])["accuracy"].tolist() == [float(right)]


def test_node_task_accepts_directed_edges_and_column_labels_but_rejects_multi_split_masks():
    data = load("KarateClub").clone()
    data.edge_index = data.edge_index[:, data.edge_index[0] < data.edge_index[1]]
    data.y = data.y[:, None]
    model = partial(graph_models.gcn, dropout=0.0)
    whole, parts = Nodes(data, 1, model, 0, dtype="float64"), Nodes(data, 5, model, 3, dtype="float64")
    assert not parts.topology.directed
    g, _ = parts.gradient(parts.initial().repeat(5, 1), torch.arange(5), 0)
    torch.testing.assert_close(g.mean(0), whole.gradient(whole.initial()[None], torch.arange(1), 0)[0][0])
    data.train_mask = data.train_mask[:, None].repeat(1, 10)
    with pytest.raises(ValueError, match=r"train_mask is of the shape \(34, 10\).*train_mask\[:, 0\]"):
        Nodes(data, 4)


def test_dropout_depends_on_worker_and_step_alone():
    task = Nodes(load("KarateClub"), 4)
    x, workers = task.initial().repeat(4, 1), torch.arange(4)
    g, _ = task.gradient(x, workers, 7)
    assert torch.equal(task.gradient(x[:2], torch.tensor([3, 1]), torch.tensor([7, 7]))[0], g[[3, 1]])
    assert not torch.equal(task.gradient(x, workers, 8)[0], g)


class Normalised(torch.nn.Module):
    """BatchNorm, and dropout in a module that has a buffer of its own."""

    def __init__(self, inputs, classes):
        super().__init__()
        self.norm, self.linear = torch.nn.BatchNorm1d(inputs, momentum=1.0), torch.nn.Linear(inputs, classes)
        self.register_buffer("scale", torch.tensor(2.0))

    def forward(self, x, edge_index):
        return self.scale * self.linear(functional.dropout(self.norm(x), training=self.training))


def test_every_worker_is_tested_with_its_own_statistics_and_without_dropout():
    task = Nodes(load("KarateClub"), 3, Normalised)
    x, whole, module = task.initial().repeat(3, 1), task.whole, copy.deepcopy(task.model)
    task.gradient(x, torch.arange(3), 0)
    for view, loss in zip(task.views, task.evaluate(x)["loss"], strict=True):
        module.train()(view.x, view.edge_index)
        outputs = module.eval()(whole.x, whole.edge_index)
        torch.testing.assert_close(loss, functional.cross_entropy(outputs[whole.counted], whole.y))


def test_quotient_topology_matches_the_task_and_requires_graph_data():
    setup = build(config("task=karate", "topology=quotient", "n=4"))
    assert setup.topology == setup.task.topology
    with pytest.raises(Exception, match="needs a task whose data are a graph"):
        build(config("task=digits", "topology=quotient", "n=4"))


def test_missing_cora_error_shows_the_download_command(tmp_path, monkeypatch):
    monkeypatch.setenv("GOSSIP_DATA", str(tmp_path))
    monkeypatch.setenv("HOME", str(tmp_path))
    with pytest.raises(FileNotFoundError, match=r"Planetoid\('.*planetoid', 'Cora'\)"):
        folder("Cora")


@pytest.mark.data
def test_cora_has_the_published_sizes_and_split():
    outside.require("cora")
    data = load("Cora")
    assert (*data.x.shape, int(data.y.max()) + 1) == (2708, 1433, 7)
    assert [int(mask.sum()) for mask in (data.train_mask, data.val_mask, data.test_mask)] == [140, 500, 1000]


@pytest.mark.data
def test_gradient_tracking_on_a_ring_learns_cora_as_one_worker_does():
    """One worker with the whole graph reaches 80.8 %, and the ring 81.2 %, as means of three seeds."""
    outside.require("cora")
    optimizer = "optimizer=adam optimizer.lr=0.01 +optimizer.weight_decay=5e-4"
    row = last_row(f"task=cora topology=ring n=8 rounds=200 evaluate_every=200 algorithm=aug_dgm {optimizer}")
    assert row["eval/average/accuracy"] > 0.79


@pytest.mark.data
def test_adpsgd_learns_cora_under_metis():
    outside.require("cora")
    command = "study=cora_split algorithm=adpsgd optimizer.lr=0.1 task.split_by=metis"
    mean = sum(last_row(f"{command} seed={seed}")["eval/average/accuracy"] for seed in range(16000, 16005)) / 5
    assert mean == pytest.approx(0.782, abs=0.015)


def test_custom_graph_is_partitioned_like_a_built_in_one(tmp_path):
    (tmp_path / "own.py").write_text(
        "from torch_geometric.datasets import KarateClub\nall = KarateClub()\ndata = all[0]\n"
    )
    named = build(config("task=karate", "topology=quotient", "n=4"))
    own = build(config("task=nodes", f"task.data='{tmp_path}/own.py:data'", "topology=quotient", "n=4"))
    assert (own.task.digest, own.topology) == (named.task.digest, named.topology)
    with pytest.raises(Exception, match=r"use dataset\[0\]"):
        build(config("task=nodes", f"task.data='{tmp_path}/own.py:all'", "n=4"))


@pytest.mark.parametrize("missing", [-1, -100, torch.nan])
@pytest.mark.parametrize("mask", [torch.bool, torch.uint8])
def test_nodes_without_a_label_are_neither_trained_nor_tested_on(missing, mask):
    data, i = copy.copy(load("KarateClub")), torch.arange(34)
    data.y, data.train_mask = torch.where((i >= 24) | (i == 0), missing, data.y), (i < 8).to(mask)
    task = Nodes(data, n=2)
    assert (task.size, task.whole.counted.tolist()) == (7, list(range(8, 24)))
    assert task.gradient(task.initial().expand(2, -1), torch.arange(2), 0)[1].isfinite().all()
    assert task.evaluate(task.initial()[None])["loss"].isfinite().all()
    assert "7 training nodes, 16 test nodes" in task.report()
    data.test_mask = i >= 24
    with pytest.raises(ValueError, match="No test node has a label"):
        Nodes(data, n=2)
