"""Implements `optimizer.preempted()`: the workers agree that SIGTERM has arrived, save, and exit in their next step.

The three calls come in this order: `should_save` after a step, `before_save` if the loop saves, and `before_step`, which exits.
"""

import logging
import signal
import time
from typing import ClassVar, Protocol

from gossip.membership.changes import PlannedChanges
from gossip.membership.loaders import shield_loaders
from gossip.membership.member import Member
from gossip.membership.sigterm import SignalPoll, Sigterm
from gossip.network.transports.connecting import AFTER_DISCONNECT, connect, disconnect
from gossip.network.transports.transport import Transport

log = logging.getLogger("gossip")
STORE_POLL_SECONDS = 0.2


class Preemptible(Protocol):
    """The part of a `gossip.wrapping.manager.Manager` that `Preemption` uses."""

    clock: ClassVar[str]
    worker: int
    transport: Transport
    member: Member | None

    @property
    def steps(self) -> int: ...


class Preemption:
    """Handles SIGTERM for one worker. It does nothing until the loop first calls `preempted()`.

    Attributes:
        poll: under the lockstep clock, decides at which steps the workers count their signals, and counts them.
        saves: the number of `gossip.save` calls so far, the same at all workers. Live workers agree on the number of a save
            instead of a step.
    """

    def __init__(self) -> None:
        self.poll = SignalPoll()
        self.saves = 0
        self._sigterm: Sigterm | None = None
        self._world: Transport | None = None  # all processes, if a worker has several
        self._told_at: int | None = None  # the step at which the loop was last told to save
        self._covers_own_signal = False  # whether this worker had got its signal by then
        self._all_signalled = False
        self._requested_save = 0  # live: the number of the save that a worker has asked for
        self._polled_at = 0.0  # live: when that was read
        shield_loaders(AFTER_DISCONNECT)  # This cannot wait: the loop starts its loader before it calls `preempted()`.

    def should_save(self, manager: Preemptible) -> bool:
        """Return whether the loop should save now. See `WrappedOptimizer.preempted`."""
        transport = manager.transport
        sigterm = self._install_handler(manager)
        if getattr(transport, "alone", False):
            return False
        signalled = sigterm.received is not None
        is_new_signal = signalled and not self._covers_own_signal
        if manager.clock == "live":
            due = self._is_save_requested(manager, is_new_signal)
        elif manager.steps >= self.poll.next:
            group = self._world or transport
            new_signals, signals = self.poll.count(group, manager.steps, is_new_signal, signalled)
            self._all_signalled = signals == group.size
            due = bool(new_signals) or self._all_signalled
        else:
            return self._told_at == manager.steps
        if due:
            self._told_at = manager.steps
            self._covers_own_signal = signalled
            sigterm.postpone(transport.timeout)
        return due

    def before_save(self, manager: Preemptible) -> None:
        """Count a save. After SIGTERM, also postpone the forced exit, as the save may outlast the grace period."""
        self.saves += 1
        sigterm = self._sigterm
        changes = _planned_changes(manager)
        if sigterm is None and changes is not None:
            sigterm = changes.sigterm
        if sigterm is not None and sigterm.received is not None:
            sigterm.postpone(manager.transport.timeout)
            sigterm.saved = manager.steps

    def before_step(self, manager: Preemptible) -> None:
        """Exit the process, or prepare to leave an elastic run, if the loop was told to save before this step."""
        has_made_requested_save = 0 < self._requested_save <= self.saves
        if self._told_at is None and not has_made_requested_save:
            return
        changes = _planned_changes(manager)
        if changes is None:
            log.warning("worker %d ends at step %d, on SIGTERM", manager.worker, manager.steps)
            disconnect()
            raise SystemExit(128 + signal.SIGTERM)
        assert manager.member is not None
        leaves_without_store = self._covers_own_signal and not changes.presence.connected and manager.clock == "live"
        if self._all_signalled or leaves_without_store:
            manager.member.leave_together()
        changes.awaits_save = not self._covers_own_signal
        self._told_at = None

    def _install_handler(self, manager: Preemptible) -> Sigterm:
        if self._sigterm is None:
            changes = _planned_changes(manager)
            if changes is not None:  # an elastic run has a handler, which must now wait for the save
                self._sigterm = changes.sigterm
                changes.awaits_save = True
                changes.waits_for_handler = False
            else:
                self._sigterm = Sigterm()
                AFTER_DISCONNECT.callback(self._sigterm.close)
                if manager.transport.group is not None:
                    self._world = connect()
        self._sigterm.install()
        return self._sigterm

    def _is_save_requested(self, manager: Preemptible, signalled: bool) -> bool:
        """Under the live clock, return whether any worker has requested the next save. Request it if `signalled`.

        A worker that has already begun a periodic save with that number uses that save.
        """
        if self._requested_save > self.saves:
            return True
        if not signalled and time.monotonic() <= self._polled_at + STORE_POLL_SECONDS:
            return False
        self._polled_at = time.monotonic()
        changes = _planned_changes(manager)
        if changes is not None and not changes.presence.connected:
            return signalled
        store = manager.transport.store("preemption") if changes is None else changes.store
        self._requested_save = int(store.get("save")) if store.check(["save"]) else 0
        # Only an elastic run continues after the first requested save.
        may_request = changes is not None or self._requested_save == 0
        if signalled and self._requested_save <= self.saves and may_request:
            # Of several workers that ask at once, the first decides, and the others get its number back.
            expected = str(self._requested_save or "")
            self._requested_save = int(store.compare_set("save", expected, str(self.saves + 1)))
        return self._requested_save > self.saves


def _planned_changes(manager: Preemptible) -> PlannedChanges | None:
    """Return the `PlannedChanges` of an elastic run, or None if the run is not elastic."""
    return None if manager.member is None else manager.member.changes
