"""Builds a mixing matrix from the edge weights that a topology was loaded with."""

import warnings

import torch
from torch import Tensor

from graphs.properties import DUST, TOLERANCE, entries, matrix, without_drift
from graphs.topology import Topology, checked_topology

__all__ = ["given"]

ROUNDING = 0.02  # how far a sum of printed weights may be from 1: 0.33 + 0.33 + 0.33


def given(topology: Topology) -> Tensor:
    """Return the weights stored in `topology`, which come from a matrix or from weighted edges, as a mixing matrix.

    A matrix is read as W, so that x ← W x. The weight of an edge j → i is W_ij. Its rows or its columns must sum to 1. If the
    source has no self weights, they complete the rows: W_ii = 1 − Σ_j W_ij. Sums that miss 1 by at most 0.02, as those of
    printed weights do, are corrected on the diagonal with a warning.

    Args:
        topology: a weighted graph from `from_file`, `from_adjacency`, `from_edges`, `from_networkx` or `from_data`.

    Raises:
        ValueError: the topology has no weights, or they do not form a mixing matrix.

    >>> from graphs import from_edges
    >>> given(from_edges([(0, 1), (1, 2)], weights=[0.25, 0.5])).to_dense().tolist()
    [[0.75, 0.25, 0.0], [0.25, 0.25, 0.5], [0.0, 0.5, 0.5]]
    """
    weights = checked_topology(topology, "given").weights
    if weights is None:
        raise ValueError(
            "The topology has no stored weights, or all of them are 1. Load it from a matrix, or from edges with a column or "
            "attribute named weight (edge_weight in PyG), or use a weight rule such as metropolis."
        )
    W, error = _to_stochastic(weights)
    if W is None:
        raise ValueError(
            f"The given weights do not form a mixing matrix: {_describe_worst_sum(weights)}. Rows or columns must sum to 1; "
            "without self weights, rows may sum to less. Rescale the weights, or use a weight rule such as metropolis."
        )
    if error > TOLERANCE:
        warnings.warn(
            f"The sums of the given weights differ from 1 by up to {error:.2g}. The weights are assumed to be rounded, and "
            "have been corrected.",
            stacklevel=2,
        )
    return W


def can_mix(topology: Topology) -> bool:
    """Return whether the topology has stored weights that `given` can turn into a mixing matrix."""
    return topology.weights is not None and _to_stochastic(topology.weights)[0] is not None


def warn_of_unused_weights(topology: Topology, W: Tensor, rule: str) -> None:
    """Warn if the topology stores what look like mixing weights, but a different W from the default `rule` is used."""
    if topology.weights is None:
        return
    stored, _ = _to_stochastic(topology.weights)
    if stored is None and bool((topology.weights.values().abs() > 1).any()):  # counts, distances or a Laplacian
        return
    if stored is not None and not bool(((stored - W).coalesce().values().abs() > TOLERANCE).any()):
        return
    if stored is None:
        advice = f"The stored weights do not form a mixing matrix: {_describe_worst_sum(topology.weights)}."
    else:
        advice = "To use the stored weights, set weights=given, or pass graphs.given(topology) in Python."
    warnings.warn(
        f"The graph's own weights are not used: the workers mix with {rule} weights. {advice} To keep the {rule} weights "
        f"and silence this warning, set weights={rule} or pass graphs.{rule}(topology).",
        stacklevel=3,
    )


def _to_stochastic(weights: Tensor) -> tuple[Tensor | None, float]:
    """Make `weights` stochastic by adding missing self weights and correcting rounded sums.

    Returns the matrix, or None if the sums are too far from 1, and the error of the sums.
    """
    rows, columns, values = entries(weights)
    sums = [weights.sum(axis).to_dense() for axis in (1, 0)]
    errors = [float((total - 1).abs().max()) for total in sums]
    if min(errors) <= TOLERANCE:
        return without_drift(weights), 0.0
    if bool((rows == columns).any()):
        total = sums[0] if errors[0] <= ROUNDING else sums[1]
        error = min(errors)
    else:
        total = sums[0]
        error = max(0.0, float(sums[0].max()) - 1)
        # Rescale, so that no self weight is negative.
        values = values / (1 + error)
        total = total / (1 + error)
    if error > ROUNDING + DUST:
        return None, error
    i = torch.arange(len(total))
    correction = torch.where((1 - total).abs() > DUST, 1 - total, 0.0)
    return matrix(torch.cat([rows, i]), torch.cat([columns, i]), torch.cat([values, correction]), len(i)), error


def _describe_worst_sum(weights: Tensor) -> str:
    rows, columns, _ = entries(weights)
    total = weights.sum(1).to_dense()
    has_self_weights = bool((rows == columns).any())
    deviation = (total - 1).abs() if has_self_weights else total
    worker = int(deviation.argmax())
    return f"the weights of worker {worker} sum to {float(total[worker]):.6g}"
