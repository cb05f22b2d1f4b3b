"""How a process enters an elastic run: it applies to the living members or, if there are none, starts the run with others.

Every decision is one `compare_set` in the store.
"""

import hashlib
import json
import logging
import time
import uuid
from collections import Counter
from typing import Any, cast

from gossip.membership import attempts
from gossip.membership.attempts import Attempt
from gossip.membership.group import Membership
from gossip.membership.presence import Presence, TicketRendezvous, worker_of
from gossip.membership.reachability import check_reachability
from gossip.membership.rendezvous import read_json, read_words
from gossip.network.transports.transport import PeerError

log = logging.getLogger("gossip")
TIMEOUTS = 3  # that an applicant waits: the members may need one to notice a loss, and one to agree on it
ANNOUNCING = 3.0  # seconds that living members get to announce themselves in a store that was restarted
PROOF_OF_LIFE = 3  # heartbeats


class RunFinished(RuntimeError):
    """A worker tried to join an elastic run that has already finished."""


class Application:
    """One process's wait for a place in the run.

    Args:
        presence: of this process.
        facts: what must be equal at all workers, by name.
    """

    def __init__(self, presence: Presence, facts: dict[str, Any]) -> None:
        self.presence = presence
        self.connection = connection = presence.connection
        self.store = connection.store("attempts")
        self.facts = {
            key: str(value) for key, value in ({"run": connection.run, "size": connection.size} | facts).items()
        }
        self.digest = hashlib.blake2b(json.dumps(self.facts).encode(), digest_size=8).hexdigest()
        self.store.set(f"facts {self.digest}", json.dumps(self.facts))
        self._first_beats: dict[int, int] = {}

    def wait(self) -> tuple[Membership, bool]:
        """The membership that expects this process in its next `regroup`, and whether the process is a founder.

        Raises:
            ValueError: the run differs in a fact, or a living process has this worker id.
            RunFinished: the run has finished.
            PeerError: too few workers came, the members took no step in time, or this process and the other hosts cannot
                reach each other.
        """
        former, collapsed = None, False
        while True:
            self.presence.attempt, attempt = None, self._found(former)
            digest, founders = attempt.digest, attempt.founders
            rendezvous = TicketRendezvous(self.connection.store(attempt.name), self.presence)
            membership = Membership(rendezvous, founders)
            if self.presence.ticket in founders:
                check_reachability(self.presence, founders)
                if collapsed:
                    log.warning(
                        "No worker with a state is left. The run starts anew; gossip.load resumes a checkpoint."
                    )
                self.presence.attempt = attempt
                return membership, True
            facts = read_json(self.store, f"facts {digest}")
            if self._apply(membership, attempt, facts):
                self.presence.attempt = attempt
                return membership, False
            ended = rendezvous.finished and not rendezvous.store.check(["preempted"])
            if ended and facts["run"] == self.facts["run"]:
                raise RunFinished(
                    f"Worker {self.connection.rank} came after run={self.connection.run!r} had finished. A finished run does "
                    "not start again. For a new one, pass another run= to connect, or use a new store."
                )
            former, collapsed = attempt, not ended

    def _found(self, former: Attempt | None) -> Attempt:
        """The attempt that follows the former one. If there is none, found it with those who have the most common facts."""
        if (start := attempts.current(self.store)) not in (None, former):
            return cast("Attempt", start)
        connection, arrivals = self.connection, f"arrivals after {former and former.name}"
        earliest = time.monotonic() + ANNOUNCING * (former is None and connection.restartable)
        first = Attempt(uuid.uuid4().hex, time.time(), 0, "", [])
        self.store.append(arrivals, f"{self.presence.ticket}:{self.digest} ")
        seen, last_arrival = 0, time.monotonic()
        while (start := attempts.current(self.store)) in (None, former):
            digests = {int(word.split(":")[0]): word.split(":")[1] for word in read_words(self.store, arrivals)}
            alive = self.presence.alive(digests)
            digest = Counter(digests[ticket] for ticket in alive).most_common(1)[0][0]
            founders = {worker_of(ticket): ticket for ticket in reversed(alive) if digests[ticket] == digest}
            if len(founders) > seen:
                seen, last_arrival = len(founders), time.monotonic()
            waited = time.monotonic() - last_arrival
            early = waited < connection.start_after or time.monotonic() < earliest
            needed = connection.size if early else connection.min_workers
            listed = waited > 2 * self.presence.interval  # each arrival has looked whether the next one has ended
            if digest == self.digest and len(founders) >= needed and listed:
                run, began, number, *_ = former or first
                attempts.replace(self.store, start, Attempt(run, began, number + 1, digest, sorted(founders.values())))
            elif waited > connection.start_after + connection.timeout:
                self._refuse_difference(read_json(self.store, f"facts {digest}"))
                raise PeerError(
                    f"Only workers {sorted(founders)} came within {waited:.0f} s. The run starts with "
                    f"min_workers={connection.min_workers}. Start more workers, or raise the timeout."
                )
            else:
                time.sleep(self.presence.interval)
        return cast("Attempt", start)

    def _apply(self, membership: Membership, attempt: Attempt, facts: dict[str, str]) -> bool:
        """Ask the members of each generation for an invitation; False if they have finished or are all gone."""
        presence, rendezvous = self.presence, membership.rendezvous
        limit, asked = TIMEOUTS * self.connection.timeout, None
        deadline = time.monotonic() + limit
        while not membership.await_invitation(give_up=lambda: True):
            latest = rendezvous.latest()
            generation, members = latest or (0, attempt.founders)
            presence.heartbeats.watch(members)
            if rendezvous.finished or attempts.current(self.store) not in (None, attempt):
                return False
            if not (alive := presence.alive(members)) and latest == rendezvous.latest():
                return False
            self._refuse_difference(facts)
            if not self._is_taken(alive) and asked != generation:
                if asked is None:  # before the members stop their training for this process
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

    def _refuse_difference(self, facts: dict[str, str]) -> None:
        for name in facts | self.facts:
            there, here = facts.get(name, "nothing"), self.facts.get(name, "nothing")
            if there != here:
                raise ValueError(
                    f"Worker {self.connection.rank} cannot join, as it differs in {name}: {here} here, {there} in the run. All "
                    "workers need the same model, algorithm and options. Start the same script, or use another store."
                )

    def _is_taken(self, alive: list[int]) -> bool:
        """Whether a member that seems alive has this worker id. Raises once it is sure that this member stays."""
        holder = next((t for t in alive if worker_of(t) == self.connection.rank and t != self.presence.ticket), None)
        if holder is None:
            return False
        beats = self.presence.heartbeats.count(holder)
        if beats >= self._first_beats.setdefault(holder, beats) + PROOF_OF_LIFE and not self.presence.departs(holder):
            raise ValueError(
                f"Worker {self.connection.rank} is in the run already. Each process needs its own rank. End the other "
                "process, or give this one a free rank."
            )
        return True
