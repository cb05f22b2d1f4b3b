"""The step that the weights of every file and every adjacency matrix go through: negligible entries are named or dropped."""

import dataclasses
import logging
import math

import torch
from torch import Tensor

from graphs.io.stored_weights import WeightsByRound, list_stored_weights
from graphs.mixing.balance import ROUNDING, measure_sums
from graphs.numbers import within
from graphs.properties import TOLERANCE, entries, matrix
from graphs.topology import Topology

log = logging.getLogger(__name__)
_LARGEST_NOISE = 1e-4
_SEPARATION = 1e3  # the least ratio between the smallest weight that is meant and the largest noise
_ALWAYS_NEGLIGIBLE = 1e-8  # relative to the largest weight


def review_weights(topology: Topology, threshold: float, is_matrix: bool, source: str) -> Topology:
    """Return the topology without the edges whose weight is below `threshold` in size. Log if negligible ones remain.

    Args:
        is_matrix: whether `weights[i, j]` belongs to the edge i → j, as in an adjacency matrix, and not to j → i.
        source: names the file or the matrix in the log.
    """
    within("threshold", threshold, 0, math.inf)
    if threshold and list_stored_weights(topology):
        topology = _drop_small_weights(topology, threshold, is_matrix)
    if found := find_negligible(list_stored_weights(topology)):
        log.warning(
            "%s: %s. To drop them, pass threshold=%g (in a run, topology.threshold).", source, found[0], found[1]
        )
    return topology


def find_negligible(matrices: list[Tensor]) -> tuple[str, float] | None:
    """Describe the weights of edges that are far below all others, and return a threshold that drops them, or return None.

    >>> find_negligible([torch.tensor([[0.5, 0.5], [2e-9, 1.0]])])
    ('1 of 2 weights are at most 2e-09, far below the others, but each counts as an edge', 1e-08)
    """
    off_diagonal = [values[rows != columns] for rows, columns, values in map(entries, matrices)]
    if not sum(map(len, off_diagonal)):
        return None
    sizes = torch.cat(off_diagonal).abs()
    if sizes.min() > _LARGEST_NOISE:
        return None
    sizes = sizes.sort().values
    is_last = (sizes[1:] >= _SEPARATION * sizes[:-1]) | (sizes[:-1] <= _ALWAYS_NEGLIGIBLE * sizes[-1])
    is_last &= sizes[:-1] <= _LARGEST_NOISE
    if not is_last.any():
        return None
    count = int(is_last.nonzero()[-1]) + 1
    largest = float(sizes[count - 1])
    text = (
        f"{count} of {len(sizes)} weights are at most {largest:.2g}, far below the others, but each counts as an edge"
    )
    return text, float(f"1e{math.floor(math.log10(largest)) + 1}")


def describe_sums(topology: Topology) -> str:
    """Say which sums of the stored weights are 1. Return "" if there are no weights, or if no sums are near 1."""
    errors = [measure_sums(W) for W in list_stored_weights(topology)]
    parts = []
    for name, error in zip(("rows", "columns"), map(max, zip(*errors))):
        if error <= ROUNDING:
            parts.append(f"{name} sum to 1" + (f" ± {error:.1g}" if error > TOLERANCE else ""))
    return f"the weights' {' and '.join(parts)}" if parts else ""


def _drop_small_weights(topology: Topology, threshold: float, is_matrix: bool) -> Topology:
    n = topology.n

    def drop(W: Tensor) -> Tensor:
        rows, columns, values = entries(W)
        is_kept = values.abs() >= threshold
        return matrix(rows[is_kept], columns[is_kept], values[is_kept], n)

    matrices = [drop(W) for W in list_stored_weights(topology)]
    rows, columns = torch.cat([W.indices() for W in matrices], 1)
    sources, targets = (rows, columns) if is_matrix else (columns, rows)
    is_kept = torch.isin(topology.source * n + topology.target, sources * n + targets)
    fields = {"edge_index": topology.edge_index[:, is_kept]}
    if topology.lengths is not None:
        fields["lengths"] = topology.lengths[is_kept]
    if isinstance(topology, WeightsByRound):
        return WeightsByRound.of(fields["edge_index"], matrices)
    [W] = matrices
    return dataclasses.replace(topology, **fields, weights=None if bool((W.values() == 1).all()) else W)
