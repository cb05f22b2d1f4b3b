"""Hierarchical mixing weights, built from one matrix within the clusters and one between them."""

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from graphs.properties import checked, entries, matrix

__all__ = ["two_level"]


def two_level(W_inner: Any, W_outer: Any) -> Tensor:
    """Build a hierarchical mixing matrix: `W_inner` mixes within each cluster, `W_outer` between the clusters' first workers.

    .. math:: W = \\mathrm{diag}(W^{(1)}, …, W^{(c)}) + θ \\, P (W_\\mathrm{outer} − I) P^⊤

    P puts cluster k at its first worker, and θ ≤ 1 is the largest factor that leaves every first worker a self weight of at
    least 0. If all given matrices are symmetric, or have rows or columns that sum to one, W has the same property. Workers are
    numbered cluster by cluster.

    Args:
        W_inner: one (m, m) mixing matrix for all clusters, or a list with one matrix per cluster, of any sizes.
        W_outer: the (c, c) mixing matrix between the c clusters.

    Returns:
        A sparse (n, n) float64 matrix, where n is c·m or the sum of the cluster sizes.

    Three clusters of four workers, dense inside, with one link between each pair of clusters:

    >>> from graphs import complete, contraction, metropolis, ring
    >>> W = two_level(metropolis(complete(4)), metropolis(ring(3)))
    >>> W.shape[0], (8 * W.to_dense()[0, :5]).tolist(), round(contraction(W), 3)
    (12, [0.0, 2.0, 2.0, 2.0, 1.0], 0.928)
    """
    outer = checked(W_outer)
    c = outer.shape[0]
    one_per_cluster = isinstance(W_inner, Sequence) and not any(isinstance(W, Sequence) for W in W_inner)
    blocks = [checked(W) for W in W_inner] if one_per_cluster else [checked(W_inner)] * c
    if len(blocks) != c:
        raise ValueError(
            f"Got {len(blocks)} inner matrices, but W_outer mixes {c} clusters. Pass one matrix per cluster, or a single "
            "matrix for all of them."
        )
    sizes = torch.tensor([len(W) for W in blocks])
    first_workers = sizes.cumsum(0) - sizes
    parts = [entries(W) for W in blocks]
    rows, columns, weights = (torch.cat(part) for part in zip(*parts))
    shift = first_workers.repeat_interleave(torch.tensor([len(i) for i, _, _ in parts]))
    self_weight = torch.stack([W.to_dense()[0, 0] for W in blocks])
    i, j, outer_weights = entries(outer)
    outgoing = 1 - outer.to_dense().diagonal()
    limits = torch.where(outgoing > 0, self_weight / outgoing, torch.inf)
    theta = float(limits.min().clamp(0, 1))
    if theta == 0:
        k = int(limits.argmin())
        raise ValueError(
            f"The first worker of cluster {k} must have a positive self weight, got {float(self_weight[k]):g}. The weights "
            "between clusters are subtracted from it. Use graphs.lazy(W_inner)."
        )
    clusters = torch.arange(c)
    rows = torch.cat([rows + shift, first_workers[i], first_workers[clusters]])
    columns = torch.cat([columns + shift, first_workers[j], first_workers[clusters]])
    values = torch.cat([weights, theta * outer_weights, torch.full((c,), -theta).double()])
    return matrix(rows, columns, values, int(sizes.sum()))
