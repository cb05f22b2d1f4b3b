"""The spectral gap and the SLEM of a mixing matrix, or of the weights that a run on a graph uses by default.

`graphs.analysis.spectral` cannot take graphs itself, because the weight rules import it.
"""

import logging
from collections.abc import Callable, Mapping
from functools import wraps
from typing import Any, Concatenate

from graphs.analysis import acceleration, predict, spectral
from graphs.io.convert import _is_square_of_integers, as_topology
from graphs.mixing.schedules import as_schedule
from graphs.topology import Topology

log = logging.getLogger(__name__)


def _as_weights(W: Any) -> Any:
    items = W.values() if isinstance(W, Mapping) else W if isinstance(W, list | tuple) else ()
    if any(hasattr(item, "edge_index") or hasattr(item, "period") or hasattr(item, "nodes") for item in items):
        raise ValueError(f"Expected one graph, got {len(items)}. graphs.compare gives a table of several.")
    W = as_topology(W)
    if not isinstance(W, Topology):
        return W
    schedule = as_schedule(W)
    return schedule(0) if schedule.static else schedule


def _taking_graphs[**P, T](function: Callable[Concatenate[Any, P], T]) -> Callable[Concatenate[Any, P], T]:
    @wraps(function, assigned=("__name__", "__qualname__", "__doc__"))  # pickle must find it in this module
    def of_graph(W: Any, *args: P.args, **kwargs: P.kwargs) -> T:
        weights = _as_weights(W)
        if weights is not W and _is_square_of_integers(W):
            log.warning(
                "%s takes this matrix of integers for a graph, and uses its Metropolis weights. "
                "Pass floats for the matrix itself, or graphs.from_adjacency(A) for the graph.",
                function.__name__,
            )
        return function(weights, *args, **kwargs)

    summary, _, details = (function.__doc__ or "").partition("\n\n")
    of_graph.__doc__ = f"{summary}\n\n    W may be a graph, which gets its default weights as in `gap`.\n\n{details}"
    return of_graph


def gap(W: Any) -> float:
    """Return the spectral gap 1 − |λ|, where λ is the eigenvalue of W with the second largest modulus.

    `spectral_gap` is another name for this function.

    Args:
        W: (n, n) mixing matrix whose rows (or columns) sum to one; `Incompatible` otherwise. A graph stands for its default
            weights, see `as_schedule`.

    n = 1 has gap 1. Disconnected, bipartite and otherwise periodic graphs have gap 0, exactly. A W with negative
    weights may have a negative gap: it diverges. Eigenvalues of a directed W may be complex.

    >>> from graphs import metropolis, ring
    >>> round(gap(metropolis(ring(25))), 7), round(gap(ring(25)), 7), gap(ring(1))
    (0.0209446, 0.0209446, 1.0)
    """
    return spectral.gap(_as_weights(W))


spectral_gap = gap


def slem(W: Any) -> float:
    """Return the second largest eigenvalue modulus (SLEM) of W, the factor by which the disagreement shrinks per round.

    One copy of the eigenvalue 1 is left out, so the SLEM of a disconnected graph is 1.

    For a symmetric W it is the larger of |λ₂| and |λₙ|. See `gap` for the arguments, errors and special cases.

    >>> from graphs import metropolis, star, torus
    >>> round(slem(metropolis(star(16))), 6), round(slem(torus(4, 8)), 6)
    (0.9375, 0.882843)
    """
    return 1 - gap(W)


spectrum = _taking_graphs(spectral.spectrum)
extremes = _taking_graphs(spectral.extremes)
mixing_time = _taking_graphs(predict.mixing_time)
effective_neighbours = _taking_graphs(predict.effective_neighbours)
stationary = _taking_graphs(predict.stationary)
return_times = _taking_graphs(predict.return_times)
kemeny_constant = _taking_graphs(predict.kemeny_constant)
gossip_momentum = _taking_graphs(acceleration.gossip_momentum)
accelerated_contraction = _taking_graphs(acceleration.accelerated_contraction)
