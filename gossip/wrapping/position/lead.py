"""Keeps a live worker from running ahead of its neighbours in a plain loop, which the slowest would otherwise end alone."""

import contextlib
import logging
import time
from collections.abc import Iterator, Sequence

from gossip.clocks.live.clock import Live
from gossip.clocks.live.edge import Pace
from gossip.clocks.live.liveness import STALL_TIMEOUTS, compute_heartbeat_interval
from gossip.network.transports.counting import ScriptCollectives
from gossip.network.transports.transport import PeerError
from gossip.utils.once import is_first_mention

log = logging.getLogger("gossip")
IN_MEETING = -1  # in place of a worker's steps
IN_COLLECTIVE = -2  # likewise; it counts as 0 steps, as the call may have ended since the note
ADVICE = "To let a worker run ahead, loop over optimizer.epochs or optimizer.until, or pass max_lead=None to wrap."


class Lead:
    """Counts a worker's steps since the script's last collective, and waits while they exceed a neighbour's by `bound`.

    The workers tell each other their `Pace` in notes. A neighbour that has entered a collective before this worker waits there,
    and so holds nobody back. That lets loops of different lengths reach a meeting, a sum or a barrier. Some ranks leave a
    broadcast or a gather before all have entered it, so a neighbour that stays in one holds nobody back either.

    Args:
        live: the worker's clock.
        bound: the largest lead in steps, the same at all workers; None for no limit.
        ranks: the global ranks of the workers.
    """

    def __init__(self, live: Live, bound: int | None, ranks: Sequence[int]) -> None:
        self._bound = bound
        self._collectives = ScriptCollectives()
        self._collectives.start(ranks)
        self._offset = -self._collectives.read_total()
        self._pace = Pace()
        self._is_in_meeting = False
        self._blocked: dict[int, Pace] = {}  # the neighbours that have stayed in a collective
        live.read_pace = self._read_pace

    def _read_pace(self) -> Pace:
        """Return this worker's pace. Any thread may call it."""
        pace = self._pace
        calls = self._collectives.read_total() + self._offset
        if self._is_in_meeting:
            return Pace(calls, IN_MEETING)
        if pace.calls == calls:
            return pace
        return Pace(calls, IN_COLLECTIVE if self._collectives.is_in_call() else 0)

    def count_step(self, live: Live) -> None:
        """Count a step, and tell the neighbours so often that they miss less than half of the bound."""
        if self._bound is None:
            return
        calls, steps = self._read_pace()
        self._pace = Pace(calls, steps + 1)
        if self._pace.steps % max(1, self._bound // 2) == 0:
            live._post_notes()

    @contextlib.contextmanager
    def meeting(self, live: Live) -> Iterator[None]:
        """Within this context, the worker holds nobody back."""
        self._is_in_meeting = True
        try:
            yield
        finally:
            self._is_in_meeting = False
            live._post_notes()

    def wait(self, live: Live) -> None:
        """Wait until this worker may take another step.

        Raises:
            PeerError: a neighbour lives, but has taken no step for as long as `finish` would wait.
        """
        begun = time.monotonic()
        heartbeat = compute_heartbeat_interval(live.timeout)
        with live.lock:
            while behind := self._list_behind(live):
                live.check()
                seconds = time.monotonic() - begun
                paces = {peer: live.edges[peer].peer_pace for peer in behind}
                blocked = {peer: pace for peer, pace in paces.items() if pace.steps == IN_COLLECTIVE}
                if blocked and seconds > heartbeat:  # so their notes are newer than the wait
                    self._blocked |= blocked
                    continue
                if seconds > live.timeout / 10:
                    self._report(live, behind[0], seconds)
                live.lock.wait(heartbeat)
            live.waited += time.monotonic() - begun

    def _list_behind(self, live: Live) -> list[int]:
        """Return the neighbours that hold this worker back."""
        if self._bound is None:
            return []
        paces = {peer: edge.peer_pace for peer, edge in live.edges.items() if edge.open}
        own = self._read_pace()
        # A neighbour that has stepped after more calls has counted some that this worker took no part in, such as a `recv`.
        if (calls := max((pace.calls for pace in paces.values() if pace.steps > 0), default=0)) > own.calls:
            self._offset += calls - own.calls
            own = Pace(calls)
        return [
            peer
            for peer, (calls, steps) in paces.items()
            if own.steps - (max(steps, 0) if calls == own.calls else 0) >= self._bound
            and calls <= own.calls
            and steps != IN_MEETING
            and self._blocked.get(peer) != (calls, steps)
            and not live.progress.finished[peer]
        ]

    def _report(self, live: Live, peer: int, seconds: float) -> None:
        ids = live.meter.ids
        text = f"Rank {ids[live.rank]} is {self._bound} steps ahead of rank {ids[peer]}, and has waited {seconds:.0f} s for it."
        if seconds > STALL_TIMEOUTS * live.timeout:
            raise PeerError(f"{text} {ADVICE}")
        if is_first_mention("lead", about=self):
            log.warning("%s %s", text, ADVICE)
