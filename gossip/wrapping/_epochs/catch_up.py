"""Ends an epoch together in lockstep, although the ranks have skipped different batches.

Each step waits for the neighbours' messages, so all ranks must take equally many. Suppose that two ranks have three batches each,
and that rank 1 skips one. A rank's *place* is the number of its steps, and the *store* is torch's key-value store.

1. Both take two steps. `begin_step` notes each one in a local list, so an ordinary step does not use the store.
2. Rank 1 has no batch left, and calls `try_to_end`. It writes "rank 1 has ended at place 2" to the store, and keeps reading it.
3. Rank 0 begins its third step, and waits for a message of rank 1. Its thread `_watch` notices that the place stays at 2, finds
   the end of rank 1 in the store, and publishes from the list: "there is a step at place 2".
4. At rank 1, `try_to_end` returns that *call*. The loop repeats it with `take_empty_step`, which exchanges without a gradient.
   The script of rank 1 has not run for this step, so the step counts as `unseen`.
5. Both call `try_to_end` at place 3. No call is missing, so they meet in one collective and get None: the epoch is over.

The rest of the class serves two variations of what rank 0 does after its third step:

- Its script makes a collective, such as a sum of the loss. Only the script of rank 1 can answer, so that gets a further batch.
  Its `step()` then does nothing, as it stands for the unseen one (`replaying`). From now on, `communicates` is set, and rank 1
  trains on further batches in place of empty steps.
- It leaves both loops, and will not come to the meeting. It says so in the store (`leave`), and rank 1 `is_abandoned`. Before
  rank 1 ends its epochs too, it makes sure that the reason was not an error (`check_leavers`).
"""

import contextlib
import functools
import logging
import sys
import threading
import time
import weakref
from collections import deque
from collections.abc import Iterator
from typing import Any, NamedTuple

from gossip.devices import host_as_default
from gossip.network.transports.bounded_store import BRIEF_TIMEOUT, SHORTEST_PAUSE
from gossip.network.transports.counting import ScriptCollectives
from gossip.network.transports.transport import PeerError, Transport
from gossip.network.waits import pause
from gossip.wrapping._epochs.leaving import LeavingReport, await_report
from gossip.wrapping.lockstep_manager import LockstepManager

log = logging.getLogger("gossip")
STRANDED = (
    "Rank %d has used its batches, but others neither step nor end the epoch. If the ranks skip different batches, and wait for "
    "each other in your own code, pass steps=len(loader) to epochs()."
)
# A call is one of these two, or the index of the optimizer that steps.
POLL = -1  # a look for SIGTERM
COLLECTIVE = -2  # of the script
STALL_SECONDS = 0.05
MAX_LEAD = 1 << 16  # calls by which one rank can be ahead of another
END_EPOCH = "end the epoch"
_ENDED: "weakref.WeakKeyDictionary[Transport, int]" = weakref.WeakKeyDictionary()  # epochs, which name the keys


class _Behind(Exception):
    """Another rank has made a call that this one has not. Its argument is that call."""


class _Abandoned(Exception):
    """Another rank has left the loop over the epochs, so it takes no part in the collective that ends this one."""


class Ending(NamedTuple):
    """How a rank has come to the end of its batches.

    Attributes:
        may_be_behind: whether others may have made more calls. If not, the store is not needed.
        broke_at: the place at which the script has left the inner loop, if it has.
        has_lost_loader: whether SIGTERM has ended the loader's processes.
        takes_batches: whether the script can still be given a batch, so that it makes a collective.
    """

    may_be_behind: bool = True
    broke_at: int | None = None
    has_lost_loader: bool = False
    takes_batches: bool = False


class CatchUp:
    """Keeps the steps of `managers` equal at all ranks. A place in the run is the sum of their steps.

    Attributes:
        collectives: the batches in which the script has made any, at this place.
        communicates: whether the script must see every step, as it does once it has made a collective in its inner loop.
        unseen: for each manager, the empty steps of which the script does not know.
        is_open: whether an epoch has begun that the ranks have not ended together yet.
        some_broke: whether some ranks, but not all, came to the last end by a `break`.
        is_cut_short: whether any of them broke after that epoch's last step.
        is_interrupted: whether any rank came to it without its loader.
        is_abandoned: whether another rank has left the loop over the epochs while this one waited for the end.
    """

    def __init__(self, managers: list[LockstepManager]) -> None:
        self.managers = managers
        self.collectives = ScriptCollectives()
        # Where workers can be lost, the others cannot tell a rank that stops from one that fails, but their scripts can.
        self.communicates = any(manager.sends_in_backward or manager.member is not None for manager in managers)
        self.unseen = [0] * len(managers)
        self.is_open = False
        self.some_broke = False
        self.is_cut_short = False
        self.is_interrupted = False
        self.is_abandoned = False
        self._report = LeavingReport()
        self._leavers: dict[int, str] = {}  # for each rank that has left the loops, the key of its report
        self._replays_until: float = 0
        self._lock = threading.RLock()  # guards the attributes below, and is not held during a request
        self._calls: deque[tuple[int, int]] = deque(maxlen=MAX_LEAD)  # as (place, call)
        self._began = time.monotonic()  # the epoch
        self._polled_at: int | None = None
        self._ended_at: int | None = None

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        stopped = threading.Event()
        for manager in self.managers:
            manager.watcher = self
        thread = threading.Thread(target=self._watch, args=(stopped,), name="gossip epochs", daemon=True)
        thread.start()
        try:
            yield
        finally:
            stopped.set()
            for manager in self.managers:
                if manager.watcher is self:
                    manager.watcher = None
            if thread is not threading.current_thread():  # which may collect an abandoned loop
                thread.join(BRIEF_TIMEOUT)

    def begin_epoch(self) -> None:
        self.is_open = True
        self.collectives.start(getattr(self.managers[0].transport, "ranks", ()))

    def begin_step(self, manager: LockstepManager) -> bool:
        """Note a step of the script. Return False if it stands for one that this rank has taken without a batch."""
        index = self.managers.index(manager)
        count = self.collectives.count()
        if count < self._replays_until and (self.unseen[index] > 0 or self.is_abandoned):
            self.unseen[index] -= 1
            return False
        if count and self.managers[0].until_at is not None:
            self.communicates = True
        self.collectives.stop()
        self.record(index)
        return True

    def end_step(self) -> None:
        if self.is_open:
            self.collectives.restart()

    @contextlib.contextmanager
    def replaying(self, until: float) -> Iterator[None]:
        """Within this context, the script's steps stand for unseen ones, until the count of `collectives` is `until`."""
        self._replays_until = until
        try:
            yield
        finally:
            self._replays_until = 0

    def take_empty_step(self, index: int) -> None:
        manager = self.managers[index]
        self.collectives.stop()
        manager.take_empty_step()
        self.end_step()
        if not manager.sends_in_backward:  # Otherwise the script could not replay it without sending.
            self.unseen[index] += 1

    def record(self, call: int) -> None:
        """Note that this rank begins a call in which it may wait for others."""
        place = self.read_place()
        with self._lock:
            self._calls.append((place, call))
        if call == POLL:
            self._polled_at = place

    @property
    def _transport(self) -> Transport:
        """That of the current members, if workers can be lost."""
        manager = self.managers[0]
        return manager.transport if manager.member is None else manager.member.transport.current

    def read_place(self) -> int:
        return sum([manager.steps for manager in self.managers])

    @host_as_default()
    def try_to_end(self, ending: Ending) -> int | None:
        """Return the next call that another rank has made and this one has not, or None once all have ended the epoch."""

        def meet(transport: Transport) -> None:
            self._ended_at = self.read_place()
            if ending.may_be_behind and transport.size > 1:
                self._await_others(transport, collectives + 1 if ending.takes_batches else None)
            if self.is_abandoned:
                raise _Abandoned
            losses, breaks = zip(*transport.gather((ending.has_lost_loader, ending.broke_at), END_EPOCH))
            self.is_interrupted = any(losses)
            self.some_broke = 0 < breaks.count(None) < len(breaks)
            self.is_cut_short = self.read_place() in breaks
            self._close_epoch(transport)

        if self.managers[0].is_joining:  # It has joined in a step of the others.
            return 0
        collectives = self.collectives.count()
        with self.collectives.ignoring():
            try:
                self.managers[0].run_collective(meet)
            except _Behind as behind:
                return behind.args[0]
            except _Abandoned:
                self.is_interrupted = ending.has_lost_loader
                self.some_broke = self.is_cut_short = False
                self._close_epoch(self._transport)
        self.is_open = False
        self.collectives.stop()
        return None

    def leave(self, steps: int) -> Iterator[int]:
        """Publish all calls of this epoch, as this rank has left both loops. Yield the others' calls for up to `steps` steps.

        An error leaves the loops as a `break` does. If the others would outlive this rank, they therefore leave with it only once
        it waits for them again, and handles no error. In any other run, they wait for its `LeavingReport`.
        """
        transport = self._transport
        if transport.closed or sys.is_finalizing():
            return
        place = self.read_place()
        try:
            store, prefix = _open_store(transport)
            store.set(_name_leaver(prefix, transport.rank), _join_pairs([e for e in self._calls if e[1] != POLL]))
            # Whoever reads this rank's end must also find that it has left.
            store.append(f"{prefix}/left", _join_pairs([(transport.rank, place)]))
            _share_ends(store, prefix, transport.rank, place)
            while self.read_place() < place + steps:
                try:
                    self._await_others(transport, None)
                    break
                except _Behind as behind:
                    yield behind.args[0]
            if (member := self.managers[0].member) is not None:
                member.transport._on_next_use = functools.partial(_confirm_leaving, store, prefix)
            else:
                self._report.start(store, _name_report(prefix, transport.rank))
                self.managers[0].epochs.report_leaving = self._report.send
        finally:
            self._close_epoch(transport)

    def check_leavers(self) -> None:
        """Warn that a rank has left the loops. If it did so through an error that the run cannot survive, raise `PeerError`."""
        reasons = ""
        if self.managers[0].member is None:
            store, _ = _open_store(self._transport)
            for rank, key in self._leavers.items():
                if name := await_report(self._transport, store, key, rank):
                    reasons += f" Rank {rank} has raised {name}, which counts as a deliberate stop."
                    if name != "SystemExit":
                        reasons += " If it is a failure, derive it from RuntimeError."
        log.warning("Rank %d ends its epochs, as another rank has left the loop.%s", self._transport.rank, reasons)

    def _close_epoch(self, transport: Transport) -> None:
        with self._lock:
            self._calls.clear()
            self._began = time.monotonic()
            self._ended_at = self._polled_at = None
            _ENDED[transport] = _ENDED.get(transport, 0) + 1

    def _await_others(self, transport: Transport, collective: int | None) -> None:
        """Return when all ranks have ended or left, or raise `_Behind`. Without a store, assume equal steps.

        `collective` is the next count of `collectives`, or None if the script can make no more.
        """
        if self.managers[0].steps < self.managers[0].run.resumes_at:  # Steps before a loss may not be published again.
            raise _Behind(0)
        store, prefix = _open_store(transport)
        place = self.read_place()
        keys = [] if collective is None else [_name_collective(prefix, place, collective)]
        keys += [_name_call(prefix, place, call) for call in (POLL, 0) if call != POLL or self._polled_at != place]
        began = answered = time.monotonic()
        since = time.perf_counter()
        has_warned = False
        with transport._collective(END_EPOCH):
            while time.monotonic() < answered + transport.timeout / 2:
                try:
                    if self._have_all_ended(transport, store, prefix, keys):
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

    def _have_all_ended(self, transport: Transport, store: Any, prefix: str, keys: list[str]) -> bool:
        """Look at the store once. Raise `_Behind` if it has one of the `keys`, or a step of a rank that has left."""
        place = self.read_place()
        ends = _share_ends(store, prefix, transport.rank, place)
        left = _read_pairs(store, f"{prefix}/left")
        if len(ends) == transport.size and place >= max([*ends.values(), *left.values()]):
            self.is_abandoned = bool(left) and (self.managers[0].member is None or store.check([f"{prefix}/alive"]))
            self._leavers = {rank: _name_report(prefix, rank) for rank in left}
            return not left or self.is_abandoned or transport.rank in left
        for key in keys:
            if store.check([key]):
                raise _Behind(int(store.get(key)))
        for rank, last in left.items():
            if last > place and place in (steps := _read_pairs(store, _name_leaver(prefix, rank))):
                raise _Behind(steps[place])
        return False

    def _watch(self, stopped: threading.Event) -> None:
        published: set[str] = set()
        place = None
        moved = time.monotonic()
        seconds = STALL_SECONDS
        while not stopped.wait(seconds):
            if place != (place := self.read_place()):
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
        transport = self._transport
        with self._lock:  # which keeps the next step from beginning
            collectives = self.collectives.count()
            now = self.read_place()
            has_news = self._calls or self._ended_at or collectives
            if not isinstance(transport, Transport) or transport.closed or not has_news:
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
        missing |= {_name_collective(prefix, now, number + 1): str(COLLECTIVE) for number in range(collectives)}
        if keys := [key for key in missing if key not in published]:
            store.multi_set(keys, [missing[key] for key in keys])
            published.update(keys)


def _open_store(transport: Transport) -> tuple[Any, str]:
    return transport.store("epochs", BRIEF_TIMEOUT), f"{transport._board.name}/{_ENDED.get(transport, 0)}"


def _confirm_leaving(store: Any, prefix: str) -> None:
    if sys.exception() is None:
        with contextlib.suppress(RuntimeError):  # The ranks that wait handle a failure of the store.
            store.set(f"{prefix}/alive", "")


def _name_call(prefix: str, place: int, call: int) -> str:
    return f"{prefix}/{'poll' if call == POLL else 'step'} {place}"


def _name_collective(prefix: str, place: int, number: int) -> str:
    return f"{prefix}/collective {place} {number}"


def _name_leaver(prefix: str, rank: int) -> str:
    return f"{prefix}/steps of {rank}"


def _name_report(prefix: str, rank: int) -> str:
    return f"{prefix}/report of {rank}"


def _join_pairs(pairs: list[tuple[int, int]]) -> str:
    return "".join(f"{first} {second} " for first, second in pairs)


def _read_pairs(store: Any, key: str) -> dict[int, int]:
    numbers = list(map(int, store.get(key).split())) if store.check([key]) else []
    return dict(zip(numbers[::2], numbers[1::2]))


def _share_ends(store: Any, prefix: str, rank: int, place: int | None) -> dict[int, int]:
    """Return the places at which ranks have ended their passes, by rank. Publish this rank's `place`, if it has one."""
    key = f"{prefix}/ends"
    ends = _read_pairs(store, key)
    if place is not None and rank not in ends:
        store.append(key, _join_pairs([(rank, place)]))
        ends[rank] = place
    return ends
