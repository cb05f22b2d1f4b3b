"""Builds and calls a user's model for node classification."""

from torch import nn

from gossip.oracle.replica import copied

_CACHES = ("_cached_edge_index", "_cached_adj_t", "_cached_x", "_cached_h")  # of PyG's layers with cached=True


def without_cached_graph(model: nn.Module) -> nn.Module:
    """Return the model, or a copy with empty caches if its layers remember a graph.

    PyG's only public way to empty them, `reset_parameters`, also draws new weights.
    """
    if all(vars(layer).get(name) is None for layer in model.modules() for name in _CACHES):
        return model
    model = copied(model)
    for layer in model.modules():
        for name in vars(layer).keys() & _CACHES:
            setattr(layer, name, None)
    return model
