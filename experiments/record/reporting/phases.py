"""Measures where the wall time of a job goes.

The process that writes the record has the job's `Stopwatch`. The training loop announces each phase with `enter_phase`,
which a child process forwards. So one clock measures all phases, also the one in which a run is interrupted.
"""

import contextlib
import math
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextvars import ContextVar

PHASES = {"training": "training", "evaluation": "evaluation", "saving": "saving", "startup": "start-up"}


class Stopwatch:
    """Adds up the seconds of each phase, beginning with the start-up. Any thread may use it.

    Attributes:
        overlaps: whether the workers train during evaluations and saves, as real live workers do.
    """

    def __init__(self) -> None:
        self.overlaps = False
        self._lock = threading.RLock()
        self._seconds = dict.fromkeys([*PHASES, "total"], 0.0)
        self._phase: str | None = "startup"
        self._since = time.perf_counter()

    def enter(self, phase: str | None) -> None:
        """End the current phase and begin another. With None, time counts only towards the total."""
        with self._lock:
            now = time.perf_counter()
            self._seconds["total"] += now - self._since
            if self._phase is not None:
                self._seconds[self._phase] += now - self._since
            self._phase = phase
            self._since = now

    @contextlib.contextmanager
    def measure(self, phase: str, weight: float = 1.0) -> Iterator[None]:
        """Count a `with` block towards `phase`. If phases overlap, it counts `weight` times; else the current one pauses."""
        paused = self._phase
        start = time.perf_counter()
        if not self.overlaps:
            self.enter(phase)
        try:
            yield
        finally:
            if self.overlaps:
                self.add({phase: weight * (time.perf_counter() - start)})
            else:
                self.enter(paused)

    def add(self, seconds: Mapping[str, float]) -> None:
        with self._lock:
            for phase, duration in seconds.items():
                self._seconds[phase] += duration

    def read(self) -> dict[str, float]:
        """Return the seconds of each phase so far, and the `total`."""
        with self._lock:
            self.enter(self._phase)
            return {phase: round(seconds, 6) for phase, seconds in self._seconds.items()}


_stopwatch: ContextVar[Stopwatch | None] = ContextVar("stopwatch", default=None)
_receiver: ContextVar[Callable[[str], object] | None] = ContextVar("receiver", default=None)


def get_stopwatch() -> Stopwatch:
    """Return the stopwatch of the current job, or a new one outside of a job."""
    return _stopwatch.get() or Stopwatch()


@contextlib.contextmanager
def time_job(stopwatch: Stopwatch | None = None) -> Iterator[None]:
    """Time the `with` block as one job, by default from now on."""
    token = _stopwatch.set(stopwatch or Stopwatch())
    try:
        yield
    finally:
        _stopwatch.reset(token)


@contextlib.contextmanager
def receive_phases(receive: Callable[[str], object]) -> Iterator[None]:
    """Call `receive` whenever the code in the `with` block enters another phase."""
    current = ""

    def receive_if_new(phase: str) -> None:
        nonlocal current
        if phase != current:
            current = phase
            receive(phase)

    token = _receiver.set(receive_if_new)
    try:
        yield
    finally:
        _receiver.reset(token)


def enter_phase(phase: str) -> None:
    """Announce that the run is now in one of `PHASES`. This does nothing in a run without a record."""
    if (receive := _receiver.get()) is not None:
        receive(phase)


def read_seconds(status: Mapping[str, object], trained: float = 0.0) -> dict[str, float]:
    """Return the seconds of each phase from a run.json, with at least `trained` seconds of training.

    A killed run has not stored its last seconds, and a record may have none.

    Raises:
        ValueError: they are malformed.
    """
    seconds = dict.fromkeys([*PHASES, "total"], 0.0)
    stored = status.get("time", seconds)
    for phase in seconds:
        value = stored.get(phase) if isinstance(stored, dict) else None
        if not isinstance(value, int | float) or not 0 <= value < 1e12:
            raise ValueError(f"time must have the seconds of {', '.join(seconds)}, got {stored!r:.40}")
        seconds[phase] = value
    if seconds["training"] < trained < math.inf:
        seconds["total"] += trained - seconds["training"]
        seconds["training"] = trained
    return seconds


def format_seconds(seconds: Mapping[str, float], overlaps: bool) -> str:
    parts = ", ".join(f"{name} {seconds[phase]:.1f} s" for phase, name in PHASES.items())
    remark = " (evaluation and saving overlap training)" if overlaps else ""
    return f"time: {seconds['total']:.1f} s in all; {parts}{remark}"
