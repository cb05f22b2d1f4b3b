"""Checks that a process that enters an elastic run and the other hosts can connect to each other, in both directions."""

import time
from collections.abc import Collection

from gossip.membership.detectors import BEAT_INTERVAL, QUIET_SECONDS, REACHED, Endpoint
from gossip.membership.presence import Presence, worker_of
from gossip.network.transports.addresses import is_loopback, unreachable_advice
from gossip.network.transports.errors import PeerError

MAX_TRIED_HOSTS = 3  # if the connections with one host work, any failure is the other hosts' fault


def check_reachability(presence: Presence, tickets: Collection[int]) -> None:
    """Test the connections to and from a few of these processes on other hosts. Processes that have ended are ignored.

    Raises:
        PeerError: the test failed with some living process, and succeeded with none.
    """
    failures = []
    for ticket, endpoint in _peers_to_try(presence, tickets):
        outcome = _try_peer(presence, ticket, endpoint)
        if outcome == REACHED:
            return
        if outcome:
            failures.append(outcome)
    if failures:
        presence.report_refusal(failures[0])
        # A peer that has the same trouble must see further heartbeats, or it would take this process for dead and train alone.
        time.sleep(QUIET_SECONDS)
        raise PeerError(failures[0])


def _peers_to_try(presence: Presence, tickets: Collection[int]) -> list[tuple[int, Endpoint]]:
    """Return one process on each of the next hosts in the ring of tickets, so that not all processes test the same peer."""
    by_host: dict[str, tuple[int, Endpoint]] = {}
    for ticket in sorted(tickets, key=lambda ticket: (ticket < presence.ticket, ticket)):
        endpoint = presence.ports.endpoint(ticket)
        if endpoint is not None and endpoint.host != presence.ports.own.host:
            by_host.setdefault(endpoint.host, (ticket, endpoint))
    peers = sorted(by_host.values(), key=lambda peer: is_loopback(peer[1].address))
    return peers[:MAX_TRIED_HOSTS]


def _try_peer(presence: Presence, ticket: int, endpoint: Endpoint) -> str:
    """Test both directions with one peer. Return `REACHED`, a description of the failure, or "" if the peer is not running."""
    worker = worker_of(presence.ticket)
    peer = worker_of(ticket)
    own = presence.ports.own
    try:
        answer = presence.ports.ask_to_call_back(endpoint)
    except OSError as error:
        if not _keeps_beating(presence, ticket):
            return ""
        return _describe_failure(worker, peer, endpoint, str(error))
    if answer in (REACHED, ""):
        return answer
    return _describe_failure(peer, worker, own, answer)


def _keeps_beating(presence: Presence, ticket: int) -> bool:
    """Return whether a process sends two more heartbeats. One is not enough, as it may have been in flight when it ended."""
    first = presence.heartbeats.count(ticket)
    seen = first
    deadline = time.monotonic() + QUIET_SECONDS
    while seen < first + 2 and time.monotonic() < deadline:
        time.sleep(BEAT_INTERVAL / 10)
        before = seen
        seen = presence.heartbeats.count(ticket)
        if seen > before:
            deadline = time.monotonic() + QUIET_SECONDS
    return seen >= first + 2


def _describe_failure(caller: int, target: int, endpoint: Endpoint, error: str) -> str:
    return (
        f"Worker {caller} cannot reach worker {target}, which runs and has published the address {endpoint.address}, port "
        f"{endpoint.port} ({error}). {unreachable_advice(endpoint.address)}"
    )
