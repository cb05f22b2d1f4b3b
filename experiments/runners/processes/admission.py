"""Decides whether one more job fits into memory, based on the measured memory use of earlier jobs."""

import enum
import math
import time
from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

PROCESS_BYTES = 150 * 2**20  # the overhead of a forked process, which copies the shared pages that it writes to
RESERVE_BYTES = 200 * 2**20  # memory that is kept free
TRAINING_SECONDS = 10.0  # a job counts as training this long after it has begun, even if it has not reported so


class Load(NamedTuple):
    """What is known of a job's memory before it runs.

    Attributes:
        kind: a label shared by jobs that need about the same memory.
        size: a scale, such as the number of workers, used to extrapolate from measured jobs to larger ones.
    """

    kind: str
    size: int = 1


class Stage(enum.IntEnum):
    """The phase of a job, which tells how much of its memory it has allocated."""

    LOADING = 0
    BEGUN = 1  # it has its data and its models
    TRAINING = 2  # it also has gradients, messages and the state of its optimizer


# The factor by which a job's memory may still exceed the peak measured up to each stage.
_MARGINS = {Stage.LOADING: 1.0, Stage.BEGUN: 8.0, Stage.TRAINING: 1.25}


class Admission:
    """Tracks the peak memory of each kind of job, and decides whether another job may start.

    No job is admitted while a running job's load is still unmeasured.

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
        """Record that a job currently uses `taken` bytes and has reached at least `stage`."""
        if stage == Stage.BEGUN:
            self._begun.setdefault(load, time.monotonic())
        if time.monotonic() - self._begun.get(load, math.inf) > TRAINING_SECONDS:
            stage = Stage.TRAINING
        self._peaks[load] = max(self._peaks[load], taken)
        self._stages[load] = max(self._stages[load], stage)

    def is_measured(self, load: Load) -> bool:
        """Return whether a job with this load has finished loading, so that its memory can be estimated."""
        return self._stages[load] > Stage.LOADING

    def admits(self, load: Load, running: Sequence[Load], room: float) -> bool:
        """Return whether a new job and the running ones fit into `room` bytes together. A lone job is always admitted."""
        if not running:
            return True
        if not all(map(self.is_measured, running)):
            return False
        return sum(map(self._estimate_bytes, [load, *running])) + RESERVE_BYTES <= room

    def _estimate_bytes(self, load: Load) -> float:
        if self.is_measured(load):
            references = [load]
        else:
            references = [other for other in self._peaks if self.is_measured(other)]
        estimates = (
            self._peaks[other] * _MARGINS[self._stages[other]] * max(1, load.size / other.size) for other in references
        )
        return PROCESS_BYTES + max(estimates)
