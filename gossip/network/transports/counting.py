"""Counts the collectives of a training script, which the other ranks must make too."""

import contextlib
import sys
import threading
import traceback
import weakref
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any

import torch.distributed as dist

_CALLS: Counter[int] = Counter()  # by thread
_UNCOUNTED: set[int] = set()  # threads
_MODULES = ("torch.distributed.distributed_c10d", "gossip.network.transports.transport")


def count_call() -> None:
    """Note a collective of a transport, or a step of a wrapped optimizer that belongs to no loop over `epochs`."""
    thread = threading.get_ident()
    _CALLS[thread] += thread not in _UNCOUNTED


@contextlib.contextmanager
def uncounted() -> Iterator[None]:
    """A context for collectives that are part of a step, so that a rank without a batch makes them too."""
    _UNCOUNTED.add(threading.get_ident())
    try:
        yield
    finally:
        _UNCOUNTED.remove(threading.get_ident())


class ScriptCollectives:
    """Counts the batches in which the script has called a transport, or one of torch's process groups that span the workers.

    Single calls would not do: a rank that receives from all others makes more than they do. Any thread may `count`.
    """

    def __init__(self) -> None:
        self._groups: list[weakref.ref[Any]] = []  # A lost worker's group must be freed.
        self._thread = threading.get_ident()
        # The count and the total of calls at the end of the last batch, or None while nothing is counted.
        self._mark: tuple[int, int] | None = None

    def start(self, ranks: Sequence[int]) -> None:
        """Begin to count, for workers with these global ranks."""
        self._thread = threading.get_ident()
        self.find_groups(ranks)
        self.restart()

    def find_groups(self, ranks: Sequence[int]) -> None:
        """Count the calls of the groups that exist now."""
        self._groups = [weakref.ref(group) for group in _find_groups(ranks)]

    def stop(self) -> None:
        """Let the count be 0 until `restart`."""
        self._mark = None

    def restart(self, count: int = 0) -> None:
        self._mark = (count, self.read_total())

    def end_batch(self) -> None:
        if self._mark is not None:
            count, before = self._mark
            total = self.read_total()
            self._mark = (count + (total > before), total)

    def count(self) -> int:
        if self._mark is None:
            return 0
        total = self.read_total()
        mark = self._mark  # again, as another thread may have stopped meanwhile, and then made calls
        return 0 if mark is None else mark[0] + (total > mark[1])

    @contextlib.contextmanager
    def ignoring(self) -> Iterator[None]:
        """Do not count the calls within this context, which lies between two batches."""
        is_counting = self._mark is not None
        count = self.count()
        self.stop()
        yield
        if is_counting:
            self.restart(count)

    def read_total(self) -> int:
        """Return the number of single calls so far."""
        total = _CALLS[self._thread]
        for reference in self._groups:
            if (group := reference()) is not None:
                total += group._get_sequence_number_for_group()
        return total

    def is_in_call(self) -> bool:
        """Return whether the script is now inside torch.distributed or a transport. Torch does not tell when a call ends."""
        frame = sys._current_frames().get(self._thread)
        callers = traceback.walk_stack(frame) if frame else ()
        return any(caller.f_globals.get("__name__") in _MODULES for caller, _ in callers)


def _find_groups(ranks: Sequence[int]) -> Iterator[dist.ProcessGroup]:
    """Yield the groups that hold all `ranks` and count their calls. Torch has no public way to list groups or read a count."""
    world = getattr(dist.distributed_c10d, "_world", None)
    for group, members in list(getattr(world, "pg_group_ranks", {}).items()):
        if all(rank in members for rank in ranks):
            try:
                group._get_sequence_number_for_group()
            except AttributeError, RuntimeError:
                continue
            yield group
