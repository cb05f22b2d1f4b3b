"""Explains long waits: each rank writes to a shared store what it waits for, so that errors name the late rank."""

import logging
import math
import threading
import time
from typing import Any, NamedTuple

from gossip.network.progress import RunProgress
from gossip.network.transports.errors import PeerError

logger = logging.getLogger("gossip")
MAX_NAMED = 8  # the maximum number of ranks that an error message lists
LONGEST_PAUSE = 0.25  # seconds between two reads of a store
IDLE = "waits for nobody"
CIRCLE = "a circle"
SAME_CALLS = "Let every rank call step, save and average_model equally often, in the same order."
_IDLE_NOTE = "/"  # a note has the form "peer/operation"


class Operation(NamedTuple):
    """What a rank may wait for: a buffer that it sends or receives, or (without `peer`) a collective of all ranks.

    `header` tells whether the operation receives a buffer that begins with the header of a message.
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


class _Stalled(str):
    """An explanation of a wait in which a late rank waits for nobody, or ranks wait for each other in a circle."""


class WaitBoard:
    """A board in a shared store, on which each rank posts a note about the operation that has blocked it for a long time.

    Args:
        store: a store with `set`, `check` and `multi_get`, such as that of the process group, or None. Its requests must have a
            short timeout, because error messages wait for them.
        name: a prefix for the keys, which is the same for all ranks of a group.
        rank: the rank of this process.
        size: the number of ranks in the group.
        timeout: the seconds after which a wait fails.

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
        """Post what this rank waits for. None means that it waits for nothing, which every rank posts when it starts."""
        if self.final:
            return
        text = (
            _IDLE_NOTE
            if waiting is None
            else f"{waiting.operation.peer}/in round {waiting.round} to {waiting.operation}"
        )
        try:
            if self.store is not None:
                self.store.set(self._key(self.rank), text)
        except PeerError:  # the store did not answer in time, but may answer later
            pass
        except Exception:  # the process that serves the store has exited
            self.store = None

    def give_up(self, waiting: Waiting) -> None:
        """Post this rank's final note when its wait fails. The note stays, so that the others see that this rank was not late."""
        self.publish(waiting)
        self.final = True

    def explain_wait(self, operation: Operation) -> tuple[str, str]:
        """Return two phrases for an error message: the ranks that `operation` waits for, and what those ranks are doing.

        The ranks are the operation's peer, or for a collective, the ranks that have not joined it.
        """
        notes = self._read_notes()
        if operation.peer is not None:
            return f"rank {operation.peer}", self._describe_chain(operation.peer, notes)
        same_operation = f" to {operation}"
        late = {rank: note for rank, note in notes.items() if rank != self.rank and not note.endswith(same_operation)}
        if not late:
            return "another rank", ""
        others = [f"and {len(late) - MAX_NAMED} more"] if len(late) > MAX_NAMED else []
        names = ", ".join([*map(str, list(late)[:MAX_NAMED]), *others])
        notes_of_late = ", ".join(
            f"rank {rank} {_describe_note(note)}" for rank, note in list(late.items())[:MAX_NAMED]
        )
        if _IDLE_NOTE in list(late.values())[:MAX_NAMED]:
            notes_of_late = _Stalled(notes_of_late)
        noun = "ranks" if len(late) > 1 else "rank"
        return f"{noun} {names}", notes_of_late

    def _describe_chain(self, rank: int | None, notes: dict[int, str]) -> str:
        """Describe which rank waits for which, starting at `rank` and following the notes as far as they go."""
        chain: list[str] = []
        visited = set()
        while rank is not None:
            if rank == self.rank:
                chain.append(f"for this rank: {CIRCLE}")
                return _Stalled(", ".join(chain))
            if rank in visited:
                chain.append(f"which waits for rank {rank}: {CIRCLE}")
                return _Stalled(", ".join(chain))
            visited.add(rank)
            note = notes.get(rank)
            if note is None:
                break
            chain.append(f"rank {rank} {_describe_note(note)}")
            if note == _IDLE_NOTE:
                return _Stalled(", ".join(chain))
            peer = note.partition("/")[0]
            rank = int(peer) if peer.isdecimal() else None
        return ", ".join(chain)

    def _key(self, rank: int) -> str:
        return f"gossip/{self.name}/{rank}"

    def _read_notes(self) -> dict[int, str]:
        """Read the notes of all ranks in two requests. Return {} if the store is unreachable or a rank has not started."""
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
    """Turn a rank's note into a phrase such as "waits in round 7 to …"."""
    what = note.partition("/")[2]
    return f"waits {what}" if what else f"{IDLE}: it computes, is stopped, or has ended"


def pause(began: float, shortest: float) -> None:
    """Sleep between two polls of a store. `began` is the `time.monotonic()` at which the wait started.

    The pauses grow with the wait, and prolong it by at most a fifth. So waiting for many processes takes few more requests.
    """
    time.sleep(min(LONGEST_PAUSE, max(shortest, (time.monotonic() - began) / 5)))


def suggest_remedy(why: str) -> str:
    """Return advice for the user after a failed wait, given the explanation `why` from `WaitBoard.explain_wait`.

    >>> suggest_remedy("rank 0 waits in round 39 to save")
    'These ranks make different calls. Let every rank call step, save and average_model equally often, in the same order.'
    """
    if not why or isinstance(why, _Stalled):
        return (
            f"Look at the log there. {SAME_CALLS} If a rank is only slow, raise the timeout with gossip.connect(timeout=…) or "
            "launch.timeout. That of init_process_group does not apply."
        )
    return f"These ranks make different calls. {SAME_CALLS}"


def watch_waits(
    waiting: list[Waiting | None], board: WaitBoard, progress: RunProgress, closed: threading.Event
) -> None:
    """Run the watchdog loop until `closed` is set: post a note for each wait that lasts a tenth of the timeout, and warn once.

    The warning includes the other ranks' notes. In a run with idle workers, the loop also updates `progress`, and a wait is timed
    from the last step of any rank.
    """
    noted = None
    warned = None
    updated_at = -math.inf
    while not closed.wait(min(1.0, board.timeout / 50)):
        now = time.perf_counter()
        waits = [w for w in waiting if w is not None]
        if progress.followed and now - updated_at >= board.timeout / 50:
            progress.update(is_waiting=any(w.since < updated_at for w in waits))
            updated_at = now
        long_wait = next((w for w in waits if progress.is_quiet_for(board.timeout / 10, w.since)), None)
        if long_wait is not noted:
            board.publish(long_wait)  # the warning follows later, when the others have written theirs
            noted = long_wait
        elif long_wait is not None and long_wait is not warned:
            warned = long_wait
            whom, why = board.explain_wait(long_wait.operation)
            logger.warning(
                "rank %d has waited %.3g s for %s in round %d, to %s. It gives up after %g s%s.",
                *(board.rank, now - long_wait.since, whom, long_wait.round, long_wait.operation),
                *(board.timeout, f" ({why})" if why else ""),
            )
