"""Before gloo connects the processes: gathers values through their store, and checks that the hosts reach each other."""

import contextlib
import json
import socket
import time
from typing import Any

from gossip.network.transports import addresses
from gossip.network.transports.watched_store import CONNECT_TIMEOUT

LINGER = 5.0  # seconds for which rank 0 keeps its store, so that the others can read why they cannot connect


class Unreachable(RuntimeError):
    """A process has published an address at which another host cannot reach it."""


def gather_in_store(store: Any, name: str, rank: int, size: int, value: Any) -> list[Any]:
    """Gather a JSON-serializable value from every rank through the store, and return the values in rank order.

    The number of requests that a rank makes does not depend on the number of ranks.
    """
    turn = (store.add(f"{name}/arrived", 1) - 1) // size  # torchrun keeps its store when it restarts the processes
    store.append(f"{name}/{turn}", json.dumps([rank, value]) + "\n")
    if store.add(f"{name}/{turn}/written", 1) == size:
        store.set(f"{name}/{turn}/complete", "yes")
    store.wait([f"{name}/{turn}/complete"])
    values = dict(map(json.loads, store.get(f"{name}/{turn}").splitlines()))
    if missing := sorted(set(range(size)) - set(values)):
        raise RuntimeError(f"{size} processes joined, but none with the rank {missing[0]}")
    return [values[other] for other in range(size)]


def check_addresses(store: Any, rank: int, size: int, store_host: str, timeout: float) -> None:
    """Check that each process can be reached from another host at all its addresses. Every rank must call this.

    Processes on the store's host first take the interface that leads to the other hosts.

    Raises:
        Unreachable: at every rank.
    """
    own_host = addresses.host_identity()
    hosts, host_addresses = zip(*gather_in_store(store, "hosts", rank, size, [own_host, addresses.address()]))
    if len(set(hosts)) == 1:
        return
    outside = [ip for host, ip in zip(hosts, host_addresses) if host != own_host and not addresses.is_loopback(ip)]
    if outside:
        addresses.open_to_other_hosts(store_host, outside[0])
    with contextlib.ExitStack() as stack:  # the ports stay open until all ranks have tried them
        endpoints = []
        for address in addresses.addresses():
            listener = stack.enter_context(addresses.listen_at(address, 4))
            endpoints.append([address, listener.getsockname()[1]])
        published = gather_in_store(store, "ports", rank, size, [socket.gethostname(), endpoints])
        # The others wait for the result, so the attempts must end well before their timeout.
        failure = _try_ports(rank, hosts, published, min(CONNECT_TIMEOUT, timeout / 2))
        failures = [text for text in gather_in_store(store, "failures", rank, size, failure) if text]
    if failures:
        _await_readers(store, rank, size)
        more = f" {len(failures) - 1} more ranks failed to reach another." if len(failures) > 1 else ""
        raise Unreachable(failures[0] + more)


def _try_ports(rank: int, hosts: tuple[str, ...], published: list[Any], timeout: float) -> str:
    """Try to connect to the ports of the next rank, if it is on another host, and of the ranks that follow it on that host.

    Return a description of the first failure, or an empty string.
    """
    size = len(hosts)
    for other in ((rank + step) % size for step in range(1, size)):
        if hosts[other] != hosts[(rank + 1) % size] or hosts[other] == hosts[rank]:
            break
        name, endpoints = published[other]
        for address, port in endpoints:
            try:
                socket.create_connection((address, port), timeout).close()
            except OSError as error:
                return (
                    f"Rank {rank} on {published[rank][0]} cannot reach rank {other} on {name} at {address}, port {port} "
                    f"({error}). {addresses.unreachable_advice(address)}"
                )
    return ""


def _await_readers(store: Any, rank: int, size: int) -> None:
    """Let rank 0 wait until all ranks have read the failure, because its process may host the store."""
    deadline = time.monotonic() + LINGER
    with contextlib.suppress(RuntimeError):
        store.add("told", 1)
        while rank == 0 and store.add("told", 0) % size and time.monotonic() < deadline:
            time.sleep(0.01)
