"""The splits of a node task, and the command's runs and searches on them."""

import sys

import networkx as nx
import pytest
import torch

import graphs
from experiments import train, tune
from experiments.config.options import make_config
from experiments.data.partition import dirichlet, iid, reshuffled, split_file
from experiments.data.partition.graph_cut import cut
from experiments.data.pyg import node_partition
from experiments.data.tasks.named_graphs import load
from experiments.data.tasks.nodes import Nodes
from experiments.jobs.job import objective
from experiments.record import records
from experiments.record.reporting import progress
from experiments.runners.building import build

VALIDATED = """
import torch
from experiments.data.tasks.named_graphs import load
data = load("KarateClub").clone()
data.val_mask = ~data.train_mask & (torch.arange(34) < 14)
data.test_mask = ~data.train_mask & ~data.val_mask
"""


def config(*options):
    return make_config(options)


def as_lists(parts):
    return [part.tolist() for part in parts]


@pytest.fixture
def validated(tmp_path):
    (tmp_path / "club.py").write_text(VALIDATED)
    return ["task=nodes", f"task.data='{tmp_path}/club.py:data'", "n=4", "rounds=4"]


@pytest.mark.parametrize("method", ["metis", "louvain"])
def test_split_finds_shuffled_cliques_whose_edges_have_one_direction(method):
    order = torch.randperm(32, generator=torch.Generator().manual_seed(0))
    graph = graphs.Topology(32, order[torch.tensor(list(nx.ring_of_cliques(4, 8).edges)).T])
    part = node_partition.assign_nodes(None, graph, 4, method, None, 0)
    assert sorted(part[order].view(4, 8).tolist()) == [[worker] * 8 for worker in range(4)]
    assert len(Nodes(load("KarateClub"), 16, split_by=method).partition) == 16


@pytest.mark.parametrize("method", ["metis", "louvain", "partition"])
def test_quotient_follows_the_split_and_the_seed(method):
    setups = [
        build(config("task=karate", "topology=quotient", "n=8", f"task.split_by={method}", f"seed={seed}"))
        for seed in (0, 1)
    ]
    assert all(setup.topology == setup.task.topology for setup in setups)
    assert setups[0].task.digest != setups[1].task.digest


def test_partitions_apply_only_on_request_and_a_saved_split_returns(tmp_path):
    data = load("KarateClub")
    options = ["task=karate", "n=3", "seed=2"]
    part = cut(graphs.from_data(data), 3)
    default = build(config(*options, "partition=dirichlet")).task.partition
    assert as_lists(default) == as_lists((part == i).nonzero()[:, 0] for i in range(3))
    options.append("task.split_by=partition")
    skewed = build(config(*options, "partition.alpha=0.5")).task.partition
    assert as_lists(skewed) == as_lists(dirichlet(data.y, 3, 0.5, seed=2))
    split_file.save(default, tmp_path / "split.json")
    loaded = build(config(*options, "partition=file", f"partition.path='{tmp_path}/split.json'")).task.partition
    assert as_lists(loaded) == as_lists(default)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"split_by": "dirichlet"}, "split_by=partition partition=dirichlet"),
        ({"split_by": "metis", "partition": iid}, "only one of"),
        ({"split_by": "metis", "seed": 77}, "pip install pymetis"),
        ({"partition": reshuffled}, "partition=iid"),
        ({"partition": lambda labels, n: [[0], [1]]}, "leaves out 32 of 34"),
        ({"select_on": "validation"}, "needs data.val_mask"),
    ],
)
def test_invalid_options_and_missing_metis_are_errors(options, message, monkeypatch):
    monkeypatch.setitem(sys.modules, "pymetis", None)
    with pytest.raises(ValueError, match=message):
        Nodes(load("KarateClub"), 2, **options)


def test_large_graph_gets_the_advice_before_it_is_cut(monkeypatch, caplog):
    def interrupt(graph, n):
        raise InterruptedError

    monkeypatch.setattr(node_partition, "cut", interrupt)
    with pytest.raises(InterruptedError):
        node_partition.assign_nodes(None, graphs.ring(100_000), 10, "spectral", None, 0)
    assert "task.split_by=metis" in caplog.text


@pytest.mark.integration
@pytest.mark.parametrize(("option", "name"), [([], "accuracy"), (["task.select_on=validation"], "val_accuracy")])
def test_searches_choose_by_validation_nodes_only_on_request(option, name, validated, tmp_path):
    folder = tmp_path / "run"
    train.run(config(*validated, *option, "track=off", "progress=false"), folder, 1)
    last = records.read(folder).rows[-1]
    metric = f"eval/average/{name}"
    assert last["eval/average/accuracy"] != last["eval/average/val_accuracy"]
    assert objective(folder) == last[metric]
    assert progress.rank_runs([progress.read(folder)])[0] == metric
    said = []
    search = ["over={optimizer.lr: [0.1, 1]}", "jobs=1", "stress=false", f"out={tmp_path}/search"]
    assert tune.main([*search, *validated, *option], said.append) == 0
    assert metric in (tmp_path / "search/trials.jsonl").read_text()
    assert ("task.select_on=validation tunes" in "\n".join(said)) == (not option)


@pytest.mark.integration
@pytest.mark.parametrize("method", ["algorithm=dpsgd", "recipe=choco_block_sign", "algorithm=adpsgd cost=stragglers"])
def test_cached_model_on_metis_parts_resumes_exactly(method, validated, tmp_path):
    (tmp_path / "net.py").write_text(
        "from torch_geometric.nn import GCNConv\ndef net(classes): return GCNConv(-1, classes, cached=True)\n"
    )
    options = [*method.split(), *validated, "task.split_by=metis", f"task.model='{tmp_path}/net.py:net'"]
    options += ["checkpoint_every=2", "track=off", "progress=false"]
    whole = train.run(config(*options), tmp_path / "whole", 1)
    train.run(config(*options, "rounds=2"), tmp_path / "half", 1)
    resumed = train.run(config(*options, f"resume='{tmp_path}/half'"), tmp_path / "rest", 1)
    assert torch.equal(resumed[-1], whole[-1])
