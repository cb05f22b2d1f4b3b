"""Counts the collectives of a training script, which the other ranks must make too."""

import contextlib
import threading
import weakref
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any

import torch.distributed as dist

from gossip.network.transports.transport import OPEN_TRANSPORTS

_SEPARATE_STEPS: Counter[int] = Counter()  # by thread


def count_separate_step() -> None:
    """Note a step of a wrapped optimizer that belongs to no loop over `epochs`. To such a loop, it is one more collective."""
    _SEPARATE_STEPS[threading.get_ident()] += 1


class ScriptCollectives:
    """Counts the calls of all transports, and those of torch's process groups that span the workers. Any thread may `count`."""

    def __init__(self) -> None:
        self._groups: list[weakref.ref[Any]] = []  # A lost worker's group must be freed.
        self._thread = threading.get_ident()
        self._before: int | None = None  # the total at the start, or None while nothing is counted

    def start(self, ranks: Sequence[int]) -> None:
        """Begin to count, for workers with these global ranks."""
        self._thread = threading.get_ident()
        self._groups = [weakref.ref(group) for group in _find_groups(ranks)]
        self._before = self._read_total()

    def stop(self) -> None:
        """Let the count be 0 until `restart`."""
        self._before = None

    def restart(self) -> None:
        """Count from 0 again."""
        self._before = self._read_total()

    def count(self) -> int:
        if self._before is None:
            return 0
        total = self._read_total()
        before = self._before  # again, as another thread may have stopped meanwhile, and then made calls
        return 0 if before is None else max(0, total - before)

    @contextlib.contextmanager
    def ignoring(self) -> Iterator[None]:
        """Do not count the calls within this context."""
        is_counting = self._before is not None
        count = self.count()
        self.stop()
        yield
        if is_counting:
            self._before = self._read_total() - count

    def _read_total(self) -> int:
        total = _SEPARATE_STEPS[self._thread]
        for transport in OPEN_TRANSPORTS:
            total += transport._announcements
        for reference in self._groups:
            if (group := reference()) is not None:
                total += group._get_sequence_number_for_group()
        return total


def _find_groups(ranks: Sequence[int]) -> Iterator[dist.ProcessGroup]:
    """Yield the groups that hold all `ranks` and count their calls. Torch has no public way to list groups or read a count."""
    world = getattr(dist.distributed_c10d, "_world", None)
    for group, members in list(getattr(world, "pg_group_ranks", {}).items()):
        if all(rank in members for rank in ranks):
            try:
                group._get_sequence_number_for_group()
            except (AttributeError, RuntimeError):
                continue
            yield group
