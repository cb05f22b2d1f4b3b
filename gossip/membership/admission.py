"""How a process enters an elastic run: it applies to the living members or, if there are none, starts the run with others.

Every decision is one `compare_set` in the store.
"""

import hashlib
import json
import logging
import time
import uuid
from collections import Counter
from typing import Any

from gossip.membership import attempts
from gossip.membership.attempts import Attempt
from gossip.membership.group import Membership
from gossip.membership.presence import Presence, TicketRendezvous, worker_of
from gossip.membership.reachability import check_reachability
from gossip.membership.rendezvous import read_json, read_words
from gossip.network.transports.transport import PeerError

log = logging.getLogger("gossip")
ADMISSION_TIMEOUTS = (
    3  # an applicant waits this many timeouts, as the members may need one to notice a failure and one to agree
)
ANNOUNCE_SECONDS = 3.0  # seconds that living members get to announce themselves in a store that was restarted
PROOF_OF_LIFE = 3  # after this many new heartbeats, another process with the same worker id is known to be alive


class RunFinished(RuntimeError):
    """A worker tried to join an elastic run that has already finished."""


class Application:
    """The procedure by which one process joins an elastic run, or starts it together with others.

    Args:
        presence: this process's registration in the store.
        facts: the settings that must be equal at all workers, by name.
    """

    def __init__(self, presence: Presence, facts: dict[str, Any]) -> None:
        self.presence = presence
        connection = presence.connection
        self.connection = connection
        self.store = connection.store("attempts")
        all_facts = {"run": connection.run, "size": connection.size} | facts
        self.facts = {name: str(value) for name, value in all_facts.items()}
        self.digest = hashlib.blake2b(json.dumps(self.facts).encode(), digest_size=8).hexdigest()
        self.store.set(f"facts {self.digest}", json.dumps(self.facts))
        self._first_beats: dict[int, int] = {}  # ticket → its heartbeats when it was first seen with this worker id

    def await_admission(self) -> tuple[Membership, bool]:
        """Wait until this process is admitted. Return the membership to `regroup` with, and whether the process is a founder.

        Raises:
            ValueError: the run has other settings, or a living process has this worker id.
            RunFinished: the run has finished.
            PeerError: too few workers came, the members took no step in time, or this process and the other hosts cannot
                reach each other.
        """
        former = None
        state_was_lost = False
        while True:
            attempt = self._find_or_start_attempt(former)
            self.presence.attempt = None
            founders = attempt.founders
            rendezvous = TicketRendezvous(self.connection.store(attempt.name), self.presence)
            membership = Membership(rendezvous, founders)
            if self.presence.ticket in founders:
                check_reachability(self.presence, founders)
                if state_was_lost:
                    log.warning(
                        "No worker with a state is left. The run starts anew; gossip.load resumes a checkpoint."
                    )
                self.presence.attempt = attempt
                return membership, True
            facts = read_json(self.store, f"facts {attempt.digest}")
            if self._request_invitation(membership, attempt, facts):
                self.presence.attempt = attempt
                return membership, False
            ended = rendezvous.finished and not rendezvous.store.check(["preempted"])
            if ended and facts["run"] == self.facts["run"]:
                raise RunFinished(
                    f"Worker {self.connection.rank} came after run={self.connection.run!r} had finished. A finished run does "
                    "not start again. For a new one, pass another run= to connect, or use a new store."
                )
            former = attempt
            state_was_lost = not ended

    def _find_or_start_attempt(self, former: Attempt | None) -> Attempt:
        """Return the attempt that follows `former`. If there is none, start it with the arrivals whose settings prevail."""
        current = attempts.read_current(self.store)
        if current is not None and current != former:
            return current
        connection = self.connection
        arrivals_key = f"arrivals after {former and former.name}"
        earliest_start = time.monotonic()
        if former is None and connection.restartable:  # the store may be empty only because it was restarted
            earliest_start += ANNOUNCE_SECONDS
        predecessor = former or Attempt(uuid.uuid4().hex, time.time(), 0, "", [])
        self.store.append(arrivals_key, f"{self.presence.ticket}:{self.digest} ")
        most_founders = 0
        last_arrival = time.monotonic()
        while True:
            current = attempts.read_current(self.store)
            if current is not None and current != former:
                return current
            digest, founders = self._choose_founders(arrivals_key)
            if len(founders) > most_founders:
                most_founders = len(founders)
                last_arrival = time.monotonic()
            waited = time.monotonic() - last_arrival
            is_early = waited < connection.start_after or time.monotonic() < earliest_start
            needed = connection.size if is_early else connection.min_workers
            deaths_are_listed = waited > 2 * self.presence.interval  # each arrival has probed the next one by now
            if digest == self.digest and len(founders) >= needed and deaths_are_listed:
                # Every founder may propose an attempt. The first proposal wins, and all read it in the next pass.
                tickets = sorted(founders.values())
                proposal = predecessor._replace(number=predecessor.number + 1, digest=digest, founders=tickets)
                attempts.compare_and_set(self.store, current, proposal)
            elif waited > connection.start_after + connection.timeout:
                self._check_facts(read_json(self.store, f"facts {digest}"))
                raise PeerError(
                    f"Only workers {sorted(founders)} came within {waited:.0f} s. The run starts with "
                    f"min_workers={connection.min_workers}. Start more workers, or raise the timeout."
                )
            else:
                time.sleep(self.presence.interval)

    def _choose_founders(self, arrivals_key: str) -> tuple[str, dict[int, int]]:
        """Return the most common settings digest among the living arrivals, and for each worker id its first ticket with it."""
        digests = {}
        for word in read_words(self.store, arrivals_key):
            ticket, digest = word.split(":")
            digests[int(ticket)] = digest
        alive = self.presence.filter_alive(digests)
        most_common = Counter(digests[ticket] for ticket in alive).most_common(1)[0][0]
        return most_common, {worker_of(ticket): ticket for ticket in reversed(alive) if digests[ticket] == most_common}

    def _request_invitation(self, membership: Membership, attempt: Attempt, facts: dict[str, str]) -> bool:
        """Ask the members of each generation for an invitation. Return False if they have finished or are all gone."""
        presence = self.presence
        rendezvous = membership.rendezvous
        limit = ADMISSION_TIMEOUTS * self.connection.timeout
        asked = None  # the generation whose members have this process's request
        deadline = time.monotonic() + limit
        while not membership.await_invitation(give_up=lambda: True):  # reads the store once
            latest = rendezvous.read_latest_group()
            generation, members = latest or (0, attempt.founders)
            presence.heartbeats.watch(members)
            if rendezvous.finished or attempts.read_current(self.store) not in (None, attempt):
                return False
            alive = presence.filter_alive(members)
            # Read the group again: its members may have left only after a newer one had formed.
            if not alive and latest == rendezvous.read_latest_group():
                return False
            self._check_facts(facts)
            if not self._is_id_taken(alive) and asked != generation:
                if asked is None:  # check this before the members interrupt their training for this process
                    check_reachability(presence, alive)
                    deadline = time.monotonic() + limit
                asked = generation
                rendezvous.store.append(f"requests {generation}", f"{presence.ticket} ")
            if time.monotonic() > deadline:
                raise PeerError(
                    f"Worker {self.connection.rank} was not admitted within {limit:g} s. The members admit a worker at their "
                    "next step. Look at their logs, or raise the timeout."
                )
            time.sleep(presence.interval)
        return True

    def _check_facts(self, facts: dict[str, str]) -> None:
        for name in facts | self.facts:
            there = facts.get(name, "nothing")
            here = self.facts.get(name, "nothing")
            if there != here:
                raise ValueError(
                    f"Worker {self.connection.rank} cannot join, as it differs in {name}: {here} here, {there} in the run. All "
                    "workers need the same model, algorithm and options. Start the same script, or use another store."
                )

    def _is_id_taken(self, alive: list[int]) -> bool:
        """Return whether a member that seems alive has this worker id. Raise once it is certain that this member is staying."""
        holder = next((t for t in alive if worker_of(t) == self.connection.rank and t != self.presence.ticket), None)
        if holder is None:
            return False
        beats = self.presence.heartbeats.count(holder)
        first_beats = self._first_beats.setdefault(holder, beats)
        if beats >= first_beats + PROOF_OF_LIFE and not self.presence.are_leaving(holder):
            raise ValueError(
                f"Worker {self.connection.rank} is in the run already. Each process needs its own rank. End the other "
                "process, or give this one a free rank."
            )
        return True
