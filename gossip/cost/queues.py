"""Times the messages of workers without rounds, which queue at network cards and links as those of a `Timeline` do."""

import bisect
import math
from collections import Counter
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from gossip.cost.lines import ROUNDING, Traffic
from gossip.cost.model import Cost
from graphs.routed_links import RoutedLinks

CACHED_TIMES = 1 << 18


class _Path(NamedTuple):
    """The latency from one worker to another, and the queues on the way: (number, bytes per second, is a card, is remote)."""

    latency: float
    bandwidth: float
    queues: tuple[tuple[int, float, bool, bool], ...]


class MessageQueues:
    """The time that earlier messages have taken on each card and link. Messages must be sent in the order of their times.

    A message passes its sender's card, its link, and one latency later its receiver's card. On each it uses the time that earlier
    messages have left free, and a wait in one queue delays its entry into the next. It arrives when it has passed all of them.

    Args:
        n: the number of workers.
        queues_links: whether messages also queue on a direct link. Leave it off if the senders keep to its rate by themselves.

    >>> import gossip
    >>> queues = MessageQueues(gossip.Cost(links=gossip.Links(latency=0.5, nic=100.0)), n=3, queues_links=True)
    >>> [queues.send(source, 0, size=100, now=0.0) for source in (1, 2)]            # both enter the card of worker 0
    [1.5, 2.5]
    """

    def __init__(self, cost: Cost, n: int, queues_links: bool) -> None:
        links = cost.links
        self._cost = cost
        self._n = n
        self._hosts = list(range(n)) if links.hosts is None else list(links.hosts)[:n]
        self._send_rates, self._receive_rates = (rates.tolist() for rates in links.cards(n))
        self._traffic = Traffic(links.lines, 0.0) if isinstance(links, RoutedLinks) else None
        self._queues_links = queues_links and self._traffic is None
        has_cards = min(*self._send_rates, *self._receive_rates) < math.inf
        has_bandwidth = bool(np.isfinite(links._bandwidths).any())
        self.has_queues = has_cards or self._traffic is not None or (self._queues_links and has_bandwidth)
        self.left_at = 0.0  # when the latest message has left its sender
        self._paths: dict[tuple[int, int], _Path] = {}
        self._alone: dict[tuple[int, int, float], float] = {}
        self._spans: dict[int, list[float]] = {}  # of each queue: begin, end, begin, end, … of its busy periods
        self._ends: dict[int, dict[int, float]] = {}  # with crowding, when each connection of a card falls idle

    def time_alone(self, source: int, target: int, size: float) -> float:
        """Return the seconds that a message takes on an idle network."""
        if source == target:
            return 0.0
        key = source, target, size
        if key not in self._alone:
            if len(self._alone) >= CACHED_TIMES:  # sizes may vary
                self._alone.clear()
            self._alone[key] = float(self._cost.message(*key))
        return self._alone[key]

    def send(self, source: int, target: int, size: float, now: float) -> float:
        """Send `size` bytes at the time `now`, and return the seconds until they arrive."""
        if not self.has_queues:
            self.left_at = now
            return self.time_alone(source, target, size)
        return self.send_together(((source, target),), size, now)

    def send_together(self, pairs: Sequence[tuple[int, int]], size: float, now: float) -> float:
        """Send `size` bytes for each (source, target) at the time `now`, and return the seconds until the last arrive.

        Several messages share their cards from the start, as in a round, so none waits to enter its next queue.
        """
        seconds = 0.0
        self.left_at = now
        crowds = None
        if self._cost.links.crowding and len(pairs) > 1:
            crowds = Counter(queue[0] for pair in pairs for queue in self._get_path(*pair).queues)
        for source, target in pairs:
            if source != target:
                seconds = max(seconds, self._pass_queues(source, target, size, now, len(pairs) == 1, crowds))
        if self._traffic is not None and any(source != target for source, target in pairs):
            self._traffic.size = size
            seconds = max(seconds, self._traffic.send(tuple(pairs), now))
        return seconds

    def state_dict(self) -> dict[str, Any]:
        """Return the busy periods as plain Python types, for a checkpoint."""
        state: dict[str, Any] = {}
        if self._traffic is not None:
            state["_lines"] = self._traffic.bookings.spans.tolist()
        if self._spans:
            state["_cards"] = {queue: list(spans) for queue, spans in self._spans.items()}
            state["_connections"] = {queue: dict(ends) for queue, ends in self._ends.items()}
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore a `state_dict`. Queues that it lacks are idle."""
        if self._traffic is not None:
            self._traffic.bookings.spans = np.array(state.get("_lines", []), dtype=np.float64).reshape(3, -1)
        self._spans = {queue: list(spans) for queue, spans in state.get("_cards", {}).items()}
        self._ends = {queue: dict(ends) for queue, ends in state.get("_connections", {}).items()}

    def _pass_queues(
        self, source: int, target: int, size: float, now: float, is_alone: bool, crowds: Counter[int] | None
    ) -> float:
        """Book the queues of one message, and return the seconds until it arrives."""
        links = self._cost.links
        alone = self.time_alone(source, target, size)
        path = self._get_path(source, target)
        transfer = unhindered = size / path.bandwidth
        self.left_at = max(self.left_at, now + transfer)
        waited = 0.0
        for queue, rate, is_card, is_remote in path.queues:
            seconds = size / rate
            unhindered = max(unhindered, seconds)
            latency = path.latency if is_remote else 0.0
            credit = links.burst / rate if is_card else 0.0  # a token bucket
            head = now + waited + latency
            if is_card and links.crowding:
                ends = self._ends.setdefault(queue, {})
                connection = self._number_link(source, target)
                crowd = 1 + sum(end > head for other, end in ends.items() if other != connection)
                seconds *= 1 + links.crowding * (max(crowd, crowds[queue] if crowds else 1) - 1)
            wait = self._book(queue, head - credit, seconds, now - credit)
            passed = waited + max(0.0, wait + seconds - credit)
            if is_card and links.crowding:
                self._ends[queue][self._number_link(source, target)] = now + latency + passed
            if not is_remote:
                self.left_at = max(self.left_at, now + passed)
            transfer = max(transfer, passed)
            if is_alone:
                waited += max(0.0, wait - credit)
        return max(0.0, alone + (transfer - unhindered))

    def _book(self, queue: int, head: float, seconds: float, past: float) -> float:
        """Occupy `seconds` of a queue's free time from `head` on, and return how much later that ends than on an idle queue.

        Busy periods that end by the time `past` are forgotten.
        """
        spans = self._spans.setdefault(queue, [])
        del spans[: bisect.bisect_right(spans, past) // 2 * 2]
        tolerance = ROUNDING * (abs(head) + seconds)
        first = last = bisect.bisect_left(spans, head - tolerance) // 2 * 2
        wait = 0.0
        while last < len(spans) and spans[last] < head + seconds + wait - tolerance:
            if (overlap := spans[last + 1] - max(head, spans[last])) > tolerance:
                wait += overlap
            last += 2
        begin = head
        end = head + seconds + wait
        if last > first:
            begin = min(begin, spans[first])
            end = max(end, spans[last - 1])
        if last < len(spans) and spans[last] <= end + tolerance:
            end = max(end, spans[last + 1])
            last += 2
        spans[first:last] = begin, end
        return wait

    def _get_path(self, source: int, target: int) -> _Path:
        if (source, target) not in self._paths:
            links = self._cost.links
            latency, bandwidth = (float(values[0]) for values in links.of(np.array([source]), np.array([target])))
            queues = []
            if self._queues_links:
                queues.append((self._number_link(source, target), bandwidth, False, False))
            if self._hosts[source] != self._hosts[target]:
                queues.insert(0, (2 * self._hosts[source], self._send_rates[source], True, False))
                queues.append((2 * self._hosts[target] + links.full_duplex, self._receive_rates[target], True, True))
            limited = tuple(queue for queue in queues if queue[1] < math.inf)
            self._paths[source, target] = _Path(latency, bandwidth, limited)
        return self._paths[source, target]

    def _number_link(self, source: int, target: int) -> int:
        """Return the number of a link's queue. It is negative, and those of cards are not."""
        return -1 - (source * self._n + target)
