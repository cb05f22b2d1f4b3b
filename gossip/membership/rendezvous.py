"""After the death of a process, the others agree in a shared store on the remaining ones, and connect again."""

import contextlib
import datetime
import json
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Collection
from typing import Any

import torch.distributed as dist

from gossip.membership.detectors import Liveness
from gossip.network.transports.connecting import as_store
from gossip.network.transports.default_group import connect_all_pairs, has_files_for_all_pairs, lazy_groups
from gossip.network.transports.transport import TIMEOUT, PeerError, Transport
from gossip.network.transports.watched_store import CONNECT_TIMEOUT, POLL_INTERVAL, Incidents, WatchedStore
from gossip.network.waits import pause


class Rendezvous:
    """Lets processes agree on their group and connect, although any of them may die at any time.

    The groups of connected processes are numbered. A process that loses a neighbour closes its connections, so all
    others soon notice the loss. Each writes its status to the store (`agree`). When one sees that all others have done so or have
    died, it writes the list of members of the next group. These `connect`. After another death, they repeat all this.

    Args:
        store: all processes can access it, and it exists until they end: a path in a folder, or a `torch.distributed.Store`.
        process: the number of this process: its worker id, or in an elastic run its ticket.
        incidents: returns the workers that have died, and those that were restarted; a worker is listed once for each time.
        timeout: the longest wait in seconds. Processes that come later are left out.

    Attributes:
        generation: the number of the current group.
        restarts: how often each member was restarted before it joined.

    >>> import torch.distributed as dist                       # two threads in place of processes, and a third that is dead
    >>> from concurrent.futures import ThreadPoolExecutor
    >>> store = dist.HashStore()
    >>> def survive(worker):
    ...     return Rendezvous(store, worker, lambda: ([1], [])).agree(f"at round {worker}", (0, 1, 2))
    >>> with ThreadPoolExecutor(2) as pool:
    ...     list(pool.map(survive, (0, 2)))
    [{0: 'at round 0', 2: 'at round 2'}, {0: 'at round 0', 2: 'at round 2'}]
    """

    def __init__(self, store: Any, process: int, incidents: Callable[[], Incidents], timeout: float = TIMEOUT) -> None:
        self.store = as_store(store, timeout)
        self.process = process
        self.incidents = incidents
        self.timeout = timeout
        self.generation = 0
        self.restarts = Counter[int]()

    def worker_of(self, process: int) -> int:
        """Return the worker id of a process."""
        return process

    @property
    def finished(self) -> bool:
        """Whether the run has ended regularly."""
        return self.store.check(["finished"])

    def finished_with(self, generation: int) -> bool:
        """Return whether the members of this generation have finished the run."""
        return self._read("finished") == generation

    def is_superseded(self, generation: int) -> bool:
        """Return whether some process has begun to agree on the generation after this one."""
        return self.store.check([f"world {generation + 1}/arrived"])

    def generation_store(self, name: str) -> Any:
        """Return a view of the store whose keys belong to this name and the current generation."""
        return dist.PrefixStore(f"world {self.generation} {name}", self.store)

    def read_latest_group(self) -> list[Any] | None:
        """Return the generation and the processes of the latest group that began to connect, or None."""
        return self._read("latest")

    def watch(self, members: Collection[int]) -> None:
        """Start monitoring the processes that are about to connect. The base class need not, as it has `incidents`."""

    def find_dead(self, members: Collection[int], newcomers: Collection[int] = ()) -> set[int]:
        """Return the workers that have died since they joined, or before they could. Also update the newcomers' `restarts`."""
        died, restarted = map(Counter, self.incidents())
        self.restarts.update({w: restarted[w] - self.restarts[w] for w in newcomers})
        return {w for w in {*members, *newcomers} if died[w] > self.restarts[w]}

    def agree(self, status: Any, members: Collection[int]) -> dict[int, Any]:
        """Agree on the members that are left; the result is the same in every process.

        Args:
            status: this process's status, made of types that JSON can store.
            members: the workers to wait for, besides the invited ones.

        Returns:
            Worker → its status, in order. This worker is missing if the others have continued without it. The result is empty if
            the others have finished.
        """
        self.generation += 1
        prefix = f"world {self.generation}"
        # The status comes first, so that whoever sees this process in the list can read it.
        self.store.set(f"{prefix}/{self.process}", json.dumps(status))
        self.store.append(f"{prefix}/arrived", f"{self.process} ")
        began = time.monotonic()
        while not self.store.check([f"{prefix}/members"]):
            if self.finished:
                return {}
            arrived = set(map(int, read_words(self.store, f"{prefix}/arrived")))
            newcomers = self._read(f"{prefix}/invited") or []
            expected = {*members, *newcomers}
            dead = self.find_dead(members, newcomers)
            present = sorted((expected - dead) & arrived)
            nobody_is_missing = expected <= {*present, *dead}
            if nobody_is_missing or time.monotonic() > began + self.timeout:
                # Several processes may propose different lists. The first one wins, and all read that below.
                self.store.compare_set(f"{prefix}/members", "", json.dumps(present))
            else:
                pause(began, POLL_INTERVAL)
        # This call counts the newcomers' restarts. The others may have agreed before this process read the invitations.
        self.find_dead((), self._read(f"{prefix}/invited") or [])
        agreed = self._read(f"{prefix}/members")
        statuses = self.store.multi_get([f"{prefix}/{process}" for process in agreed])
        return dict(zip(agreed, map(json.loads, statuses)))

    def connect(self, workers: tuple[int, ...]) -> Transport:
        """Connect to the agreed members. Their positions in `workers` become their ranks.

        Raises:
            PeerError: one of them died meanwhile, or did not come.
        """

        def find_failure() -> str:
            if self.is_superseded(self.generation):
                return "another worker has given up this meeting"
            dead = sorted(map(self.worker_of, self.find_dead(workers)))
            if dead:
                return f"worker {', '.join(map(str, dead))} died meanwhile"
            return ""

        self.watch(workers)
        if not self.is_superseded(self.generation):
            self.store.set("latest", json.dumps([self.generation, workers]))
        store = WatchedStore(self.generation_store("meets"), find_failure, self.timeout)
        self._connecting_store = store  # torch keeps no reference to the Python object, which its methods need
        connect_timeout = min(self.timeout, CONNECT_TIMEOUT)
        rank = workers.index(self.process)
        size = len(workers)
        limit = datetime.timedelta(seconds=connect_timeout)
        excepthook = sys.excepthook  # torch would wrap it once more for every group
        try:
            with lazy_groups() as lazy:
                dist.init_process_group("gloo", store=store, rank=rank, world_size=size, timeout=limit)
            if lazy and has_files_for_all_pairs(store, rank, size):
                connect_all_pairs(store, find_failure, self.timeout)
            return Transport(None, self.timeout, connect_timeout)
        except RuntimeError as error:
            if not dist.is_initialized():
                _reset_group_names()
            raise PeerError(f"worker {self.worker_of(self.process)} could not meet the others: {error}") from error
        finally:
            sys.excepthook = excepthook

    def finish(self) -> None:
        """Record that all processes have finished, so that later failures no longer matter."""
        with contextlib.suppress(RuntimeError):  # a store that has ended admits nobody anyway
            self.store.set("finished", str(self.generation))

    # -- restarted workers -----------------------------------------------------------------------------------------

    def invite(self, newcomers: Collection[int], members: Collection[int]) -> None:
        """Invite restarted workers to the next group. All members must call it before `agree`, or none."""
        self.store.set(f"world {self.generation + 1}/invited", json.dumps(sorted(newcomers)))
        if newcomers:
            invitation = json.dumps([self.generation, sorted(members), dict(self.restarts)])
            self.store.multi_set([f"invitation of {worker}" for worker in newcomers], [invitation] * len(newcomers))

    def await_invitation(self, give_up: Callable[[], bool]) -> list[int] | None:
        """Wait for the invitation of this restarted worker. Returns the members for `agree`, or None if it came too late."""
        while True:
            invitation = self._read(f"invitation of {self.process}")
            if invitation is not None and invitation[0] >= self.generation:  # and not one that was used already
                break
            if give_up() or self.finished:
                return None
            time.sleep(POLL_INTERVAL)
        self.generation, members, restarts = invitation
        self.restarts = Counter({int(w): count for w, count in restarts.items()})
        return members

    def _read(self, key: str) -> Any:
        return read_json(self.store, key)


class PortRendezvous(Rendezvous):
    """A rendezvous of processes that learn of deaths from each other's ports."""

    def __init__(self, ports: Liveness, timeout: float) -> None:
        super().__init__(ports.store, ports.rank, lambda: ([], []), timeout)
        self.ports = ports

    def watch(self, members: Collection[int]) -> None:
        self.ports.watch(members)

    def find_dead(self, members: Collection[int], newcomers: Collection[int] = ()) -> set[int]:
        return self.ports.find_ended({*members, *newcomers})


def _reset_group_names() -> None:
    """Reset the counter by which torch names groups, which must be equal in all processes. Only destroying a group does that."""
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:  # torch has no HashStore on Windows
        dist.init_process_group("gloo", store=dist.FileStore(f"{folder}/store", 1), rank=0, world_size=1)
        dist.destroy_process_group()


def read_json(store: Any, key: str) -> Any:
    """Return the JSON value of a key without waiting, or None if the key is not set."""
    if not store.check([key]):
        return None
    return json.loads(store.get(key))


def read_words(store: Any, key: str) -> list[str]:
    """Return the space-separated entries that processes have appended to a key."""
    if not store.check([key]):
        return []
    return store.get(key).decode().split()
