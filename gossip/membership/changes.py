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
    """A planned change of the members.

    Attributes:
        step: the step before which the members regroup. None means at once, because some are already regrouping.
        newcomers: the tickets of the processes that they invite.
    """

    step: int | None
    newcomers: list[int]


class PlannedChanges:
    """Negotiates planned changes for one member. Until `close`, SIGTERM requests a change in which this worker leaves.

    Attributes:
        is_needed: polled by the heartbeat thread, which requests a change when it returns True.
        awaits_save: whether the training loop must still be told to save before this worker may leave.
        waits_for_handler: whether a user's signal handler gets time to act before this worker leaves.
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
        presence.on_poll = self._poll  # set last, because the heartbeat thread may call it at once

    @property
    def all_leaving(self) -> bool:
        """Whether all members are about to leave."""
        return self.presence.are_leaving(*self.membership.members)

    @property
    def leaving(self) -> bool:
        """Whether this worker leaves at the next change.

        A user's signal handler has probably set a flag, so the training loop gets a whole step to see it. If no other worker
        would keep the state, the loop gets half of `GRACE` to save.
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
        """Reset the state of requests, and watch for those that are made in this new view."""
        self.presence.heartbeats.watch(self.membership.members)
        with self._lock:
            self._generation = view.generation
            self._next_step = view.step + 1
            self._answered = False
            self._requested = False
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
        except RuntimeError:  # the request is repeated when the store is back
            self._requested = False
            raise

    def due_change(self, step: int) -> Change | None:
        """Return the change that is due after `step` local steps, or None. Synchronous members call it before each step."""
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
        """Return the next change once all living members have answered its request, and None until then. It does not wait."""
        if not self._answered or self._change is not None:
            return self._change
        key = f"change {self._generation}"
        alive = self.presence.filter_alive(self.membership.members)
        answers = [f"answer {self._generation}/{ticket}" for ticket in alive]
        if self.store.check(answers):
            requests = [int(word) for word in read_words(self.store, f"requests {self._generation}")]
            taken = set(map(worker_of, alive))
            waiting = self.presence.filter_alive(
                requests, probe=False
            )  # probing would connect every member to every applicant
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
        """Restore the previous handler of SIGTERM."""
        self.sigterm.close()

    def _poll(self) -> None:
        """Request a change if this worker needs one, and answer any process's request. It runs in the heartbeat thread."""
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
