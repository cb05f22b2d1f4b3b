"""Times the many equal steps of a ring all-reduce or all-gather, in closed form where there is one."""

import numpy as np

from gossip.cost.cards import Cards
from gossip.cost.exchange import Busy, TimedExchange

_FEW = 128  # up to this number of steps, each is timed as an exchange
_DURATIONS = 16  # the closed form takes a pass for each distinct duration of a message


def time_ring(
    ring: TimedExchange, time: np.ndarray, size: np.ndarray, busy: Busy, steps: int, may_skip: bool
) -> np.ndarray:
    """Return the end times (n,) of `steps` exchanges in which each worker sends `size[i]` bytes to the next in order."""
    sending = _time_sending(ring, size) if may_skip and steps > _FEW else None
    for step in range(steps):
        time = ring(time, size, busy, with_overhead=step == 0)
        if sending is not None and steps - step > 2 and isinstance(busy, np.ndarray) and _is_clear(ring, time, busy):
            workers = ring.target
            time[workers] = _skip(time[workers], np.roll(sending, -1), sending + ring.latency, steps - step - 2)
            return ring(time, size, busy, with_overhead=False)  # the last step books the cards
    return time


def _time_sending(ring: TimedExchange, size: np.ndarray) -> np.ndarray | None:
    """Return the seconds for which each edge's message occupies its sender, or None if there is no closed form."""
    if ring.links.handshake or not np.array_equal(ring.source, np.roll(ring.target, 1)):
        return None
    sending = size[ring.source] / ring.bandwidth
    if (cards := ring.cards) is not None:
        if not isinstance(cards, Cards) or cards.place.shape[1] > 1 or cards.burst:
            return None
        leaving, entering = size[ring.source][ring.outside] / cards.rate[:-1].reshape(2, -1)
        sending[ring.outside] = np.maximum(sending[ring.outside], leaving)
        if (entering > sending[ring.outside]).any():  # messages would queue at their receivers
            return None
    return sending if len(np.unique(sending)) <= _DURATIONS else None


def _is_clear(ring: TimedExchange, time: np.ndarray, busy: np.ndarray) -> bool:
    """Return whether each receiver's card is free when the next message arrives. It then is for all later messages."""
    if not isinstance(ring.cards, Cards):
        return True
    _, free_at = busy[ring.cards._card_of].reshape(2, -1)
    return bool((free_at <= (time[ring.source] + ring.latency)[ring.outside] * (1 + 1e-14)).all())


def _skip(time: np.ndarray, stay: np.ndarray, move: np.ndarray, steps: int) -> np.ndarray:
    """Return the result of `steps` repetitions of t_i ← max(t_i + stay_i, t_{i−1} + move_i) on a ring.

    That is the longest path that starts at some worker j and moves on to i. It spends all its other steps at the worker on its
    way with the largest `stay`.
    """
    places = np.arange(steps + len(time) + 1)  # the unrolled ring, in which worker i is last at steps + i
    workers = (places - steps) % len(time)
    ends = places[steps:-1]
    result = time
    for seconds in np.unique(stay):
        gain = np.cumsum(move[workers] - seconds)  # of moving instead of staying
        last_start = np.maximum.accumulate(np.where(stay[workers] >= seconds, places, -1))[ends]
        starts = np.stack((ends - steps, last_start + 1), 1).ravel()
        longest = np.maximum.reduceat(time[workers] - gain, starts)[::2] + gain[ends] + steps * seconds
        result = np.where(last_start >= ends - steps, np.maximum(result, longest), result)
    return result
