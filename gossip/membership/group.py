"""The members of a run, and the loop that changes them: agree, connect, restore, and repeat if another worker fails."""

import logging
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from typing import NamedTuple

from gossip.faults import Subgraph
from gossip.membership.rendezvous import Rendezvous
from gossip.network.transports.connecting import abort_connections
from gossip.network.transports.transport import PeerError, Transport
from graphs import Schedule

log = logging.getLogger("gossip")
MAX_TRIES = 5  # how often the same workers try to connect
MAX_NEWCOMER_TRIES = 2  # fewer, so that a newcomer whom the others cannot reach gives up before they do


class Status(NamedTuple):
    """What a worker that has a model tells the others when they regroup.

    Attributes:
        step: the number of local steps that it has taken.
        collectives: the number of collectives of a `FaultTolerantTransport` whose result it has.
        phase: "starting" before the first view; "paused" at the beginning of a step, with nothing in flight; "finished" after
            its last step; "interrupted" anywhere else.
    """

    step: int
    collectives: int = 0
    phase: str = "interrupted"


Statuses = dict[int, Status | None]  # by worker id; None for a newcomer, which has no state yet


@dataclass(frozen=True)
class View:
    """The workers that train together until the next change. A worker id is stable; a rank is a position in `workers`.

    Attributes:
        generation: a counter that grows with every agreement on the members.
        workers: the ids of the members, ascending.
        schedule: their mixing schedule, indexed by rank.
        transport: connects them. It is None in a simulation.
        statuses: the status of each worker that arrived with a training state.
        newcomers: the workers that arrived without one.
    """

    generation: int
    workers: tuple[int, ...]
    schedule: Schedule
    transport: Transport | None = None
    statuses: dict[int, Status] = field(default_factory=dict)
    newcomers: tuple[int, ...] = ()

    @property
    def step(self) -> int:
        """The largest number of local steps of any member."""
        return max((status.step for status in self.statuses.values()), default=0)

    def all_in(self, phase: str) -> bool:
        """Return whether all workers that arrived with a training state were in this phase."""
        return all(status.phase == phase for status in self.statuses.values())


class Membership:
    """Runs the protocol for changing a run's members on behalf of one process.

    Args:
        rendezvous: where the processes agree and connect.
        members: the processes of the current view, as the rendezvous numbers them.
    """

    def __init__(self, rendezvous: Rendezvous, members: Collection[int] = ()) -> None:
        self.rendezvous = rendezvous
        self.members = tuple(members)

    def await_start(self, members: Collection[int]) -> None:
        """Wait until each of these processes has started or died."""
        self.rendezvous.agree(None, members)

    def invite(self, newcomers: Collection[int]) -> None:
        """Let these processes take part in the next `regroup`."""
        self.rendezvous.invite(newcomers, self.members)

    def await_invitation(self, give_up: Callable[[], bool]) -> bool:
        """Wait until the members invite this process to `regroup`. Return False if the run has ended or `give_up()` is true."""
        members = self.rendezvous.await_invitation(give_up)
        self.members = tuple(members or ())
        return members is not None

    def regroup(
        self,
        get_status: Callable[[], Status | None],
        select: Callable[[Statuses], Subgraph],
        restore: Callable[[View], None],
    ) -> View | None:
        """Close all connections, and continue with the members that are left and the invited newcomers.

        Args:
            get_status: returns this worker's current status, or None while it has no state.
            select: chooses the workers that continue and their schedule. It gets the same statuses in every process.
            restore: prepares this worker for a view. It may communicate, and is called again if a worker is lost meanwhile.

        Returns:
            The new view, or None if this worker is not in it, no worker with a state is left, or the run has finished.

        Raises:
            RuntimeError: the same workers have failed to connect several times.
        """
        rendezvous = self.rendezvous
        tries = 0
        while True:
            # Abort first: a member that still waits for a message of this one fails now, and comes to the agreement too.
            abort_connections()
            agreed = rendezvous.agree(get_status(), self.members)
            statuses = {
                rendezvous.worker_of(process): Status(*fields) if fields else None for process, fields in agreed.items()
            }
            if rendezvous.process not in agreed or not any(statuses.values()):
                return None
            workers, schedule, _ = select(statuses)
            members = tuple(process for process in agreed if rendezvous.worker_of(process) in workers)
            if rendezvous.process not in members:
                return None
            if members != self.members:  # a failed connection does not count if a lost worker explains it
                tries = 0
            tries += 1
            self.members = members
            with_state = {worker: status for worker in workers if (status := statuses[worker])}
            newcomers = tuple(worker for worker in workers if worker not in with_state)
            try:
                transport = rendezvous.connect(members)
                view = View(rendezvous.generation, workers, schedule, transport, with_state, newcomers)
                restore(view)
                # Nobody trains in the view before all have restored it. If one fails to, the others fail here and try again.
                transport.barrier("confirm the new members")
                return view
            except PeerError as error:
                log.info("%s", error)
                if tries >= (MAX_TRIES if get_status() else MAX_NEWCOMER_TRIES):
                    abort_connections()
                    raise RuntimeError(
                        f"Workers {workers} failed {tries} times to connect, although none was lost. Each must reach all "
                        f"others. Check GLOO_SOCKET_IFNAME and the firewall. {error}"
                    ) from error


def describe_workers(workers: list[int], verb: bool = False) -> str:
    """Return "worker 3" or "workers 0, 4" for a message, followed by "is" or "are" if `verb` is true.

    >>> describe_workers([3]), describe_workers([0, 4], verb=True)
    ('worker 3', 'workers 0, 4 are')
    """
    ids = ", ".join(map(str, workers))
    if len(workers) > 1:
        return f"workers {ids} are" if verb else f"workers {ids}"
    return f"worker {ids} is" if verb else f"worker {ids}"


class _Event(str):
    """The description of a loss or a return, with its round for the record."""

    round: int

    def at(self, round: int) -> "_Event":
        self.round = round
        return self


def describe_loss(lost: list[int], remaining: Subgraph, round: int, n: int) -> str:
    """Return the event of a simulation of n workers that names the failed ones, and those that their failure has disconnected."""
    text = f"{describe_workers(lost)} lost at round {round}; {len(remaining.workers)} of {n} go on"
    if len(remaining.parts) > 1:
        isolated = sorted({w for part in remaining.parts for w in part} - set(remaining.workers))
        text += (
            f"; the graph fell into {len(remaining.parts)} parts, and {describe_workers(isolated, verb=True)} cut off"
        )
    return _Event(text).at(round)


def describe_return(workers: list[int], round: int) -> str:
    """Return the event of a simulation that names the returning workers."""
    return _Event(f"{describe_workers(workers, verb=True)} back at round {round}").at(round)
