"""Detects lost processes: by a closed port at once, and by missing heartbeats if a whole host has gone."""

import atexit
import bisect
import contextlib
import os
import socket
import struct
import threading
import time
from collections.abc import Collection
from dataclasses import dataclass
from typing import Any, NamedTuple

from gossip.network.transports.addresses import host_identity, listen_at
from gossip.network.transports.sockets import Sockets, pack_address

PROBE_TIMEOUT = 5.0  # seconds; a living host usually answers earlier
PROBE_INTERVAL = 0.05  # seconds between two probes of the next process
IDLE_SECONDS = 2.0  # seconds after which a connection to a port is dropped if nobody has asked for it
MISSED_BEATS = 10  # samples without a new heartbeat, after which a process is silent
BEAT_INTERVAL = 1.0  # seconds between two heartbeats, at most
QUIET_SECONDS = 3 * BEAT_INTERVAL  # seconds without a heartbeat, after which a process whose port is closed has ended
REACHED = "reached"  # the answer to `Liveness.ask_to_call_back` if the call back succeeded
_CALLER = struct.Struct("!q")  # the wire format of the id of the process that asks to be called back


class Endpoint(NamedTuple):
    """The address and port at which a process listens, and the `host_identity` of its host."""

    address: str
    port: int
    host: str


@dataclass
class _Suspect:
    """A process whose port could not be reached, with its heartbeat count and the time at which that count was first seen."""

    beats: int
    since: float
    refused: bool


class Liveness:
    """Detects ended processes by a port that each process keeps open.

    The operating system accepts connections even for a process that is busy or stopped, and closes them when it ends.

    The processes form a ring. Each is connected only to the port of the next living one, and adds those that have ended to one
    list in the store. So neither its connections nor its requests grow with the number of processes.

    A firewall or a wrong address refuses connections, too. So a process on another host whose port cannot be reached has ended
    only once its heartbeats have stopped. They come from `start_heartbeats`, or from `Heartbeats` with the same store.

    Args:
        store: the key-value store in which the processes publish their ports.
        rank: the id of this process.
        address: the address at which the other processes reach this host.
        size: the number of processes.
        patient: a host that does not answer counts as alive, as its link may be slow. Use it together with `Heartbeats`.

    >>> import torch.distributed as dist
    >>> store = dist.HashStore()
    >>> one, two, three = (Liveness(store, rank, "127.0.0.1", 3) for rank in range(3))
    >>> before = one.find_dead()
    >>> three.close()
    >>> before, two.find_dead(), one.find_dead(), one.close(), two.close()
    ([], [2], [2], None, None)
    """

    def __init__(self, store: Any, rank: int, address: str, size: int, patient: bool = False) -> None:
        self.store = store
        self.rank = rank
        self.size = size
        self.patient = patient
        self._server = listen_at(address, 2 * size + 16)
        self._server.setblocking(False)
        self._sockets = Sockets()  # so that forked children close their copies of the port
        self._sockets.add(pack_address(self._server.getsockname()))
        self.own = Endpoint(address, self._server.getsockname()[1], host_identity())
        self._endpoints: dict[int, Endpoint] = {}
        self._suspects: dict[int, _Suspect] = {}
        self._connections: dict[int, socket.socket] = {}
        self._last_used: dict[int, float] = {}  # process → when its connection was last used
        self._accepted: list[socket.socket] = []
        self._verdicts = {rank: False}  # process → whether it has ended, for those that are not probed again
        self._listed: set[int] = set()  # the processes that the store lists as ended
        self._watched: list[int] = []
        self._lock = threading.RLock()  # the thread and the callers of `find_ended` both probe
        self._closed = threading.Event()
        self._abandoned = False
        self._pid = os.getpid()
        store.append("ended", " ")  # so that reading it never waits
        store.append("ports", f"{rank} {address} {self.own.port} {self.own.host};")
        self._thread = threading.Thread(target=self._watch_ports, name="gossip liveness", daemon=True)
        self._thread.start()
        atexit.register(self.close)

    def watch(self, processes: Collection[int]) -> None:
        """Keep probing the next living one of these processes in the background, also while this process computes or waits."""
        self._watched = sorted(processes)

    def start_heartbeats(self) -> None:
        """Send heartbeats until `close`, from a separate thread that no slow probe can block."""
        heartbeats = Heartbeats(self.store, self.rank)

        def beat() -> None:
            while not self._closed.wait(BEAT_INTERVAL):
                with contextlib.suppress(RuntimeError):  # the store is gone; whoever needs it reports that
                    heartbeats.beat()

        threading.Thread(target=beat, name="gossip heartbeat", daemon=True).start()

    def endpoint(self, rank: int) -> Endpoint | None:
        """Return the endpoint that a process has published, or None if it has not done so yet."""
        if rank not in self._endpoints:
            for entry in self.store.get("ports").decode().split(";")[:-1]:
                process, address, port, host = entry.split()
                self._endpoints[int(process)] = Endpoint(address, int(port), host)
        return self._endpoints.get(rank)

    def ask_to_call_back(self, endpoint: Endpoint) -> str:
        """Ask another process to connect to this one's port. Return `REACHED`, its error text, or "" if it does not answer.

        Raises:
            OSError: the other process's port cannot be reached.
        """
        with socket.create_connection(endpoint[:2], PROBE_TIMEOUT) as connection:
            connection.settimeout(PROBE_TIMEOUT + 2 * BEAT_INTERVAL)
            with contextlib.suppress(OSError):
                connection.sendall(_CALLER.pack(self.rank))
                return connection.recv(200).decode(errors="replace")
        return ""

    def _call_back(self, connection: socket.socket, caller: int) -> None:
        """Serve a request of `ask_to_call_back`. The address comes from the store, so a stranger cannot choose it."""
        with connection, contextlib.suppress(OSError, RuntimeError):
            if (endpoint := self.endpoint(caller)) is None:
                return
            try:
                socket.create_connection(endpoint[:2], PROBE_TIMEOUT).close()
                answer = REACHED
            except OSError as error:
                answer = str(error)
            connection.sendall(answer.encode())

    def find_dead(self) -> list[int]:
        """Return the sorted ids of all processes below `size` that have ended."""
        return sorted(self.find_ended(range(self.size)))

    def find_ended(self, processes: Collection[int], probe: bool = True) -> set[int]:
        """Return those of the processes that have ended, according to the store's list and, with `probe`, to a new probe.

        The answer is complete if all have ended, or once the living ones among them have asked too, or `watch` them.
        """
        with self._lock:
            self._listed.update(map(int, self.store.get("ended").split()))
            if probe:
                self._probe_ring(sorted(processes))
            return {p for p in processes if p != self.rank and (p in self._listed or self._verdicts.get(p))}

    def has_ended(self, rank: int) -> bool:
        """Return whether a process has ended, judged by a connection to its port."""
        with self._lock:
            if rank in self._connections:
                self._check_connection(rank)
            if rank not in self._verdicts and rank not in self._connections and not self._closed.is_set():
                if rank in self._suspects:
                    self._check_heartbeats(rank)
                else:
                    self._connect(rank)
            return self._verdicts.get(rank, False)

    def _probe_ring(self, ring: list[int]) -> None:
        """Probe the ring up to the next living process, and list the ended ones in the store.

        A process outside the ring lists nobody, because a firewall may keep it from all ports.
        """
        place = bisect.bisect(ring, self.rank)
        found = []
        for process in ring[place:] + ring[:place]:
            if process in self._listed:
                continue
            if self.has_ended(process):
                found.append(process)
            elif process not in self._suspects or not self._suspects[process].refused:
                break  # after a refusal, probing continues, so that the waits for the heartbeats of a whole host overlap
        if found and ring[place - 1] == self.rank:  # this process is in the ring
            self.store.append("ended", "".join(f"{p} " for p in found))
            self._listed.update(found)

    def _connect(self, rank: int) -> None:
        """Connect to a process's port. If that fails, decide whether the process has ended, or mark it as a suspect."""
        if (endpoint := self.endpoint(rank)) is None:
            return
        suspect = self._suspects.pop(rank, None)
        try:
            self._connections[rank] = socket.create_connection(endpoint[:2], PROBE_TIMEOUT)
        except OSError as error:
            refused = isinstance(error, ConnectionError)
            if self.patient and not refused:
                self._verdicts[rank] = False
            elif endpoint.host == self.own.host:
                self._verdicts[rank] = True
            else:
                beats = count_beats(self.store, rank)
                if suspect is not None and beats == suspect.beats:
                    self._verdicts[rank] = True
                else:
                    self._suspects[rank] = _Suspect(beats, time.monotonic(), refused)
        else:
            self._connections[rank].setblocking(False)
            self._last_used[rank] = time.monotonic()

    def _check_connection(self, rank: int) -> None:
        self._last_used[rank] = time.monotonic()
        try:
            if self._connections[rank].recv(1):
                return
            self._verdicts[rank] = True  # an orderly close can only come from the other end
        except BlockingIOError:
            return
        except OSError:  # a reset, which a firewall may have sent; a new connection will tell
            pass
        self._connections.pop(rank).close()

    def _check_heartbeats(self, rank: int) -> None:
        suspect = self._suspects[rank]
        beats = count_beats(self.store, rank)
        if beats != suspect.beats:
            suspect.beats = beats
            suspect.since = time.monotonic()
        elif time.monotonic() > suspect.since + QUIET_SECONDS:
            self._connect(rank)  # once more: the network may have recovered while the process is stopped

    def _watch_ports(self) -> None:
        while not self._closed.wait(PROBE_INTERVAL):
            if self._abandoned:
                self.close()
                return
            with self._lock:
                self._accept_connections()
                try:
                    self._probe_ring(self._watched)
                except RuntimeError:  # the store is gone; whoever needs it reports that
                    if not self.patient:  # an elastic run's store may come back
                        self._watched = []
                for rank in [r for r in self._connections if time.monotonic() - self._last_used[r] > IDLE_SECONDS]:
                    self._connections.pop(rank).close()

    def _accept_connections(self) -> None:
        """Accept pending connections so that the backlog cannot fill up, drop closed ones, and serve requests to call back."""
        with contextlib.suppress(OSError):  # the queue is empty
            while True:
                self._accepted.append(self._server.accept()[0])
                self._accepted[-1].setblocking(False)
        for connection in list(self._accepted):
            try:
                request = connection.recv(_CALLER.size)
            except BlockingIOError:
                continue
            except OSError:
                request = b""
            self._accepted.remove(connection)
            if len(request) == _CALLER.size:
                arguments = (connection, *_CALLER.unpack(request))
                threading.Thread(target=self._call_back, args=arguments, name="gossip calls back", daemon=True).start()
            else:
                connection.close()

    def abandon(self) -> None:
        """Close the port from a finalizer. Other threads than the main one only set a flag, as they may be this object's."""
        if threading.current_thread() is threading.main_thread():
            self.close()
        else:
            self._abandoned = True

    def close(self) -> None:
        """Close the port, so that the others see this process as ended."""
        atexit.unregister(self.close)
        if os.getpid() != self._pid:  # a forked child ends, and its parent does not
            return
        self._closed.set()
        if threading.current_thread() is not self._thread:
            self._thread.join(2 * PROBE_TIMEOUT)
        self._sockets.forget()
        for connection in (self._server, *self._accepted, *self._connections.values()):
            with contextlib.suppress(OSError):  # also for children that were forked without Python
                connection.shutdown(socket.SHUT_RDWR)
            connection.close()


def count_beats(store: Any, process: int) -> int:
    """Return the number of heartbeats that a process has sent."""
    return store.add(f"beats of {process}", 0)


class Heartbeats:
    """Keeps a heartbeat counter for each process in the store. Silence is counted in samples, so hosts' clocks need not agree.

    >>> import torch.distributed as dist
    >>> store = dist.HashStore()
    >>> one, two = Heartbeats(store, 1), Heartbeats(store, 2)
    >>> one.watch([1, 2])
    >>> for _ in range(MISSED_BEATS + 1):
    ...     one.beat()
    ...     one.sample()
    >>> one.is_silent(1), one.is_silent(2)
    (False, True)
    """

    def __init__(self, store: Any, process: int) -> None:
        self.store = store
        self.process = process
        self._watched: tuple[int, ...] = ()
        self._seen: dict[int, tuple[bytes, int]] = {}  # process → its counter, and the samples since that changed
        self.beat()

    def beat(self) -> None:
        """Increment this process's counter, to show that it is running."""
        self.store.add(f"beats of {self.process}", 1)

    def count(self, process: int) -> int:
        """Return the number of heartbeats that a process has sent."""
        return count_beats(self.store, process)

    def watch(self, processes: Collection[int]) -> None:
        """Sample these processes from now on."""
        self._watched = tuple(processes)

    def sample(self) -> None:
        """Read the counters of the watched processes, which takes two requests to the store."""
        watched = self._watched  # read once, as another thread may replace it
        keys = [f"beats of {process}" for process in watched]
        if not keys:
            self._seen = {}
            return
        if not self.store.check(keys):  # the store was restarted, and reading would wait for a dead process
            self._create_counters(keys)
        seen = {}
        for process, count in zip(watched, self.store.multi_get(keys)):
            previous, missed = self._seen.get(process, (None, 0))
            if count == previous:
                seen[process] = count, missed + 1
            else:
                seen[process] = count, 0
        self._seen = seen  # in one assignment, as `is_silent` reads it without a lock

    def _create_counters(self, keys: list[str]) -> None:
        """Find the missing counters by bisection, and create them."""
        if len(keys) == 1:
            self.store.add(keys[0], 0)
            return
        for half in (keys[: len(keys) // 2], keys[len(keys) // 2 :]):
            if not self.store.check(half):
                self._create_counters(half)

    def is_silent(self, process: int) -> bool:
        """Return whether a watched process has had no heartbeat for `MISSED_BEATS` samples."""
        _, missed = self._seen.get(process, (None, 0))
        return missed >= MISSED_BEATS
