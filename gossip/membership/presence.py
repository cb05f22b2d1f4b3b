"""Registers a process in the store of an elastic run, sends its heartbeats, and tracks which other processes are alive."""

import atexit
import json
import logging
import secrets
import threading
import time
from collections.abc import Callable, Collection
from typing import Any

from gossip.membership.attempts import Attempt, announce
from gossip.membership.detectors import BEAT_INTERVAL, MISSED_BEATS, Heartbeats, Liveness
from gossip.membership.rendezvous import Rendezvous, read_json
from gossip.network.transports.addresses import address
from gossip.network.transports.elastic import ElasticTransport
from gossip.network.transports.reconnecting_store import VOLATILE

log = logging.getLogger("gossip")
TICKETS_PER_WORKER = 10**9
POLLS_PER_SECOND = 5000  # the limit for all workers together
REFUSAL_KEY = f"refusal, {VOLATILE}"  # the key of the latest `report_refusal`


def worker_of(ticket: int) -> int:
    """Return the worker id of the process with this ticket."""
    return ticket // TICKETS_PER_WORKER


class Presence:
    """Registers this process, and keeps a thread that sends its heartbeats.

    Attributes:
        ticket: identifies this process. A restarted worker has a new one, so it is never mistaken for its dead predecessor.
        interval: the seconds between two polls of the store.
        on_poll: called by the thread at this interval.
        attempt: the attempt of which this process is a member. The thread announces it again after a restart of the store.
        given_up: whether another attempt has replaced that one.
        last_answer: the `time.monotonic()` at which the store last accepted a heartbeat.
    """

    def __init__(self, connection: ElasticTransport) -> None:
        self.connection = connection
        self.store = connection.store("processes")
        # Random, because a counter would begin again after a restart of the store.
        self.ticket = connection.rank * TICKETS_PER_WORKER + secrets.randbelow(TICKETS_PER_WORKER)
        self.attempt: Attempt | None = None
        self.given_up = False
        self.last_answer = time.monotonic()
        self.interval = max(0.05, connection.size / POLLS_PER_SECOND)
        self.on_poll: Callable[[], None] = lambda: None
        self.ports = Liveness(self.store, self.ticket, address(), connection.size, patient=True)
        self.heartbeats = Heartbeats(self.store, self.ticket)
        self._refusal = read_json(self.store, REFUSAL_KEY)
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._send_heartbeats, name="gossip heartbeat", daemon=True)
        self._thread.start()
        atexit.register(self.close)

    @property
    def connected(self) -> bool:
        """Whether the heartbeats still reach the store."""
        return self._thread.is_alive() and self.connection.server_id() is not None

    def announce_attempt(self) -> None:
        """Write this member's attempt to the store, or set `given_up` if another attempt has replaced it."""
        if self.attempt is not None and not announce(self.connection.store("attempts"), self.attempt):
            self.given_up = True

    def filter_alive(self, tickets: Collection[int], probe: bool = True) -> list[int]:
        """Return the processes that have neither ended nor been silent for the timeout. See `Liveness.find_ended` for `probe`."""
        heard = [ticket for ticket in tickets if not self.heartbeats.is_silent(ticket)]
        ended = self.ports.find_ended(heard, probe)
        return [ticket for ticket in heard if ticket not in ended]

    def announce_departure(self) -> None:
        """Record that this process is about to leave."""
        self.store.set(f"departure of {self.ticket}", "")

    def are_leaving(self, *tickets: int) -> bool:
        """Return whether all these processes have announced that they are leaving."""
        return self.store.check([f"departure of {ticket}" for ticket in tickets])

    def report_refusal(self, reason: str) -> None:
        """Tell the other processes why this one cannot enter, because they may otherwise continue without noticing."""
        self.store.set(REFUSAL_KEY, json.dumps([self.ticket, reason]))

    def _warn_of_refusal(self) -> None:
        latest = read_json(self.store, REFUSAL_KEY)
        if latest not in (None, self._refusal):
            self._refusal = latest
            ticket, reason = latest
            if ticket != self.ticket:
                log.warning("Worker %d could not enter the run. %s", worker_of(ticket), reason)

    def close(self) -> None:
        """Stop the heartbeats and close the port, after which the other processes see this one as ended."""
        atexit.unregister(self.close)
        self._closed.set()
        self._thread.join(self.connection.timeout)
        self.ports.close()

    def _send_heartbeats(self) -> None:
        sample_interval = self.connection.timeout / MISSED_BEATS
        last_beat = time.monotonic()
        last_sample = last_beat
        store_answers = True
        while not self._closed.wait(self.interval):
            try:
                now = time.monotonic()
                if now - last_beat >= min(BEAT_INTERVAL, sample_interval) or not store_answers:
                    last_beat = now
                    self.heartbeats.beat()
                    self.last_answer = time.monotonic()
                    self.announce_attempt()
                    self._warn_of_refusal()
                if now - last_sample >= sample_interval:
                    last_sample = now
                    self.heartbeats.sample()
                self.on_poll()
                if not store_answers:
                    log.warning("The store is back.")
                store_answers = True
            except RuntimeError as error:
                if store_answers:
                    log.warning(
                        "The store cannot be reached. Training goes on, but joins and losses wait for its restart. %s",
                        str(error).partition("\n")[0],
                    )
                store_answers = False


class TicketRendezvous(Rendezvous):
    """A rendezvous whose processes are named by their tickets."""

    def __init__(self, store: Any, presence: Presence) -> None:
        super().__init__(store, presence.ticket, lambda: ([], []), presence.connection.timeout)
        self.presence = presence

    def worker_of(self, process: int) -> int:
        return worker_of(process)

    def watch(self, members: Collection[int]) -> None:
        self.presence.ports.watch(members)

    def find_dead(self, members: Collection[int], newcomers: Collection[int] = ()) -> set[int]:
        tickets = {*members, *newcomers}
        return tickets - set(self.presence.filter_alive(tickets))
