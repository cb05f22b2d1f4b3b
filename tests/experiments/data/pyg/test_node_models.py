"""Ordinary PyG models train on a node task as they do in a plain loop."""

import copy
from functools import partial

import pytest
import torch
from torch.nn import functional

import experiments
import gossip
from experiments.config.options import make_config
from experiments.data.models import graph_models
from experiments.data.tasks.named_graphs import load
from experiments.data.tasks.nodes import Nodes
from experiments.runners.building import build
from graphs.pyg import import_pyg

geometric = import_pyg("nn")


@pytest.mark.parametrize("filled", [False, True])
@pytest.mark.parametrize("layer", ["GCNConv", "SGConv", "SSGConv"])
def test_cached_layers_train_evaluate_and_predict_as_uncached_ones(layer, filled):
    data = load("KarateClub")
    options = {"alpha": 0.1} if layer == "SSGConv" else {}
    plain, cached = (getattr(geometric, layer)(34, 4, cached=flag, **options) for flag in (False, True))
    cached.load_state_dict(plain.state_dict())
    other_edges = data.edge_index[:, :20]
    if filled:
        cached(data.x, other_edges)
    expected, result = (
        experiments.run(Nodes(data, 3, model), rounds=3, folder=None, progress=False) for model in (plain, cached)
    )
    assert torch.equal(result.models, expected.models)
    assert result["eval/average/loss"] == expected["eval/average/loss"]
    assert torch.equal(result.model(data.x, data.edge_index), expected.model(data.x, data.edge_index))
    remembered = other_edges if filled else data.edge_index
    assert torch.equal(cached(data.x, data.edge_index), plain(data.x, remembered))  # the user's cache is left alone


class TakesData(torch.nn.Module):
    def __init__(self, in_channels, out_channels):
        super().__init__()
        self.conv = geometric.GCNConv(in_channels, out_channels, normalize=False)

    def forward(self, data, embed=False):
        assert data.y is None
        data.x = data.x * data.pos
        return self.conv(data.x, data.edge_index, data.edge_weight)


def weighted(field="edge_weight"):
    data = import_pyg("transforms").GCNNorm()(load("KarateClub").clone())
    data[field] = data.pop("edge_weight").double()
    data.x = data.x.double()
    return data


def sequential(in_channels, out_channels):
    conv = geometric.GCNConv(in_channels, out_channels, normalize=False)
    return geometric.Sequential("x, edge_index, edge_weight", [(conv, "x, edge_index, edge_weight -> x")])


@pytest.mark.parametrize(
    ("model", "field"),
    [
        (TakesData, "edge_weight"),
        (sequential, "edge_weight"),
        (partial(geometric.GCNConv, normalize=False), "edge_attr"),
        (partial(geometric.GCN, hidden_channels=5, num_layers=2), "edge_weight"),
        (lambda classes: geometric.GCNConv(-1, classes, cached=True), "edge_weight"),
        (geometric.GraphConv(-1, 4), "edge_weight"),
    ],
)
def test_given_edges_give_the_gradient_and_metrics_of_the_whole_graph(model, field):
    data = weighted(field)
    data.pos = torch.linspace(1, 2, 34).double()[:, None]
    data.val_mask = ~data.train_mask & (torch.arange(34) < 15)
    data.test_mask = ~data.train_mask & ~data.val_mask
    task = Nodes(data, 3, model, halo=3, edges="given", dtype="float64")
    module = copy.deepcopy(task.model)
    if model is TakesData:
        scores = module(data.clone().update({"y": None}))
    else:
        scores = module(data.x, data.edge_index, data[field])
    assert scores.shape == (34, 4)
    losses = functional.cross_entropy(scores, data.y, reduction="none")
    losses[data.train_mask].mean().backward()
    expected = task.layout.flatten((name, p.grad) for name, p in module.named_parameters())
    x = task.initial().repeat(3, 1)
    torch.testing.assert_close(task.gradient(x, torch.arange(3), 0)[0].mean(0), expected)
    metrics = task.evaluate(x)
    for prefix, mask in (("", data.test_mask), ("val_", data.val_mask)):
        torch.testing.assert_close(metrics[f"{prefix}loss"][0], losses[mask].mean())
        assert metrics[f"{prefix}accuracy"][0] == (scores.argmax(1) == data.y)[mask].double().mean()
    assert torch.equal(task.draw_initial(0).double(), task.initial())
    assert not torch.equal(task.draw_initial(1).double(), task.initial())


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, "data.edge_weight and 34 self-loops"),
        ({"edges": "given", "model": graph_models.sage}, "data.edge_weight. Its forward"),
        ({"edges": "given"}, None),
    ],
)
def test_ignored_edge_data_are_named_once_and_reach_the_comparison(options, expected, caplog):
    result = experiments.run(Nodes(weighted(), 2, **options), rounds=2, folder=None, progress=False)
    assert caplog.text.count(expected or "does not get") == bool(expected)
    assert ("edge data was ignored" in str(experiments.compare([result]))) == bool(expected)


@pytest.mark.parametrize(
    ("field", "values", "expected"),
    [
        ("val_mask", torch.ones(34, 10, dtype=torch.bool), "val_mask is ignored"),
        ("val_mask", torch.arange(34) > 30, "3 validation nodes are also"),
        ("pos", torch.ones(34, 2), "does not get data.pos"),
    ],
)
def test_simulate_names_fields_that_it_cannot_use(field, values, expected, caplog):
    task = Nodes(load("KarateClub").clone().update({field: values}), 2)
    list(gossip.simulate(task, gossip.DPSGD(), task.topology, rounds=1))
    assert expected in caplog.text


def test_unsupported_models_and_data_get_their_remedy():
    class Pair(geometric.GCNConv):
        def forward(self, x, edge_index):
            return x, super().forward(x, edge_index)

    data = load("KarateClub")
    with pytest.raises(ValueError, match=r"returns a tuple.*\(embedding, logits\)"):
        experiments.run(Nodes(data, 2, Pair), rounds=1, folder=None, progress=False)
    with pytest.raises(ValueError, match="takes no edges"):
        Nodes(data, 2, "mlp")
    task = Nodes(weighted(), 2, sequential)
    with pytest.raises(ValueError, match=r"requires edge_weight\. With task\.edges=given"):
        task.evaluate(task.initial()[None])
    heterogeneous = data.to_heterogeneous()
    with pytest.raises(ValueError, match="to_homogeneous"):
        Nodes(heterogeneous, 2)
    task = Nodes(heterogeneous.to_homogeneous(), 2, partial(geometric.RGCNConv, num_relations=1), edges="given")
    assert task.evaluate(task.initial()[None])["loss"].isfinite().all()


def test_command_fills_only_the_channels_that_have_no_value(tmp_path):
    (tmp_path / "net.py").write_text(
        "from torch_geometric.nn import GCNConv\n"
        "def net(in_channels: int, out_channels: int): return GCNConv(in_channels, out_channels)\n"
    )
    model = f"task.model={tmp_path}/net.py:net"
    for options, outputs in (([], 4), (["task.model.out_channels=9"], 9)):
        assert build(make_config(["task=karate", "n=2", model, *options])).task.model.lin.weight.shape == (outputs, 34)
    with pytest.raises(Exception, match="requires the arguments in_channels, out_channels"):
        build(make_config(["task=digits", model]))
