"""Prepares weights that come from elsewhere for a run: sums that the algorithm needs are balanced if they are only rounded."""

import logging
from typing import Any, Protocol

import numpy as np
from torch import Tensor

from gossip.algorithm import Algorithm
from gossip.method_hooks import is_method
from gossip.run.used_mixing import Clock, are_weights_checked
from graphs import Incompatible, Schedule, Topology, as_schedule, cycle, pull
from graphs.io.convert import as_topology
from graphs.io.imported_weights import find_negligible
from graphs.mixing.balance import ROUNDING, balance_sums, measure_sums
from graphs.mixing.given_weights import can_mix
from graphs.properties import DUST

log = logging.getLogger("gossip")
_LIMIT = 2 * ROUNDING  # `given` corrects the rows on the diagonal, which adds their error to that of the columns.


class NetworkXGraph(Protocol):
    """Stands for NetworkX's graphs in annotations, without importing it."""

    def number_of_nodes(self) -> int: ...


Mixing = Schedule | Tensor | Topology | NetworkXGraph


def make_run_schedule(algorithm: object, mixing: Any, clock: Clock = None, force: bool = False) -> Schedule:
    """Return `as_schedule(mixing)`, with balanced sums if the algorithm would otherwise refuse it for their rounding.

    An algorithm that accepts the weights gets them as they are. Also log the negligible entries of a dense matrix, which has not
    come through a reader.

    >>> import gossip
    >>> W = [[0.75, 0.251], [0.25, 0.749]]
    >>> [make_run_schedule(each, W).doubly_stochastic for each in (gossip.SGP(), gossip.DPSGD())]
    [False, True]
    """
    mixing = as_topology(mixing)
    if weighs_directed_graphs(algorithm) and lacks_default_weights(mixing):
        mixing = pull(mixing)
    schedule = as_schedule(mixing)
    if not isinstance(algorithm, Algorithm) or schedule.period is None:
        return schedule
    is_dense = isinstance(mixing, np.ndarray | list | tuple) or (isinstance(mixing, Tensor) and not mixing.is_sparse)
    is_dense |= hasattr(mixing, "iloc")
    if is_dense and (found := find_negligible([schedule(k) for k in schedule.rounds])):
        log.warning(
            "The mixing matrix: %s. To drop them, use graphs.given(graphs.from_adjacency(W, threshold=%g)).", *found
        )
    if force or not are_weights_checked(algorithm, clock) or schedule.offence("doubly_stochastic") is None:
        return schedule
    error = 0.0
    for k in range(schedule.period):
        if (error := max(error, *measure_sums(schedule(k)))) > _LIMIT + DUST:
            return schedule
    if _accepts(algorithm, schedule):
        return schedule
    matrices = [balance_sums(schedule(k), _LIMIT) for k in range(schedule.period)]
    if any(W is None for W in matrices):
        return schedule
    balanced = cycle(matrices)
    if not _accepts(algorithm, balanced):
        return balanced  # The run's refusal then names what is missing besides the sums.
    log.warning(
        "The sums of the mixing weights differ from 1 by up to %.2g, which %s does not allow. The weights are assumed to be "
        "rounded, and their rows and columns have been balanced.",
        error,
        type(algorithm).__name__,
    )
    return balanced


def weighs_directed_graphs(algorithm: object) -> bool:
    """Return whether an algorithm runs on an irregular directed topology, which has no default weights."""
    if not isinstance(algorithm, Algorithm):
        return False
    return algorithm._weighs_directed_graphs or (is_method(algorithm) and not algorithm.requires)


def lacks_default_weights(mixing: Any) -> bool:
    """Return whether `mixing` is a topology that `as_schedule` rejects."""
    return isinstance(mixing, Topology) and mixing.directed and not mixing.regular and not can_mix(mixing)


def _accepts(algorithm: Algorithm, schedule: Schedule) -> bool:
    try:
        algorithm.check(schedule)
    except Incompatible:
        return False
    return True
