"""Planned changes of an elastic run: the members choose a step before which workers join and leave.

A process requests a change in the store. The heartbeat thread of each member answers with the first step that its worker has not
begun, and the change takes place before the largest of these. Without a request, a step costs no message.
"""

import json
import threading
import time
from collections.abc import Callable
from typing import NamedTuple, cast

from gossip.membership.group import Membership, View
from gossip.membership.presence import Presence, worker_of
from gossip.membership.rendezvous import POLL_INTERVAL, read_json, read_words
from gossip.membership.sigterm import GRACE, Sigterm
from gossip.network.waits import pause


class Change(NamedTuple):
    """The step before which the members regroup (None: at once, as some do so already), and the tickets that they invite."""

    step: int | None
    newcomers: list[int]


class PlannedChanges:
    """One member's part in planned changes. Until `close`, SIGTERM requests one, in which this worker leaves.

    Attributes:
        is_needed: polled by the thread, which requests a change when it returns True.
        awaits_save: whether the loop is still to be told to save, before this worker may leave.
        waits_for_handler: whether a handler of the user gets time to act, before this worker leaves.
    """

    def __init__(self, presence: Presence, membership: Membership, view: View) -> None:
        self.presence = presence
        self.membership = membership
        self.store = membership.rendezvous.store
        self.sigterm = Sigterm()
        self.awaits_save = False
        self.waits_for_handler = True
        self._steps_since_signal = 0
        self._departure_announced = False
        self.is_needed: Callable[[], bool] = lambda: False
        # The main thread promises a step and the heartbeat thread publishes it. The lock orders the two: see `due_change`.
        self._lock = threading.Lock()
        self._unsent_answer: tuple[str, str] | None = None  # an answer that has not reached the store
        self.follow_view(view)
        presence.on_poll = self._poll  # last, as the thread may call it at once

    @property
    def all_leaving(self) -> bool:
        """Whether all members are about to leave."""
        return self.presence.are_leaving(*self.membership.members)

    @property
    def leaving(self) -> bool:
        """Whether this worker leaves at the next change.

        A handler of the user has probably set a flag, so the loop gets a whole step to see it. If nobody else would keep the
        state, it gets half the grace to save.
        """
        sigterm = self.sigterm
        if sigterm.received is None:
            return False
        if time.monotonic() > sigterm.received + GRACE / 2 and self._steps_since_signal > 1:
            return True
        if self.awaits_save:
            return False
        handler_gets_time = self.waits_for_handler and sigterm.has_user_handler
        if not handler_gets_time or sigterm.saved is not None:
            return True
        return self._steps_since_signal > 0 and not self.all_leaving

    def begin_step(self) -> None:
        """Count the steps since SIGTERM."""
        if self.sigterm.received is not None:
            self._steps_since_signal += 1
            self.sigterm.postpone()

    def follow_view(self, view: View) -> None:
        """Watch for requests to a new view."""
        self.presence.heartbeats.watch(self.membership.members)
        with self._lock:
            self._generation, self._next_step = view.generation, view.step + 1
            self._answered = self._requested = False
            self._change: Change | None = None

    def request(self) -> None:
        """Ask all members to regroup."""
        with self._lock:
            if self._requested:
                return
            self._requested = True
            generation = self._generation
        try:
            self.store.append(f"requests {generation}", f"{self.presence.ticket} ")
        except RuntimeError:  # it is repeated when the store is back
            self._requested = False
            raise

    def due_change(self, step: int) -> Change | None:
        """Under the lockstep clock: the change that takes place now, after `step` local steps. Call it before every step."""
        # If the thread has not answered yet, its answer will be a later step, so this one may begin. If it has, the change may
        # be before this very step, so the worker must wait for the decision.
        with self._lock:
            if not self._answered:
                self._next_step = step + 1
                return None
        began = time.monotonic()
        while (change := self.decided_change()) is None:
            if time.monotonic() > began + self.presence.connection.timeout:
                return Change(None, [])
            pause(began, POLL_INTERVAL / 2)
        if change.step is not None and step < change.step:
            return None
        return change

    def decided_change(self) -> Change | None:
        """The next change, once all living members have answered its request. It does not wait."""
        if not self._answered or self._change is not None:
            return self._change
        key = f"change {self._generation}"
        alive = self.presence.filter_alive(self.membership.members)
        answers = [f"answer {self._generation}/{ticket}" for ticket in alive]
        if self.store.check(answers):
            requests = [int(word) for word in read_words(self.store, f"requests {self._generation}")]
            taken = set(map(worker_of, alive))
            waiting = self.presence.filter_alive(requests, probe=False)  # else all members would connect to each
            newcomers = {worker_of(ticket): ticket for ticket in waiting if worker_of(ticket) not in taken}
            step = max(map(int, self.store.multi_get(answers)))
            # Members may see different requests. The first proposal wins, and all read it below.
            self.store.compare_set(key, "", json.dumps([step, sorted(newcomers.values())]))
        # Read this before the decision. Members regroup after they have decided, so in the other order a planned change
        # could be mistaken for a loss.
        regrouping = self.membership.rendezvous.is_superseded(self._generation)
        if (decision := read_json(self.store, key)) is not None:
            self._change = Change(*decision)
        if self._change is None and regrouping:
            return Change(None, [])
        return self._change

    def close(self) -> None:
        """Give SIGTERM back to its former handler."""
        self.sigterm.close()

    def _poll(self) -> None:
        """In the heartbeat thread: request a change if this worker needs one, and answer the request of any process."""
        if self.sigterm.received is not None and not self._departure_announced:
            self.presence.announce_departure()
            self._departure_announced = True
        if self.leaving or self.is_needed():
            self.request()
        generation = self._generation
        if self._unsent_answer is not None:
            self._send_answer()
        if self._answered or not self.store.check([f"requests {generation}"]):
            return
        with self._lock:
            if generation != self._generation:  # the request was for a view that has ended meanwhile
                return
            self._answered = True
            self._unsent_answer = (f"answer {generation}/{self.presence.ticket}", str(self._next_step))
        self._send_answer()  # outside the lock, as a silent store must not hold up the steps

    def _send_answer(self) -> None:
        self.store.set(*cast("tuple[str, str]", self._unsent_answer))
        self._unsent_answer = None
