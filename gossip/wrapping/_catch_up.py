"""Ends an epoch together in lockstep, although the ranks have skipped different batches.

A rank whose pass has ended repeats what the others still do, with empty steps. It learns of their calls through the store.
A step only appends to a list, which a thread publishes once its rank makes no progress and another one has ended.
"""

import contextlib
import json
import logging
import sys
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from gossip.network.transports.bounded_store import BRIEF_TIMEOUT, SHORTEST_PAUSE
from gossip.network.transports.transport import PeerError, Transport
from gossip.network.waits import pause
from gossip.wrapping.lockstep_manager import LockstepManager

log = logging.getLogger("gossip")
STRANDED = (
    "Rank %d has used its batches, but others neither step nor end the epoch. If the ranks skip different batches, and the "
    "inner loop has a collective, pass steps=len(loader) to epochs()."
)
POLL = -1  # a look for SIGTERM; any other call is the index of the optimizer that steps
STALL_SECONDS = 0.05
MAX_LEAD = 1 << 16  # calls by which one rank can be ahead of another
END_EPOCH = "end the epoch"
_ENDED: "weakref.WeakKeyDictionary[Transport, int]" = weakref.WeakKeyDictionary()  # epochs, which name the keys


class _Behind(Exception):
    """Another rank has made a call that this one has not. Its argument is that call."""


class CatchUp:
    """Keeps the steps of `managers` equal at all ranks. A place in the run is the sum of their steps.

    Attributes:
        some_broke: whether some ranks, but not all, came to the last `end` by a `break`.
        is_abandoned: whether another rank has left the loop over the epochs while this one waited in `end`.
    """

    def __init__(self, managers: list[LockstepManager]) -> None:
        self.managers = managers
        self.some_broke = False
        self.is_abandoned = False
        self._lock = threading.RLock()  # guards the attributes below, and is not held during a request
        self._calls: deque[tuple[int, int]] = deque(maxlen=MAX_LEAD)  # as (place, call)
        self._began = time.monotonic()  # the epoch
        self._polled_at: int | None = None
        self._ended_at: int | None = None

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        stopped = threading.Event()
        for index, manager in enumerate(self.managers):
            manager.on_step = partial(self.record, index)
        thread = threading.Thread(target=self._watch, args=(stopped,), name="gossip epochs", daemon=True)
        thread.start()
        try:
            yield
        finally:
            stopped.set()
            for manager in self.managers:
                manager.on_step = None
            if thread is not threading.current_thread():  # which may collect an abandoned loop
                thread.join(BRIEF_TIMEOUT)

    def record(self, call: int) -> None:
        """Note that this rank begins a call in which it may wait for others."""
        place = self._read_place()
        with self._lock:
            self._calls.append((place, call))
        if call == POLL:
            self._polled_at = place

    def _read_place(self) -> int:
        return sum([manager.steps for manager in self.managers])

    def end(self, repeat: Callable[[int], None], may_be_behind: bool, flag: bool, has_broken: bool) -> bool:
        """Pass the calls of other ranks to `repeat` until all have ended. Return whether any has set `flag`."""

        def meet(transport: Transport) -> bool:
            self._ended_at = self._read_place()
            if may_be_behind and transport.size > 1:
                with transport._collective(END_EPOCH):
                    self._await_others(transport)
            status = (flag, has_broken)
            flags, breaks = zip(*([status] if self.is_abandoned else transport.gather(status, END_EPOCH)))
            self.some_broke = any(breaks) and not all(breaks)
            self._close_epoch(transport)
            return any(flags)

        if getattr(self.managers[0].transport, "alone", False):  # It has joined in a step of the others.
            repeat(0)
        while True:
            try:
                return bool(self.managers[0].run_collective(meet))
            except _Behind as behind:
                (call,) = behind.args
            repeat(call)

    def leave(self) -> None:
        """Publish all calls of this epoch, as this rank has left both loops and will not call `end`. Wait for no rank."""
        transport = self.managers[0].transport
        if transport.closed or sys.is_finalizing():
            return
        with contextlib.suppress(RuntimeError):  # The ranks that wait handle a failure of the store.
            store, prefix = _open_store(transport)
            store.set(f"{prefix}/left", json.dumps([entry for entry in self._calls if entry[1] != POLL]))
        self._close_epoch(transport)

    def _close_epoch(self, transport: Transport) -> None:
        with self._lock:
            self._calls.clear()
            self._began = time.monotonic()
            self._ended_at = self._polled_at = None
            _ENDED[transport] = _ENDED.get(transport, 0) + 1

    def _await_others(self, transport: Transport) -> None:
        """Return when all ranks have ended or one has left, or raise `_Behind`. Without a store, assume equal steps."""
        store, prefix = _open_store(transport)
        place = self._read_place()
        keys = [_name_call(prefix, place, call) for call in (POLL, 0) if call != POLL or self._polled_at != place]
        began = answered = time.monotonic()
        since = time.perf_counter()
        has_warned = False
        while time.monotonic() < answered + transport.timeout / 2:
            try:
                ends = _share_ends(store, prefix, transport.rank, place)
                if len(ends) == transport.size and place >= max(ends.values()):
                    return
                for key in keys:
                    if store.check([key]):
                        raise _Behind(int(store.get(key)))
                if store.check([f"{prefix}/left"]):
                    steps = dict(json.loads(store.get(f"{prefix}/left")))
                    if place in steps:
                        raise _Behind(steps[place])
                    self.is_abandoned = True
                    return
                answered = time.monotonic()
            except PeerError:  # The store may answer later.
                pass
            except RuntimeError:  # Its process has ended.
                return
            if not has_warned and transport._progress.is_quiet_for(transport.timeout / 2, since):
                has_warned = True
                log.warning(STRANDED, transport.rank)
            if transport.lost():
                raise RuntimeError("A connection was closed.")
            if transport._progress.is_quiet_for(transport.timeout, since):
                raise RuntimeError("Other ranks have neither stepped nor ended the epoch.")
            pause(began, SHORTEST_PAUSE)

    def _watch(self, stopped: threading.Event) -> None:
        published: set[str] = set()
        place = None
        moved = time.monotonic()
        seconds = STALL_SECONDS
        while not stopped.wait(seconds):
            if place != (place := self._read_place()):
                moved = time.monotonic()
                if not published:
                    continue
            with contextlib.suppress(RuntimeError):  # The ranks that wait handle a failure of the store.
                self._publish(published)
            now = time.monotonic()
            # Slow steps look like stalls. Pauses of 2 % of the epoch so far keep their requests rare.
            shortest = SHORTEST_PAUSE if published else max(STALL_SECONDS, (now - self._began) / 50)
            seconds = min(1.0, max(shortest, (now - moved) / 5))

    def _publish(self, published: set[str]) -> None:
        """Publish the calls that ranks which have ended lack, and add their keys to `published`."""
        transport = getattr(self.managers[0].transport, "current", self.managers[0].transport)
        with self._lock:
            if not isinstance(transport, Transport) or transport.closed or not (self._calls or self._ended_at):
                published.clear()
                return
            store, prefix = _open_store(transport)
            calls = list(self._calls)
            ended_at = self._ended_at
        ends = _share_ends(store, prefix, transport.rank, ended_at)
        if not ends:
            published.clear()
            return
        first = min(ends.values())
        missing = {_name_call(prefix, place, call): str(call) for place, call in calls if place >= first}
        if keys := [key for key in missing if key not in published]:
            store.multi_set(keys, [missing[key] for key in keys])
            published.update(keys)


def _open_store(transport: Transport) -> tuple[Any, str]:
    return transport.store("epochs", BRIEF_TIMEOUT), f"{transport._board.name}/{_ENDED.get(transport, 0)}"


def _name_call(prefix: str, place: int, call: int) -> str:
    return f"{prefix}/{'poll' if call == POLL else 'step'} {place}"


def _share_ends(store: Any, prefix: str, rank: int, place: int | None) -> dict[int, int]:
    """Return the places at which ranks have ended their passes, by rank. Publish this rank's `place`, if it has one."""
    key = f"{prefix}/ends"
    numbers = list(map(int, store.get(key).split())) if store.check([key]) else []
    ends = dict(zip(numbers[::2], numbers[1::2]))
    if place is not None and rank not in ends:
        store.append(key, f"{rank} {place} ")
        ends[rank] = place
    return ends
