"""A cache for the timing of rounds on shared physical links, because solving a round's queues takes milliseconds."""

from collections import OrderedDict
from collections.abc import Callable, Hashable

import numpy as np

from gossip.cost.lines import Bookings

KEPT = 64  # the number of cached rounds, enough for the period of a schedule


class Repeats:
    """A cache of the most recently solved rounds, with all times relative to the start of each round.

    A round is also solved in these relative times. So a result is bit-identical whether it was cached or not, and a checkpoint
    need not contain the cache.
    """

    def __init__(self) -> None:
        self._solved: OrderedDict[Hashable, tuple[np.ndarray, np.ndarray, np.ndarray]] = OrderedDict()

    def solve(
        self, messages: Hashable, times: np.ndarray, bookings: Bookings, solve: Callable[..., np.ndarray]
    ) -> np.ndarray:
        """Return `solve(*times)`, the workers' end times (n,), from the cache if possible, and update `bookings`.

        Args:
            messages: a key for everything that `solve` depends on, apart from the times and the bookings.
            times: an array (k, n). Nothing may be sent before its minimum, in this round or a later one.
        """
        origin = times.min()
        times = times - origin
        shift = np.array([[0.0], [origin], [origin]])
        spans = np.maximum(bookings.spans[:, bookings.spans[2] > origin] - shift, 0.0)  # the past delays nothing
        cards = bookings.cards - origin
        key = messages, times.tobytes(), spans.tobytes(), cards.tobytes()
        if key not in self._solved:
            bookings.spans = spans
            bookings.cards = cards
            self._solved[key] = solve(*times), bookings.spans, bookings.cards
            if len(self._solved) > KEPT:
                self._solved.popitem(last=False)
        ends, spans, cards = self._solved[key]
        bookings.spans = spans + shift
        bookings.cards = cards + origin
        return ends + origin
