"""Prepares weights that come from elsewhere for a run: sums that the algorithm needs are balanced if they are only rounded."""

import logging
from typing import Any

import numpy as np
from torch import Tensor

from gossip.algorithm import Algorithm
from gossip.run.used_mixing import Clock, is_synchronous
from graphs import Schedule, as_schedule, cycle
from graphs.io._imported_weights import find_negligible
from graphs.mixing._balance import balance_sums, measure_sums

log = logging.getLogger("gossip")
_SUMS = frozenset({"row_stochastic", "column_stochastic", "doubly_stochastic"})


def make_run_schedule(algorithm: object, mixing: Any, clock: Clock = None, force: bool = False) -> Schedule:
    """Return `as_schedule(mixing)`, with balanced sums if the algorithm would otherwise refuse it for their rounding.

    An algorithm that accepts the weights gets them as they are. Also log the negligible entries of a dense matrix, which has not
    come through a reader.

    >>> import gossip
    >>> W = [[0.75, 0.251], [0.25, 0.749]]
    >>> [make_run_schedule(each, W).doubly_stochastic for each in (gossip.SGP(), gossip.DPSGD())]
    [False, True]
    """
    schedule = as_schedule(mixing)
    if not isinstance(algorithm, Algorithm) or schedule.period is None:
        return schedule
    is_dense = isinstance(mixing, np.ndarray | list | tuple) or (isinstance(mixing, Tensor) and not mixing.is_sparse)
    if is_dense and (found := find_negligible([schedule(k) for k in schedule.rounds])):
        log.warning(
            "The mixing matrix: %s. To drop them, use graphs.given(graphs.from_adjacency(W, threshold=%g)).", *found
        )
    if (
        force
        or not is_synchronous(algorithm, clock)
        or not any(map(schedule.offence, _SUMS.intersection(algorithm.requires)))
    ):
        return schedule
    matrices = []
    for k in range(schedule.period):
        matrices.append(balance_sums(schedule(k)))
        if matrices[-1] is None:
            return schedule
    error = max(max(measure_sums(schedule(k))) for k in range(schedule.period))
    log.warning(
        "The sums of the mixing weights differ from 1 by up to %.2g, which %s does not allow. The weights are assumed to be "
        "rounded, and their rows and columns have been balanced.",
        error,
        type(algorithm).__name__,
    )
    return cycle(matrices)
