"""Decides whether one more job fits into memory, by what the jobs before it were seen to take."""

import enum
import math
import time
from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

PROCESS_BYTES = 150 * 2**20  # that a forked process takes beside its job, as it writes to shared pages
RESERVE_BYTES = 200 * 2**20  # that stay free
TRAINING_SECONDS = 10.0  # after which a job that has begun counts as training, however seldom it reports


class Load(NamedTuple):
    """What is known of a job's memory before it runs.

    Attributes:
        kind: equal for jobs that take about the same.
        size: a number, such as that of its workers, in proportion to which another kind may take more.
    """

    kind: str
    size: int = 1


class Stage(enum.IntEnum):
    """How far a job has come."""

    LOADING = 0
    BEGUN = 1  # it has its data and its models
    TRAINING = 2  # it also has gradients, messages and the state of its optimizer


_MARGINS = {Stage.LOADING: 1.0, Stage.BEGUN: 8.0, Stage.TRAINING: 1.25}  # what a job may take, over what was seen


class Admission:
    """The most memory that the jobs of each load have taken so far.

    Until a job of some load has begun, no further job starts beside it.

    >>> admission, small, large = Admission(), Load("a", size=1), Load("b", size=10)
    >>> admission.admits(small, [], room=0), admission.admits(small, [small], room=1e12)
    (True, False)
    >>> admission.observe(small, 10**9, Stage.TRAINING)
    >>> [admission.admits(load, [small], room=4e9) for load in (small, large)]
    [True, False]
    """

    def __init__(self) -> None:
        self._peaks: dict[Load, int] = defaultdict(int)
        self._stages: dict[Load, Stage] = defaultdict(lambda: Stage.LOADING)
        self._begun: dict[Load, float] = {}

    def observe(self, load: Load, taken: int, stage: Stage = Stage.LOADING) -> None:
        """Note the bytes that a job has at present, and how far it has come at least."""
        if stage == Stage.BEGUN:
            self._begun.setdefault(load, time.monotonic())
        if time.monotonic() - self._begun.get(load, math.inf) > TRAINING_SECONDS:
            stage = Stage.TRAINING
        self._peaks[load] = max(self._peaks[load], taken)
        self._stages[load] = max(self._stages[load], stage)

    def is_measured(self, load: Load) -> bool:
        """Whether a job of this load has begun."""
        return self._stages[load] > Stage.LOADING

    def admits(self, load: Load, running: Sequence[Load], room: float) -> bool:
        """Whether a job may start beside the running ones, if they all have `room` bytes. A single job always may."""
        if not running:
            return True
        if not all(map(self.is_measured, running)):
            return False
        return sum(map(self._estimate, [load, *running])) + RESERVE_BYTES <= room

    def _estimate(self, load: Load) -> float:
        alike = [load] if self.is_measured(load) else [other for other in self._peaks if self.is_measured(other)]
        guesses = (self._peaks[o] * _MARGINS[self._stages[o]] * max(1, load.size / o.size) for o in alike)
        return PROCESS_BYTES + max(guesses)
