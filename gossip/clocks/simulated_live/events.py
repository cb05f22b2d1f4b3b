"""The events of a simulated live run: local steps, and the sending and arrival of each message."""

import heapq
import math
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, cast

import torch

from gossip.clocks.asynchronous.events import GRADIENT_DONE, Event, EventQueue
from gossip.clocks.asynchronous.groups import Graph, Link
from gossip.clocks.live import rules
from gossip.cost.model import Cost
from gossip.faults import Faults

# Further kinds of entries in the queue; checkpoints hold these numbers.
MODEL_ARRIVED, HEADER_ARRIVED, READY_ARRIVED, ANSWER_LEFT, TURN_DUE = range(4, 9)
CHOICES_AT_ONCE = 64  # the number of a worker's choices whose random values are drawn in one call
_COUNTS = ("exchanges", "answers", "busy", "attempts", "restarts", "_choices")
_SECONDS = ("reply_seconds", "_overdue_seconds", "_exchanged_at", "_paused_until")
_OF_ENDS = ("_numbers", "_left_at", "_arrives_at")
_OTHERS = ("_pending", "_answering", "_requests", "_paused")


class End(NamedTuple):
    """One worker's end of an edge. `opposite` is the index of the other end, and `slot` that of this end's memory."""

    worker: int
    peer: int
    opposite: int
    slot: int


class LiveQueue(EventQueue):
    """Generates the events of the protocol of `gossip.Live`, whose decisions it takes from the same rules.

    The `link` of an event is (action, end, number of the exchange). The action is "request" (send after a step), "answer" (send,
    then receive) or "receive". Its `mixing` holds the worker, and n + the index of each end whose message it writes or reads. So
    a `WaveScheduler` keeps a message's arrival after its sending.

    Args:
        size: the bytes of a message.
        is_small: whether a worker answers any number of messages at once. Large ones are read and answered in turn.
        paces: the minimum seconds of each worker's steps.
        interval: the minimum seconds between the exchanges that a worker begins.
        handshake: whether a long message's header, and the notice that its receiver is ready, take time.

    Attributes:
        ends: the ends of all edges.
        faults: of these, the queue applies pauses and cuts.
        unsized: None, or the messages that wait for `send_sized`, if sizes depend on the data.
        exchanges, answers, busy, attempts, reply_seconds: each worker's counts, as in `gossip.Live.report`.
        restarts: how often each worker has returned.
    """

    clock = "live"
    faults: Faults | None = None
    unsized: list[tuple[int, int, bool]] | None = None
    _SAVED = EventQueue._SAVED | {name: name for name in (*_COUNTS, *_SECONDS, *_OF_ENDS, *_OTHERS)}

    def __init__(
        self,
        graph: Graph,
        cost: Cost,
        seed: int,
        *,
        local_steps: int,
        size: float,
        is_small: bool,
        paces: Sequence[float],
        interval: float,
        handshake: bool = True,
    ) -> None:
        n = graph.n
        self.ends = list_ends(graph)
        self._ends_of: list[list[int]] = [[] for _ in range(n)]
        for index, end in enumerate(self.ends):
            self._ends_of[end.worker].append(index)
        self._is_small = is_small
        self._handshake = handshake
        self._paces = paces
        self._least_interval = interval
        self._samples: list[tuple[int, int, list[list[float]]]] = [(0, 0, [])] * n  # restarts, first number, values

        # Of each worker:
        self.exchanges, self.answers, self.busy, self.attempts, self.restarts, self._choices = (
            [0] * n for _ in _COUNTS
        )
        self.reply_seconds, self._overdue_seconds, self._exchanged_at, self._paused_until = (
            [0.0] * n for _ in _SECONDS
        )
        self._pending: list[dict[int, float]] = [{} for _ in range(n)]  # end → when its unanswered exchange began
        self._answering: list[dict[int, float]] = [{} for _ in range(n)]  # end → when its large request got its turn
        self._requests: list[list[Link]] = [[] for _ in range(n)]  # these wait for their turn
        self._paused: list[int] = []  # the indices of the pauses that have begun

        # Of each end:
        self._numbers = [0] * len(self.ends)  # of its latest exchange
        self._left_at = [0.0] * len(self.ends)  # when its latest message has left
        self._arrives_at = [0.0] * len(self.ends)  # when its latest message arrives
        super().__init__(graph, cost, seed, local_steps=local_steps, wait=False, size=size)

    @property
    def is_empty(self) -> bool:
        """Whether nothing is left to happen, which needs `stop_stepping`."""
        return not self._heap

    @property
    def cut(self) -> frozenset[tuple[int, int]]:
        """The links that are cut now."""
        return frozenset() if self.faults is None else self.faults.cut(self._progress)

    def advance(self) -> list[Event]:
        """Process the next entry of the queue and the messages that follow it at the same time, and return their events."""
        return super().advance() + self._deliver_now()

    def _deliver_now(self) -> list[Event]:
        events: list[Event] = []
        while self._heap and self._heap[0][0] == self.time and self._heap[0][2] != GRADIENT_DONE and not self.unsized:
            events += super().advance()
        return events

    def send_sized(self, sizes: Mapping[int, float]) -> list[Event]:
        """Send the `unsized` messages, given the bytes of each end's latest one, and return the events of this moment."""
        messages = self.unsized or []
        self.unsized = []
        for index, number, is_request in messages:
            self._post(index, number, is_request, sizes[index])
        return self._deliver_now()

    def stop_stepping(self) -> None:
        """Discard the gradients in progress, so that only the exchanges in flight continue."""
        self._heap = sorted(entry for entry in self._heap if entry[2] not in (GRADIENT_DONE, TURN_DUE))

    def set_absent(self, absent: frozenset[int]) -> list[Event]:
        """Continue without these workers and with all others, and return the events of the gradients that start now.

        The edges of a worker that leaves are closed, and their messages are lost.
        """
        returning = tuple(sorted(self.absent - absent))
        self.absent = absent
        closed = self.list_closed_ends()
        for index in closed:
            worker = self.ends[index].worker
            self._pending[worker].pop(index, None)
            self._answering[worker].pop(index, None)
            self._requests[worker] = [request for request in self._requests[worker] if request[0] not in closed]
            self._numbers[index] = 0
            self._left_at[index] = self._arrives_at[index] = 0.0
        self._heap = sorted(
            entry for entry in self._heap if entry[3][0] not in absent and not (entry[4] and entry[4][0] in closed)
        )
        for worker in returning:
            self.restarts[worker] += 1
            self._choices[worker] = 0
            self._exchanged_at[worker] = self._paused_until[worker] = self.time
        for worker in range(self.graph.n):
            self._give_turns(worker)
        self._new_events = []
        self._emit(starting=self._start_gradients(returning))
        return self._new_events

    def list_closed_ends(self) -> set[int]:
        """Return the indices of both ends of each edge that has an absent worker."""
        return {index for index, end in enumerate(self.ends) if not self.absent.isdisjoint(end[:2])}

    # -- the entries of the queue ----------------------------------------------------------------------------------

    def _dispatch(self, kind: int, workers: tuple[int, ...], link: Link | None) -> None:
        (worker,) = workers
        if kind == GRADIENT_DONE:
            self._on_gradient_done(worker)
        elif self._paused_until[worker] > self.time:
            self._push_at(self._paused_until[worker], kind, worker, link)
        elif kind == MODEL_ARRIVED:
            self._on_model(*cast("Link", link))
        elif kind == HEADER_ARRIVED:
            self._on_header(worker, cast("Link", link))
        elif kind == READY_ARRIVED:
            self._transmit(*cast("Link", link))
        else:
            if link is not None:
                self._answering[worker].pop(link[0], None)
            self._give_turns(worker)

    def _on_gradient_done(self, worker: int) -> None:
        """Apply a worker's gradient, begin an exchange if one is due and possible, and start the next gradient."""
        workers = (worker,)
        self._count_steps(workers)
        index = None
        is_due = self.time >= self._exchanged_at[worker] + self._least_interval * (1 - 1e-9)
        if is_due and self.steps[worker] % self.local_steps == 0:
            index = self._choose_end(worker)
        if index is None:
            self._emit(stepping=workers, starting=workers)
            self._start_gradient(worker, self._pause_if_due(worker))
            return
        self._exchanged_at[worker] = self._pending[worker][index] = self.time
        number = self._send_model(index, is_request=True)
        self._emit((worker, self.graph.n + index), ("request", index, number), workers, workers)
        self._start_gradient(worker, self.cost.processing + self._pause_if_due(worker))
        self._give_turns(worker)  # a request that waits on this edge has crossed, and needs no turn

    def _on_model(self, sender: int, number: int, is_request: bool) -> None:
        """Handle the arrival of the message of the end `sender`: answer it unless it has crossed, and complete the exchange."""
        index = self.ends[sender].opposite
        worker, peer, _, _ = self.ends[index]
        n = self.graph.n
        begun = self._pending[worker].pop(index, None)
        if rules.must_answer(begun is not None, is_request):
            self._send_model(index, is_request=False)
            self._emit((worker, n + sender, n + index), ("answer", index, number))
        else:
            self._emit((worker, n + sender), ("receive", index, number))
            self._end_turn(index)
        if begun is None or rules.counts_as_answer(True, is_request, worker, peer):
            self.answers[worker] += 1
            return
        seconds = self.time - begun
        self._overdue_seconds[worker] += rules.count_overdue(seconds, self._patience(worker), self.exchanges[worker])
        self.exchanges[worker] += 1
        self.reply_seconds[worker] += seconds

    # -- exchanges -------------------------------------------------------------------------------------------------

    def _choose_end(self, worker: int) -> int | None:
        """Return a random free end, or None if an exchange is still in flight, no end is free, or the exchange is lost."""
        self.attempts[worker] += 1
        pending = self._pending[worker]
        if any(self._holds_up(self.ends[index], begun) for index, begun in pending.items()):
            self.busy[worker] += 1
            return None
        free = self._ends_of[worker]
        if pending or self.unsized is not None or self.size > rules.FRAME_BYTES:
            free = [index for index in free if index not in pending and self._left_at[index] <= self.time]
        if self.faults is not None:
            cut = self.cut
            peers = ((index, self.ends[index].peer) for index in free)
            free = [
                i for i, peer in peers if peer not in self.absent and (min(worker, peer), max(worker, peer)) not in cut
            ]
        if not free:
            return None
        self._choices[worker] += 1
        return rules.choose(free, self._draw_choice(worker), self.loss)

    def _holds_up(self, end: End, begun: float) -> bool:
        has_paused_since = self._paused_until[end.peer] > begun
        return rules.holds_up(begun, self.time, self._patience(end.worker), has_paused_since)

    def _draw_choice(self, worker: int) -> list[float]:
        number = self._choices[worker]
        restarts, first, samples = self._samples[worker]
        if restarts != self.restarts[worker] or not 0 <= number - first < len(samples):
            numbers = torch.arange(number, number + CHOICES_AT_ONCE)
            samples = rules.draw_choices(self.seed, self.restarts[worker], numbers, torch.tensor([worker]))
            first = number
            self._samples[worker] = self.restarts[worker], first, samples
        return samples[number - first]

    def _patience(self, worker: int) -> float:
        usual_seconds = self.reply_seconds[worker] - self._overdue_seconds[worker]
        return rules.compute_patience(rules.expect_seconds(self.exchanges[worker], usual_seconds, self.size))

    def _may_overload_links(self) -> bool:
        return True

    # -- messages --------------------------------------------------------------------------------------------------

    def _send_model(self, index: int, is_request: bool) -> int:
        """Send an end's message of its next exchange, and return the number of that exchange."""
        self._numbers[index] += 1
        number = self._numbers[index]
        if self.unsized is None:
            self._post(index, number, is_request, self.size)
        else:
            self.unsized.append((index, number, is_request))
        return number

    def _post(self, index: int, number: int, is_request: bool, size: float) -> None:
        """Put a message on its way. Of a long one only the header leaves now, and the rest when the receiver is ready."""
        message = index, number, is_request, size
        if size <= rules.FRAME_BYTES:
            self._transmit(*message)
            return
        self._left_at[index] = math.inf
        self._push_at(self._carry_notice(index), HEADER_ARRIVED, self.ends[index].peer, message)

    def _on_header(self, worker: int, message: Link) -> None:
        is_request = message[2]
        if is_request and not self._is_small:
            self._requests[worker].append(message)
            self._give_turns(worker)
        else:
            self._report_ready(message)

    def _report_ready(self, message: Link) -> None:
        sender = self.ends[message[0]]
        self._push_at(self._carry_notice(sender.opposite), READY_ARRIVED, sender.worker, message)

    def _transmit(self, index: int, number: int, is_request: bool, size: float) -> None:
        self._push_at(self._carry(index, size), MODEL_ARRIVED, self.ends[index].peer, (index, number, is_request))
        self._left_at[index] = self.time if size <= rules.FRAME_BYTES else self._messages.left_at
        self._end_turn(index)

    def _carry_notice(self, index: int) -> float:
        return self._carry(index, 0.0) if self._handshake else self.time

    def _carry(self, index: int, size: float) -> float:
        """Send bytes from an end now, and return the time at which they arrive. An edge keeps their order."""
        worker, peer, _, _ = self.ends[index]
        seconds = self._messages.send(worker, peer, size, self.time)
        self._arrives_at[index] = max(self._arrives_at[index], self.time + seconds)
        return self._arrives_at[index]

    def _give_turns(self, worker: int) -> None:
        """Call for the large requests to a worker that have crossed its own, and for the next if no other is being answered."""
        for request in list(self._requests[worker]):
            index = self.ends[request[0]].opposite
            if index not in self._pending[worker]:
                if rules.seconds_until_turn(self._answering[worker].values(), self.time, self._patience(worker)):
                    continue
                self._answering[worker][index] = self.time
            self._requests[worker].remove(request)
            self._report_ready(request)
        if self._requests[worker] and not any(entry[2:4] == (TURN_DUE, (worker,)) for entry in self._heap):
            seconds = rules.seconds_until_turn(self._answering[worker].values(), self.time, self._patience(worker))
            self._push_at(math.nextafter(self.time + seconds, math.inf), TURN_DUE, worker, None)

    def _end_turn(self, index: int) -> None:
        """Free the buffers with which an end has answered, once the exchange is complete and its own message has left."""
        worker = self.ends[index].worker
        if index in self._answering[worker] and index not in self._pending[worker] and self._left_at[index] < math.inf:
            self._push_at(max(self.time, self._left_at[index]), ANSWER_LEFT, worker, (index,))

    def _push_at(self, time: float, kind: int, worker: int, link: Link | None) -> None:
        self._entries_pushed += 1
        heapq.heappush(self._heap, (time, self._entries_pushed, kind, (worker,), link))

    # -- gradients -------------------------------------------------------------------------------------------------

    @property
    def _progress(self) -> float:
        return self.updates / self._updates_per_round

    def _pause_if_due(self, worker: int) -> float:
        """Begin the worker's pauses that are due, and return their seconds."""
        seconds = 0.0
        for number, pause in enumerate(self.faults.pauses if self.faults else ()):
            if pause.worker == worker and number not in self._paused and (pause.round or 0) <= self._progress:
                self._paused.append(number)
                seconds += pause.lasting
                self._paused_until[worker] = self.time + seconds
        return seconds

    def _start_gradient(self, worker: int, delay: float = 0.0) -> None:
        self._updates_at_start[worker] = self.updates
        seconds = max(self._paces[worker], self._timing.get_draw(worker, self.steps[worker]).seconds)
        self._push(delay + seconds, GRADIENT_DONE, (worker,), None)

    def state_dict(self) -> dict[str, Any]:
        return super().state_dict() | {"clock": self.clock}


def list_ends(graph: Graph) -> list[End]:
    """Return the ends of all edges, sorted by worker and neighbour. Slot 0 is left for the state of the local steps."""
    pairs = [(i, j, slot) for i, peers in enumerate(graph.neighbours) for slot, j in enumerate(sorted(peers), 1)]
    index_of = {(i, j): index for index, (i, j, _) in enumerate(pairs)}
    return [End(i, j, index_of[j, i], slot) for i, j, slot in pairs]
