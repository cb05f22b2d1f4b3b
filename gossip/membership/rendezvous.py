"""After the death of a process, the others agree in a shared store on the remaining ones, and connect again."""

import datetime
import json
import time
from collections import Counter
from collections.abc import Callable, Collection
from typing import Any

import torch.distributed as dist

from gossip.network.transport import TIMEOUT, PeerError, Transport
from gossip.network.transport_join import as_store

CONNECT = 10.0  # seconds, the limit for connections between processes that are ready
PAUSE = 0.01  # seconds between two reads of the store
Incidents = tuple[list[int], list[int]]  # the workers that died, and those that were restarted; some several times


class Watched(getattr(dist, "Store", object)):  # a torch may be built without stores
    """A store whose waits end as soon as it is known that no process will set the key.

    Args:
        store: contains the keys.
        failure: returns the reason why the keys will not be set, or an empty string.
        timeout: the longest wait in seconds, also if a wait asks for more.
    """

    def __init__(self, store: Any, failure: Callable[[], str], timeout: float) -> None:
        super().__init__()
        self.store, self.failure, self.limit = store, failure, timeout

    def wait(self, keys: list[str], timeout: Any = None) -> None:
        """Wait until all keys are set."""
        deadline = time.monotonic() + self.limit
        while not self.store.check(keys):
            if reason := self.failure():
                raise RuntimeError(reason)
            if time.monotonic() > deadline:
                raise RuntimeError(f"nobody has set {', '.join(keys)} within {self.limit:g} s")
            time.sleep(PAUSE / 5)

    def get(self, key: str) -> bytes:
        """Wait for the value of a key."""
        self.wait([key])
        return self.store.get(key)

    def set(self, key: str, value: Any) -> None:
        self.store.set(key, value)

    def check(self, keys: list[str]) -> bool:
        return self.store.check(keys)

    def add(self, key: str, value: int) -> int:
        return self.store.add(key, value)

    def compare_set(self, key: str, expected_value: Any, desired_value: Any) -> bytes:
        return self.store.compare_set(key, expected_value, desired_value)

    def delete_key(self, key: str) -> bool:
        return self.store.delete_key(key)

    def set_timeout(self, timeout: Any) -> None:
        """Ignored: the waits of this store have their own limit."""


class Survivors:
    """The processes of a run that may die at any time, also while the others connect.

    The groups of connected processes (`world`) are numbered. A process that loses a neighbour closes its connections, so all
    others soon notice the loss. Each writes its status to the store (`agree`). When one sees that all others have done so or have
    died, it writes the list of members of the next group. These connect (`meet`). After another death, they repeat all this.

    Args:
        store: all processes can access it, and it exists until they end: a path in a folder, or a `torch.distributed.Store`.
        worker: this process.
        incidents: returns the workers that have died, and those that were restarted; a worker is listed once for each time.
        timeout: the longest wait in seconds. Processes that come later are left out.

    Attributes:
        world: the number of the present group.
        restarts: how often each member was restarted before it joined.

    >>> import torch.distributed as dist                       # two threads in place of processes, and a third that is dead
    >>> from concurrent.futures import ThreadPoolExecutor
    >>> store = dist.HashStore()
    >>> def survive(worker):
    ...     return Survivors(store, worker, lambda: ([1], []), timeout=5).agree(f"at round {worker}", (0, 1, 2))
    >>> with ThreadPoolExecutor(2) as pool:
    ...     list(pool.map(survive, (0, 2)))
    [{0: 'at round 0', 2: 'at round 2'}, {0: 'at round 0', 2: 'at round 2'}]
    """

    def __init__(self, store: Any, worker: int, incidents: Callable[[], Incidents], timeout: float = TIMEOUT) -> None:
        self.store, self.worker, self.incidents, self.timeout = as_store(store), worker, incidents, timeout
        self.world, self.restarts = 0, Counter[int]()

    def dead(self, members: Collection[int], newcomers: Collection[int] = ()) -> set[int]:
        """The workers that have died since they joined, or before they could join."""
        died, restarted = map(Counter, self.incidents())
        self.restarts.update({w: restarted[w] - self.restarts[w] for w in newcomers})
        return {w for w in {*members, *newcomers} if died[w] > self.restarts[w]}

    def agree(self, status: Any, members: Collection[int]) -> dict[int, Any]:
        """Agree on the members that are left; the result is the same in every process.

        Args:
            status: of this process, of plain types.
            members: the workers to wait for, besides the invited ones.

        Returns:
            Worker → its status, in order. This worker is missing if the others have continued without it. The result is empty if
            the others have finished.
        """
        self.world += 1
        prefix = f"world {self.world}"
        self.store.set(f"{prefix}/{self.worker}", json.dumps(status))
        deadline = time.monotonic() + self.timeout
        while not self.store.check([f"{prefix}/members"]):
            if self.store.check(["finished"]):
                return {}
            newcomers = self._read(f"{prefix}/invited") or []
            expected, dead = {*members, *newcomers}, self.dead(members, newcomers)
            present = [w for w in sorted(expected - dead) if self.store.check([f"{prefix}/{w}"])]
            if expected <= {*present, *dead} or time.monotonic() > deadline:
                self.store.compare_set(f"{prefix}/members", "", json.dumps(present))
            else:
                time.sleep(PAUSE)
        # the others may have agreed before this process read the invitations
        self.dead((), self._read(f"{prefix}/invited") or [])
        left = self._read(f"{prefix}/members")
        return {w: self._read(f"{prefix}/{w}") for w in left}

    def meet(self, workers: tuple[int, ...]) -> Transport:
        """Connect to the agreed members, whose ranks have this order.

        Raises:
            PeerError: one of them died meanwhile, or did not come.
        """

        def failure() -> str:
            dead = sorted(self.dead(workers))
            return f"worker {', '.join(map(str, dead))} died meanwhile" if dead else ""

        # torch keeps no reference to the Python object, which its methods need
        self._meeting = store = Watched(
            dist.PrefixStore(f"world {self.world} meets", self.store), failure, self.timeout
        )
        connecting = min(self.timeout, CONNECT)
        bound, rank = datetime.timedelta(seconds=connecting), workers.index(self.worker)
        try:
            dist.init_process_group("gloo", store=store, rank=rank, world_size=len(workers), timeout=bound)
            return Transport(None, self.timeout, connecting)
        except RuntimeError as error:
            raise PeerError(f"worker {self.worker} could not meet {workers}: {error}") from error

    def finish(self) -> None:
        """Record that all processes have finished, so that losses no longer matter."""
        self.store.set("finished", "")

    # -- restarted workers -----------------------------------------------------------------------------------------

    def invite(self, newcomers: Collection[int], members: Collection[int]) -> None:
        """Invite restarted workers to the next group. All members must call it before `agree`, or none."""
        self.store.set(f"world {self.world + 1}/invited", json.dumps(sorted(newcomers)))
        for worker in newcomers:
            self.store.set(f"invitation of {worker}", json.dumps([self.world, sorted(members), dict(self.restarts)]))

    def invited(self, ended: Callable[[], bool]) -> list[int] | None:
        """Wait for the invitation of this restarted worker. Returns the members for `agree`, or None if it came too late."""
        while (invitation := self._read(f"invitation of {self.worker}")) is None or invitation[0] < self.world:
            if ended() or self.store.check(["finished"]):
                return None
            time.sleep(PAUSE)
        self.world, members, restarts = invitation
        self.restarts = Counter({int(w): count for w, count in restarts.items()})
        return members

    def _read(self, key: str) -> Any:
        return json.loads(self.store.get(key)) if self.store.check([key]) else None
