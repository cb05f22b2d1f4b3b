"""Explains long waits: each rank writes to a shared store what it waits for, so that errors name the late rank."""

import logging
import math
import threading
import time
from typing import Any, NamedTuple

from gossip.network.progress import RunProgress
from gossip.network.transports.errors import PeerError

logger = logging.getLogger("gossip")
MAX_NAMED = 8  # ranks that a message lists
LONGEST_PAUSE = 0.25  # seconds between two reads of a store
IDLE, CIRCLE = "waits for nobody", "a circle"


class Operation(NamedTuple):
    """What a rank may wait for: a buffer that it sends or receives, or (without `peer`) a collective of all ranks.

    `header`: whether it is a received buffer that begins with the header of a message.
    """

    what: str
    peer: int | None = None
    header: bool = False

    def __str__(self) -> str:
        return self.what


class Waiting(NamedTuple):
    """The operation that blocks a rank."""

    since: float
    round: int
    operation: Operation


class WaitBoard:
    """One note per rank in a store that all ranks can access: the operation for which it has waited for long.

    Args:
        store: has `set`, `check` and `multi_get`, such as the store of the process group; None if there is none. Its
            requests need a short deadline, as errors wait for them.
        name: the same for all ranks of a group.
        rank: this process.
        size: of the group.
        timeout: seconds after which a wait is given up.

    >>> class Store(dict):
    ...     set, check = dict.__setitem__, lambda self, keys: all(k in self for k in keys)
    ...     multi_get = lambda self, keys: [self[key].encode() for key in keys]
    >>> store = Store()
    >>> WaitBoard(store, "doc", 2, 3).publish(None)
    >>> for rank in range(2):
    ...     receive = Operation(f"receive 80 bytes from rank {rank + 1}", rank + 1)
    ...     WaitBoard(store, "doc", rank, 3).publish(Waiting(0.0, 7, receive))
    >>> operation = Operation("receive 80 bytes from rank 1", 1)
    >>> print(*WaitBoard(store, "doc", 0, 3).explain_wait(operation), sep=": ")  # doctest: +NORMALIZE_WHITESPACE
    rank 1: rank 1 waits in round 7 to receive 80 bytes from rank 2,
    rank 2 waits for nobody: it computes, is stopped, or has ended
    """

    def __init__(self, store: Any, name: str, rank: int, size: int, timeout: float = 300.0) -> None:
        self.store = store
        self.name = name
        self.rank = rank
        self.size = size
        self.timeout = timeout
        self.final = False  # whether the last note has been written

    def publish(self, waiting: Waiting | None) -> None:
        """Write what this rank waits for; None if it waits for nothing, which every rank writes at its start."""
        if self.final:
            return
        text = "/" if waiting is None else f"{waiting.operation.peer}/in round {waiting.round} to {waiting.operation}"
        try:
            if self.store is not None:
                self.store.set(self._key(self.rank), text)
        except PeerError:  # the store is silent, and may answer later
            pass
        except Exception:  # the host of the store has ended
            self.store = None

    def give_up(self, waiting: Waiting) -> None:
        """Write the last note of a rank that ends. It stays, so that the others see that this rank was not the late one."""
        self.publish(waiting)
        self.final = True

    def explain_wait(self, operation: Operation) -> tuple[str, str]:
        """The ranks for which an operation waits, and their notes: the peer, or those that have not joined the collective."""
        notes = self._read_notes()
        if operation.peer is not None:
            return f"rank {operation.peer}", self._describe_chain(operation.peer, notes)
        same = f" to {operation}"
        late = {rank: note for rank, note in notes.items() if rank != self.rank and not note.endswith(same)}
        if not late:
            return "another rank", ""
        others = [f"and {len(late) - MAX_NAMED} more"] if len(late) > MAX_NAMED else []
        names = ", ".join([*map(str, list(late)[:MAX_NAMED]), *others])
        notes_of_late = ", ".join(
            f"rank {rank} {_describe_note(note)}" for rank, note in list(late.items())[:MAX_NAMED]
        )
        noun = "ranks" if len(late) > 1 else "rank"
        return f"{noun} {names}", notes_of_late

    def _describe_chain(self, rank: int | None, notes: dict[int, str]) -> str:
        """Which rank waits for which, from `rank` on, as far as the notes say."""
        chain: list[str] = []
        visited = set()
        while rank is not None:
            if rank == self.rank:
                chain.append(f"for this rank: {CIRCLE}")
                break
            if rank in visited:
                chain.append(f"which waits for rank {rank}: {CIRCLE}")
                break
            visited.add(rank)
            note = notes.get(rank)
            if note is None:
                break
            chain.append(f"rank {rank} {_describe_note(note)}")
            peer = note.partition("/")[0]
            rank = int(peer) if peer.isdecimal() else None
        return ", ".join(chain)

    def _key(self, rank: int) -> str:
        return f"gossip/{self.name}/{rank}"

    def _read_notes(self) -> dict[int, str]:
        """The notes of all ranks, by two requests; none if the store cannot be reached, or some rank has not started."""
        keys = [self._key(rank) for rank in range(self.size)]
        try:
            if self.store is not None and self.store.check(keys):
                return {rank: note.decode() for rank, note in enumerate(self.store.multi_get(keys))}
        except PeerError:
            pass
        except Exception:
            self.store = None
        return {}


def _describe_note(note: str) -> str:
    """A note as the predicate of a sentence about its rank."""
    what = note.partition("/")[2]
    return f"waits {what}" if what else f"{IDLE}: it computes, is stopped, or has ended"


def pause(began: float, shortest: float) -> None:
    """Sleep between two reads of a wait that began at this `time.monotonic()`.

    The pauses grow with the wait, which they prolong by a fifth at most. So waiting for many processes takes few more requests.
    """
    time.sleep(min(LONGEST_PAUSE, max(shortest, (time.monotonic() - began) / 5)))


def suggest_remedy(why: str) -> str:
    """What the user can do after a failed wait, from the explanation of `WaitBoard.explain_wait`.

    >>> suggest_remedy("rank 0 waits in round 39 to save")
    'These ranks make different calls. Let every rank call step, save and average_model equally often, in the same order.'
    """
    if not why or IDLE in why or CIRCLE in why:
        return "Look at the log there, or raise the timeout."
    return "These ranks make different calls. Let every rank call step, save and average_model equally often, in the same order."


def watch_waits(
    waiting: list[Waiting | None], board: WaitBoard, progress: RunProgress, closed: threading.Event
) -> None:
    """Write a note for each wait that takes a tenth of the timeout, and warn once, with the notes of the others.

    In a run with idle workers it also keeps `progress` up to date, and a wait counts from the last step of any rank.
    """
    noted = warned = None
    updated_at = -math.inf
    while not closed.wait(min(1.0, board.timeout / 50)):
        now = time.perf_counter()
        waits = [w for w in waiting if w is not None]
        if progress.followed and now - updated_at >= board.timeout / 50:
            progress.update(is_waiting=any(w.since < updated_at for w in waits))
            updated_at = now
        long = next((w for w in waits if progress.is_quiet_for(board.timeout / 10, w.since)), None)
        if long is not noted:
            board.publish(long)  # the warning follows later, when the others have written theirs
            noted = long
        elif long is not None and long is not warned:
            warned = long
            whom, why = board.explain_wait(long.operation)
            logger.warning(
                "rank %d has waited %.3g s for %s in round %d, to %s. It gives up after %g s%s.",
                *(board.rank, now - long.since, whom, long.round, long.operation),
                *(board.timeout, f" ({why})" if why else ""),
            )
