"""The meeting of live workers: the one place where they agree on their steps, their edges and what happens next.

A worker arrives with its reason, such as the end of an epoch or a call of `save`. The meeting completes the pending exchanges and
fixes every worker's steps, and all ranks get the same `Verdict`.

Meetings are numbered. A worker that arrives announces the number in its notes, so that a worker that waits in `finish` comes too,
and so does one that steps in a loop over `epochs`. The arrivals then travel in a collective of the main transport.
"""

import logging
import threading
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, Protocol

from gossip.clocks.live.edge import Edge
from gossip.clocks.live.liveness import StallWatch, compute_heartbeat_interval
from gossip.clocks.live.protocol import StatusTable
from gossip.network.meter import Meter
from gossip.network.transports.transport import PeerError, Transport

log = logging.getLogger("gossip")
FINISH = "finish()"
EPOCH = "the end of an epoch"
MAX_NAMED = 8  # ranks that an error lists for each call


class Arrival(NamedTuple):
    """Why a worker comes to a meeting.

    Attributes:
        call: its reason, as errors name it.
        inside: whether the call is made inside the loop over `until` or over an epoch, where the ranks are at different places.
        optional: whether the worker can drop its reason, and follow the others to their call.
        signal: what the worker knows of SIGTERM. The meeting only passes it on.
        error: the exception that the worker is handling.
        written: a digest of the weights that its loop has just written, if any. The meeting only passes it on.
    """

    call: str
    inside: bool = False
    optional: bool = False
    signal: Any = None
    error: str = ""
    written: str = ""


class Verdict(NamedTuple):
    """The result of a meeting. Except for `rank`, it is the same at all ranks.

    Attributes:
        rank: that of this worker in the meeting.
        arrivals: by rank.
        total: the run's steps.
        giving_way: the ranks that drop their reason. If there are any, the others wait for them in the next meeting.
        conflict: names the calls if they cannot be reconciled, and is empty otherwise.
        has_lost_edges: whether workers have given each other up, although all have come.
    """

    rank: int
    arrivals: list[Arrival]
    total: int
    giving_way: list[int]
    conflict: str
    has_lost_edges: bool


class Clock(Protocol):
    """The part of `gossip.Live` that a meeting uses."""

    rank: int
    timeout: float
    lock: threading.Condition
    edges: dict[int, Edge]
    lost: dict[int, str]
    progress: StatusTable
    meter: Meter
    _answering: bool
    _resting: bool
    _resting_peers: set[int]
    _posting: threading.Lock
    _other_steps: int
    _interrupted: set[int]
    _has_left: bool

    def lose(self, edge: Edge, reason: str) -> None: ...
    def check(self) -> None: ...
    def leave(self) -> None: ...
    def _is_exchanging(self, edge: Edge) -> bool: ...
    def _post_notes(self) -> None: ...
    def _wait_for(self, ready: Callable[[], bool], timeout: float) -> None: ...


def reconcile(arrivals: Sequence[Arrival], ids: Sequence[int]) -> tuple[list[int], str]:
    """Return the ranks that give way, and the description of a conflict or "". `ids` are the workers' names in it.

    >>> late_save = Arrival("gossip.save", inside=True, optional=True)
    >>> reconcile([late_save, Arrival("gossip.save")], [0, 1]), reconcile([late_save, late_save], [0, 1])
    (([0], ''), ([], ''))
    >>> reconcile([Arrival("average_model"), Arrival(FINISH, error="ValueError: bad")], [0, 1])
    ([], 'rank 0 is at average_model, and rank 1 is at finish() after ValueError: bad')
    """
    places = {Arrival(arrival.call, arrival.inside, error=arrival.error) for arrival in arrivals}
    giving_way = [rank for rank, arrival in enumerate(arrivals) if _gives_way(arrival, places)]
    if 0 < len(giving_way) < len(arrivals):
        return giving_way, ""
    if len({place.call for place in places}) == 1:
        return [], ""
    ranks_at: dict[str, list[int]] = {}
    for worker, arrival in zip(ids, arrivals):
        place = arrival.call
        if arrival.inside:
            place += " inside the loop of steps"
        if arrival.error:
            place += f" after {arrival.error}"
        ranks_at.setdefault(place, []).append(worker)
    return [], ", and ".join(f"{_name_ranks(ranks)} at {place}" for place, ranks in ranks_at.items())


def _gives_way(arrival: Arrival, places: set[Arrival]) -> bool:
    if not arrival.optional:
        return False
    others = [place for place in places if place.call != arrival.call]
    if arrival.call == EPOCH:  # A rank that has left the epoch by `break` ends it for all.
        return bool(others) and not any(place.inside or place.error for place in others)
    return bool(others) or (arrival.inside and not all(place.inside for place in places))


def _name_ranks(ranks: list[int]) -> str:
    if len(ranks) == 1:
        return f"rank {ranks[0]} is"
    more = f" and {len(ranks) - MAX_NAMED} more" if len(ranks) > MAX_NAMED else ""
    return f"ranks {', '.join(map(str, ranks[:MAX_NAMED]))}{more} are"


def attend(clock: Clock, transport: Transport, arrival: Arrival, what: str, rests: bool = False) -> Verdict:
    """Wait for all workers, complete their exchanges, and fix their steps. Nobody may step before the caller's next barrier.

    Args:
        transport: connects the same workers, with the same ranks.
        what: names the collectives, alike at all ranks.
        rests: whether the worker rests until the caller wakes it. Its loop may load other weights by then, so neighbours that
            have loaded theirs begin no exchange with it.

    Raises:
        PeerError: a worker is lost, or has not come within the transport's timeout.
    """
    is_holding = _is_held(clock.lock)
    with clock.lock:
        was_answering = clock._answering
        clock._answering = True
        clock.progress.call_meeting(urgently=not arrival.inside)
        clock._post_notes()  # A slow neighbour also learns from them that a shared budget of steps is spent.
        clock.lock.notify_all()
        status = (
            int(clock.progress.steps[clock.rank]),
            is_holding,
            _list_pending(clock),
            bool(clock.lost),
            was_answering,
        )
    try:
        reasons, statuses = zip(*transport.gather((tuple(arrival), status), what))
    except PeerError:  # After any other error the transport still works, so the call stands.
        clock.progress.answer_call()
        raise
    clock.progress.answer_call()
    steps, holding, pending, losses, answering = zip(*statuses)
    if any(pending) and not any(holding):
        _complete_pending(clock)
        losses = transport.gather(bool(clock.lost), what)
    # A thread that has sent an answer keeps the lock until it has updated the model. No note may show half of this change.
    with clock.lock, clock._posting:
        clock.progress.agree_on_steps(list(steps))
        clock._answering = was_answering
        clock._resting = rests and not any(holding)
        clock._resting_peers = {peer for peer in clock.edges if answering[peer]}
    if is_holding:
        log.warning(
            "The workers meet (%s) inside hold(), where exchanges cannot complete, so the average of their models may be "
            "slightly off. Make this call outside hold().",
            arrival.call,
        )
    arrivals = [Arrival(*reason) for reason in reasons]
    total = sum(steps) + clock._other_steps
    return Verdict(
        clock.rank,
        arrivals,
        total,
        *reconcile(arrivals, clock.meter.ids),
        has_lost_edges=any(losses) and not any(holding),
    )


def await_finish(clock: Clock, watch: StallWatch, attends: bool) -> bool:
    """Say that this worker has finished, and wait until all have. With `attends`, return False once a meeting is called.

    Unlike other meetings, this one survives lost workers and lasts while anybody steps, so it needs only the edges. A worker
    says that it has finished only when its own exchanges are complete. So once all have said it, none is in flight.
    """
    progress = clock.progress
    with clock.lock:
        while True:
            clock.check()
            missing = _list_pending(clock)
            if not missing:
                if not progress.finished[clock.rank]:
                    progress.mark_finished()
                missing = progress.find_unfinished({peer for peer, edge in clock.edges.items() if edge.open})
            # This is read last: a worker that calls a meeting does so before it finishes, and then all must attend.
            if attends and progress.is_called():
                return False
            if not missing:
                break
            _watch_missing(clock, watch, missing)
            if progress.changed:  # the change may reach the neighbours by no other path
                progress.changed = False
                clock._post_notes()
            else:
                clock.lock.wait(min(compute_heartbeat_interval(clock.timeout), watch.limit / 4))
        # Another worker may have given up on a common neighbour first.
        if watch.seconds > min(clock.timeout, watch.limit / 2):
            _give_up_on(clock, progress.lost, watch)
    return True


def _watch_missing(clock: Clock, watch: StallWatch, missing: list[int]) -> None:
    ids = clock.meter.ids
    edges = clock.edges.values()
    in_transit = [ids[edge.peer] for edge in edges if edge.peer_answers and clock._is_exchanging(edge)]
    steps = int(clock.progress.steps.sum())
    watch.observe(steps, [ids[rank] for rank in missing], in_transit, moved=sum(edge.moved for edge in edges))
    if watch.has_expired:  # those further away are given up by their own neighbours
        _give_up_on(clock, missing, watch)


def _give_up_on(clock: Clock, ranks: list[int], watch: StallWatch) -> None:
    for peer in clock.edges.keys() & ranks:
        clock.lose(clock.edges[peer], f"it has neither taken a step nor finished for {watch.seconds:.0f} s")


def close_edges(clock: Clock, transport: Transport) -> list[tuple[int, int]]:
    """Close all edges after a meeting, and return those on which only one end has applied the last exchange.

    Every rank must call it.
    """
    clock._has_left = True  # so that the neighbours' leaving is not logged as a loss
    transport.barrier("close the edges")
    clock.leave()
    with clock.lock:
        own = {peer: edge.number - (edge.pending or peer in clock._interrupted) for peer, edge in clock.edges.items()}
    applied = transport.gather(own, "count the exchanges of each edge")
    return [(i, j) for i, counts in enumerate(applied) for j in counts if i < j and counts[j] != applied[j][i]]


def _list_pending(clock: Clock) -> list[int]:
    return [peer for peer, edge in clock.edges.items() if edge.pending]


def _complete_pending(clock: Clock) -> None:
    """Wait for the answers to this worker's exchanges. A neighbour is lost if no byte of them moves within the timeout."""
    with clock.lock:
        while peers := _list_pending(clock):
            moved = {peer: clock.edges[peer].moved for peer in peers}
            clock._wait_for(lambda: not _list_pending(clock), clock.timeout)
            for peer in _list_pending(clock):
                if clock.edges[peer].moved == moved.get(peer):
                    clock.lose(clock.edges[peer], "it did not answer")


def _is_held(lock: threading.Condition) -> bool:
    """Return whether the calling thread holds the lock."""
    try:
        lock.notify(0)  # wakes nobody, and raises unless the caller holds the lock
    except RuntimeError:
        return False
    return True
