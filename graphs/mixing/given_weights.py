"""Builds a mixing matrix from the edge weights that a topology was loaded with."""

import warnings

import torch
from torch import Tensor

from graphs.io.convert import as_topology
from graphs.io.stored_weights import UNREAD, WeightsByRound, list_stored_weights
from graphs.mixing.balance import ROUNDING, balance_sums, measure_sums
from graphs.properties import DUST, TOLERANCE, entries, matrix, without_drift
from graphs.topology import Topology, checked_topology

__all__ = ["given"]


def given(topology: Topology, *, balance: bool = False) -> Tensor:
    """Return the weights stored in `topology`, which come from a matrix or from weighted edges, as a mixing matrix.

    A matrix is read as W, so that x ← W x. The weight of an edge j → i is W_ij. Its rows or its columns must sum to 1. If the
    source has no self weights, they complete the rows: W_ii = 1 − Σ_j W_ij.

    Sums that miss 1 by at most 0.02, as those of printed weights do, are corrected on the diagonal with a warning. That makes a
    symmetric W doubly stochastic. Of another W, it corrects only the rows, or the columns if only those are near 1. A run
    balances such weights if its algorithm needs the other sums, too. With `weights.balance=true`, it does so for every
    algorithm.

    Args:
        topology: a weighted graph from `from_file`, `from_adjacency`, `from_edges`, `from_networkx` or `from_data`.
        balance: if rows and columns are both near 1, and the diagonal cannot correct both, scale both to 1.

    Returns:
        A sparse matrix (n, n), or (k, n, n) if the topology was read from a stack of k matrices, which a run uses in turn.

    Raises:
        ValueError: the topology has no weights, or they do not form a mixing matrix.

    >>> from graphs import from_edges
    >>> given(from_edges([(0, 1), (1, 2)], weights=[0.25, 0.5])).to_dense().tolist()
    [[0.75, 0.25, 0.0], [0.25, 0.25, 0.5], [0.0, 0.5, 0.5]]
    """
    topology = checked_topology(as_topology(topology), "given")
    stored = list_stored_weights(topology)
    if not stored and UNREAD in vars(topology):
        raise ValueError(f"The weights of the topology could not be read. {vars(topology)[UNREAD]}")
    if not stored:
        raise ValueError(
            "The topology has no stored weights, or all of them are 1. Load it from a matrix, or from edges with a column or "
            "attribute named weight (edge_weight in PyG), or use a weight rule such as metropolis."
        )
    is_stack = isinstance(topology, WeightsByRound)
    matrices = []
    largest_error = 0.0
    for k, weights in enumerate(stored):
        W, error = _to_stochastic(weights)
        if W is None:
            rule = "sinkhorn or push" if topology.directed else "metropolis"
            if is_stack:
                rule += " on each graph, with schedule=per_round or graphs.per_round"
            raise ValueError(
                f"The given weights{f' of round {k}' if is_stack else ''} do not form a mixing matrix: "
                f"{_describe_worst_sum(weights)}. Rows or columns must sum to 1; without self weights, rows may sum to less. "
                f"Rescale the weights, or use a weight rule such as {rule}."
            )
        largest_error = max(largest_error, error)
        if balance and max(measure_sums(W)) > TOLERANCE:
            balanced = balance_sums(weights if max(measure_sums(weights)) <= ROUNDING + DUST else W)
            W = W if balanced is None else balanced
        matrices.append(W)
    if largest_error > TOLERANCE:
        warnings.warn(
            f"The sums of the given weights differ from 1 by up to {largest_error:.2g}. The weights are assumed to be rounded, "
            f"and {_describe_correction(matrices)}",
            stacklevel=2,
        )
    return torch.stack(matrices).coalesce() if is_stack else matrices[0]


def _describe_correction(matrices: list[Tensor]) -> str:
    for name, errors in zip(("columns", "rows"), zip(*map(measure_sums, matrices))):
        if max(errors) > TOLERANCE:
            return f"have been corrected in their {name} only. If the other sums are near 1, a run that needs them balances both."
    return "have been corrected."


def can_mix(topology: Topology) -> bool:
    """Return whether the topology has stored weights that `given` can turn into a mixing matrix."""
    stored = list_stored_weights(topology)
    return bool(stored) and all(_to_stochastic(weights)[0] is not None for weights in stored)


def warn_of_unused_weights(topology: Topology, W: Tensor, rule: str) -> None:
    """Warn if the topology stores what look like mixing weights, but a different W from the default `rule` is used."""
    if topology.weights is None:
        return
    stored, _ = _to_stochastic(topology.weights)
    if stored is None and bool((topology.weights.values().abs() > 1).any()):  # counts, distances or a Laplacian
        return
    is_stack = isinstance(topology, WeightsByRound)
    if is_stack and all(bool((A.values() == 1).all()) for A in list_stored_weights(topology)):  # only edges
        return
    if stored is not None and not is_stack and not bool(((stored - W).coalesce().values().abs() > TOLERANCE).any()):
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
