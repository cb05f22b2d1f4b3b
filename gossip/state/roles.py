"""Distinguishes the hidden weight matrices of a model from its embeddings and its output layer."""

import re

from torch import nn

_EMBEDDING = re.compile(r"(^|[._])emb")  # as in `pos_embed`, which may be a bare parameter
_HEADS = {"head", "lm_head", "classifier", "output_layer", "unembed"}
_CONVOLUTIONS = (nn.Conv1d, nn.Conv2d, nn.Conv3d, nn.ConvTranspose1d, nn.ConvTranspose2d, nn.ConvTranspose3d)


def hidden_matrices(model: nn.Module, *, kernels: bool = False) -> frozenset[str]:
    """Return the names of the parameters with two axes, except those of the embeddings and of the output layer.

    These are the parameters for which `torch.optim.Muon` is meant. Embeddings are the weights of `nn.Embedding` and
    `nn.EmbeddingBag`, and parameters with a word in their name that starts with "emb". The output layer is the first of these
    that exists: the model's `get_output_embeddings()`, a layer that is tied to an embedding, the last layer in a module named
    `head`, `lm_head`, `classifier`, `output_layer` or `unembed`, and the last layer that was added to the model.

    With `kernels`, the result also names the kernels of torch's convolution layers. It leaves out a convolution that is the
    model's first layer, as Muon's authors advise, and one that is its output layer.

    >>> import gossip
    >>> from torch import nn
    >>> gossip.hidden_matrices(nn.Sequential(nn.Embedding(11, 8), nn.Linear(8, 8), nn.Linear(8, 11)))
    frozenset({'1.weight'})
    >>> gossip.hidden_matrices(nn.Sequential(nn.Conv2d(3, 8, 3), nn.Conv2d(8, 8, 3), nn.Linear(8, 2)), kernels=True)
    frozenset({'1.weight'})
    """
    embeddings = [module for module in model.modules() if isinstance(module, nn.Embedding | nn.EmbeddingBag)]
    excluded = {id(p) for module in (*embeddings, *_find_output_layers(model, embeddings)) for p in module.parameters()}
    inner_kernels = _find_inner_kernels(model) if kernels else set()
    return frozenset(
        name
        for name, p in model.named_parameters()
        if (p.ndim == 2 or id(p) in inner_kernels) and id(p) not in excluded and not _EMBEDDING.search(name)
    )


def _find_inner_kernels(model: nn.Module) -> set[int]:
    """Return the ids of the kernels of all convolutions, except one that reads the model's input."""
    kinds = (*_CONVOLUTIONS, nn.Linear, nn.Embedding, nn.EmbeddingBag)
    layers = [module for module in model.modules() if isinstance(module, kinds)]
    convolutions = [layer for layer in layers[1:] if isinstance(layer, _CONVOLUTIONS)]
    # Weight normalisation adds gains of shape (r, 1, 1).
    return {id(p) for layer in convolutions for p in layer.parameters() if p.ndim > 2 and p.shape[1:].numel() > 1}


def _find_output_layers(model: nn.Module, embeddings: list[nn.Embedding | nn.EmbeddingBag]) -> list[nn.Module]:
    get_output_layer = getattr(model, "get_output_embeddings", None)
    if callable(get_output_layer):
        declared = get_output_layer()
        if isinstance(declared, nn.Module):
            return [declared]
    layers = {name: module for name, module in model.named_modules() if _is_layer(module)}
    tables = {id(p) for embedding in embeddings for p in embedding.parameters()}
    tied = [layer for layer in layers.values() if any(id(p) in tables for p in layer.parameters())]
    if tied:
        return tied
    named = [layer for name, layer in layers.items() if _HEADS.intersection(name.split("."))]
    return (named or list(layers.values()))[-1:]


def _is_layer(module: nn.Module) -> bool:
    """Return whether a module has a matrix or a kernel, and is neither an embedding nor a container of other layers."""
    if isinstance(module, nn.Embedding | nn.EmbeddingBag):
        return False
    if isinstance(module, nn.Linear):  # also with a parametrization, which moves the weight to a child
        return True
    return not list(module.children()) and any(p.ndim > 1 for p in module.parameters())
