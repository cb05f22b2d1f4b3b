"""The timing of a parameter server on routed links, which depends on the server's site.

With `cost.average=server`, the server is placed at the site where it is fastest.
"""

import numpy as np

from gossip.cost.exchange import Busy, TimedExchange, free_cards
from gossip.cost.model import Cost


class RoutedServer:
    """A parameter server at the site of one of the workers, chosen so that an exchange on an idle network is fastest.

    Args:
        cost: a cost model with routed links.
        n: number of workers.
        workers: the workers that take part.
        up, down: (n,) bytes that each worker sends and receives; the site is chosen for these.
    """

    def __init__(self, cost: Cost, n: int, workers: np.ndarray, up: np.ndarray, down: np.ndarray) -> None:
        best = np.inf
        for site in workers:
            others = workers[workers != site]
            here = np.full(len(others), site)
            exchanges = TimedExchange(cost, n, others, here), TimedExchange(cost, n, here, others)
            seconds = _time_round_trip(exchanges, others, np.zeros(n), up, down, free_cards(cost, n)).max()
            if seconds < best * (1 - 1e-9):
                best = seconds
                self._exchanges = exchanges
                self._others = others

    def __call__(self, leave: np.ndarray, up: np.ndarray, down: np.ndarray, busy: Busy) -> np.ndarray:
        """Return the times (n,) at which workers that start sending at `leave` have received the server's answer."""
        return _time_round_trip(self._exchanges, self._others, leave, up, down, busy)


def _time_round_trip(
    exchanges: tuple[TimedExchange, TimedExchange],
    others: np.ndarray,
    leave: np.ndarray,
    up: np.ndarray,
    down: np.ndarray,
    busy: Busy,
) -> np.ndarray:
    inward, outward = exchanges
    uploaded = inward.by_edge(leave, up[others], busy)
    return outward.by_edge(uploaded, down[others], busy)
