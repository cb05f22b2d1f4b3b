"""Ordinary PyG models train on a node task as they do in a plain loop."""

import pytest
import torch

import experiments
from experiments.data.tasks.named_graphs import load
from experiments.data.tasks.nodes import Nodes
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
