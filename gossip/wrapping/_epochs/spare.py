"""A spare checkpoint from the end of an epoch's steps, in case the launcher kills the job during a long validation.

Nothing can be saved then, as the ranks are in the user's code. The spare stays under another name until it is needed, because
that code may load the last epoch's checkpoint.
"""

import contextlib
import logging
import math
import threading
import time
from collections.abc import Callable
from pathlib import Path

log = logging.getLogger("gossip")
PATIENCE = (
    5.0  # seconds after SIGTERM in which the regular save may still begin; Docker kills after 10, and torchrun after 30
)
CHEAP = 100  # a save is cheap if an epoch takes this many times as long


class Spare:
    """Decides whether an epoch needs a spare of `checkpoint`, and puts it in that file's place after SIGTERM."""

    def __init__(self, checkpoint: Path, is_signalled: Callable[[], bool]) -> None:
        self.path = checkpoint.with_name(f"{checkpoint.name}.spare")
        self.is_wanted = True  # Nothing is known of the first validation.
        self._checkpoint = checkpoint
        self._is_signalled = is_signalled
        self._longest_body = 0.0
        self._stopped = threading.Event()
        self._thread: threading.Thread | None = None

    def record_epoch(self, steps: float, body: float, save: float) -> None:
        """Take the seconds of an epoch's three parts into account."""
        self._longest_body = max(self._longest_body, body)
        self.is_wanted = self._longest_body > PATIENCE or steps > CHEAP * save

    def watch(self) -> None:
        """Wait for SIGTERM in the background. Only the rank that has written the spare calls this."""
        self._stopped.clear()
        self._thread = threading.Thread(target=self._await_signal, name="gossip spare", daemon=True)
        self._thread.start()

    def _await_signal(self) -> None:
        deadline = math.inf
        while not self._stopped.wait(0.1):
            if self._is_signalled():
                deadline = min(deadline, time.monotonic() + PATIENCE)
            if time.monotonic() >= deadline:
                self._promote()
                return

    def _promote(self) -> None:
        with contextlib.suppress(FileNotFoundError):  # It has been promoted before.
            self.path.replace(self._checkpoint)
            log.warning(
                "The epoch has not ended soon after SIGTERM. %s now resumes at its last step.", self._checkpoint
            )

    def close(self, is_replaced: bool) -> None:
        """Delete the spare. After SIGTERM, use it instead, unless it `is_replaced` by a newer save."""
        if self._thread is None:
            return
        self._stopped.set()
        self._thread.join()
        self._thread = None
        if self._is_signalled() and not is_replaced:
            self._promote()
        self.path.unlink(missing_ok=True)
