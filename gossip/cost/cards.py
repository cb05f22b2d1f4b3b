"""Queueing at network cards, each of which is shared by all messages of its host."""

import numpy as np

from graphs import Links


class Cards:
    """Network cards serve messages in the order of their arrival. Messages that arrive together end together.

    Message e begins at b_e and takes w_e = M_e (1 + ε (f − 1)) / N_e seconds, where N_e is the `rate` and f the number of
    messages of its card. A token bucket of S bytes makes the begin count S/N earlier. So message e ends at max(b_e, v_e), where
    v_e = max(v_{e−1}, b_e − S/N) + w_e = C_e + max_{e' ≤ e} (b_e' − S/N − C_{e'−1}), and C is the cumulative sum of w.
    """

    def __init__(self, card: np.ndarray, rate: np.ndarray, links: Links) -> None:
        order = np.argsort(card, kind="stable")
        self.card, first, count = np.unique(card[order], return_index=True, return_counts=True)
        self.crowded = (1 + links.crowding * (count - 1))[:, None]
        self._card_of = card
        self.rate = np.append(rate, 1.0)
        self.burst = links.burst
        self.place = np.full((len(count), count.max()), len(card))
        for row, begin, size in zip(self.place, first, count):
            row[:size] = order[begin : begin + size]

    def __call__(self, begin: np.ndarray, bytes: np.ndarray, busy: np.ndarray) -> np.ndarray:
        """Return the times (E,) at which messages have passed their cards, given their start times and sizes (E,).

        `busy` holds the time at which each card becomes free, and is updated in place.
        """
        b = np.append(begin, np.inf)[self.place]
        w = (np.append(bytes, 0.0) / self.rate)[self.place] * self.crowded
        begin_together = ((b == b[:, :1]) | (b == np.inf)).all()
        if begin_together and not self.burst:  # Each card's messages end together, so they need no sorting.
            busy[self.card] = np.cumsum(w, axis=1)[:, -1] + np.maximum(b[:, 0], busy[self.card])
            return busy[self._card_of]
        order = np.argsort(b, axis=1, kind="stable")
        b = np.take_along_axis(b, order, 1)
        w = np.take_along_axis(w, order, 1)
        credit = self.burst / np.take_along_axis(self.rate[self.place], order, 1)
        total = np.cumsum(w, axis=1)
        offset = np.maximum.accumulate(b - credit - (total - w), axis=1)
        end = total + np.maximum(offset, busy[self.card][:, None])
        busy[self.card] = np.where(np.isfinite(end), end, -np.inf).max(1)
        end = np.maximum(end, b)
        is_last = np.ones_like(b, dtype=bool)
        is_last[:, :-1] = b[:, 1:] != b[:, :-1]
        end = np.minimum.accumulate(np.where(is_last, end, np.inf)[:, ::-1], axis=1)[:, ::-1]
        result = np.empty(len(begin) + 1)
        result[np.take_along_axis(self.place, order, 1)] = end
        return result[:-1]


class UnevenCards:
    """`Cards` in groups of similar numbers of messages, so that a hub does not widen the table of all other cards."""

    def __init__(self, card: np.ndarray, rate: np.ndarray, links: Links) -> None:
        magnitude = np.log2(np.bincount(card)[card]).astype(int)
        groups = [np.flatnonzero(magnitude == each) for each in np.unique(magnitude)]
        self._groups = [(messages, Cards(card[messages], rate[messages], links)) for messages in groups]

    def __call__(self, begin: np.ndarray, bytes: np.ndarray, busy: np.ndarray) -> np.ndarray:
        end = np.empty(len(begin))
        for messages, cards in self._groups:
            end[messages] = cards(begin[messages], bytes[messages], busy)
        return end
