"""The progress bars of a run and of a sweep. A file gets occasional plain lines instead."""

import contextlib
import sys
import threading
import time
from pathlib import Path
from typing import Any

from tqdm import tqdm

from experiments.record.records import RESULTS
from experiments.record.reporting.progress import Watcher, remaining_seconds

SCAN_EVERY = 1.0  # the fewest seconds between two looks into a sweep's folder
LINE_EVERY = 10.0, 300.0  # the seconds between two plain lines grow from the first number to the second


class PlainLines:
    """A stream for tqdm that prints a few states of a bar, and its last one, as whole lines."""

    def __init__(self) -> None:
        self._stream = sys.stderr
        self._began = time.monotonic()
        self._due = LINE_EVERY[0]
        self._unprinted = ""

    def write(self, text: str) -> None:
        self._unprinted = text.strip() or self._unprinted
        elapsed = time.monotonic() - self._began
        if self._unprinted and (elapsed >= self._due or text == "\n"):
            print(f"{self._unprinted}\n", end="", file=self._stream, flush=hasattr(self._stream, "flush"))
            self._unprinted = ""
            self._due = elapsed + min(elapsed, LINE_EVERY[1])


def open_bar(**options: Any) -> tqdm:
    """Return a bar in a terminal or a notebook, and otherwise one that prints plain lines."""
    is_terminal = hasattr(sys.stderr, "isatty") and sys.stderr.isatty()  # a script's own logger may only write
    if options.get("disable") or is_terminal or "ipykernel" in sys.modules:
        return tqdm(dynamic_ncols=True, **options)
    layout = options.get("bar_format", "{l_bar}{bar:20}| {n_fmt}/{total_fmt} [{elapsed}<{remaining}{postfix}]")
    plain = layout.replace("{l_bar}{bar:20}|", "{desc}: {percentage:.0f}%")
    return tqdm(**options | {"file": PlainLines(), "position": 0, "bar_format": plain})


class SweepBar:
    """Shows the progress of a sweep. A thread reads it from the jobs' records, so that it works with any launcher."""

    def __init__(self, folder: Path, total: int | None, disable: bool) -> None:
        layout = "{l_bar}{bar:20}| {unit}{postfix}]" if total else "{desc}: {unit}{postfix}]"
        self.bar = open_bar(total=total, desc="sweep", unit="[", bar_format=layout, disable=disable)
        self._watcher = Watcher(folder)
        self._began = time.time()
        self._ended = 0
        self._summary = ""
        self._rounds = ""
        self._left = "?"
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._follow, name="gossip progress", daemon=True)
        if not disable:
            self._thread.start()

    def show(self, ended: int = 0, summary: str = "") -> None:
        """Draw the bar with at least `ended` jobs that have ended, and a new `summary` of them if there is one."""
        self._ended = max(self._ended, ended)
        self._summary = summary or self._summary
        if not self.bar.disable:
            elapsed = tqdm.format_interval(time.time() - self._began)
            self.bar.n = min(max(self.bar.n, self._ended), self.bar.total or self._ended)
            self.bar.unit = f"{self._ended}/{self.bar.total or '?'} [{elapsed}<{self._left}"
            self.bar.set_postfix_str(", ".join(filter(None, (self._rounds, self._summary))))

    def close(self, ended: int = 0) -> None:
        self._closed.set()
        if self._thread.is_alive():
            self._thread.join(5.0)
        self._rounds = ""
        self._left = "00:00" if ended else "?"
        self.show(ended)
        self.bar.close()

    def _follow(self) -> None:
        pause = SCAN_EVERY
        while not self._closed.wait(pause):
            began = time.thread_time()
            with contextlib.suppress(OSError, ValueError):  # the jobs report what is wrong with the folder
                self._scan()
            pause = max(SCAN_EVERY, 100 * (time.thread_time() - began))  # a job in this process loses at most 1 %

    def _scan(self) -> None:
        runs = self._watcher.scan()
        running = [run for run in runs if run.running]
        # A continued sweep repeats the jobs that had no result.
        ended = sum(run.status in RESULTS or (not run.running and run.ended > self._began) for run in runs)
        ended = max(ended, self._ended)
        total = int(self.bar.total or 0)
        left = remaining_seconds(runs, max(0, total - ended - len(running))) if total else None
        self._left = "?" if left is None else tqdm.format_interval(left)
        self._rounds = ", ".join(f"round {run._round:.0f} of {run.planned}" for run in running[:2] if run.planned)
        self.bar.n = ended + sum(run.share for run in running)
        self.show(ended)
