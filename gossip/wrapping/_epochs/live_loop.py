"""The epochs of several workers under the live clock."""

from collections.abc import Generator
from typing import Any, cast

from gossip.clocks.live.meeting import EPOCH, Arrival
from gossip.wrapping._epochs.loop import Loop
from gossip.wrapping.live_manager import LiveManager
from gossip.wrapping.position.passes import END


class LiveLoop(Loop):
    """Each worker steps at its own speed, and all agree in a meeting that the epoch is over."""

    def _take_epoch(self) -> Generator[Any, None, int]:
        """Yield batches until the workers have used the epoch's length on average, and return the run's progress."""
        manager = cast("LiveManager", self._manager)
        while True:
            steps, surplus = yield from self._take_until_meeting(manager)
            progress, has_given_way = manager.pause_loop(Arrival(EPOCH, optional=True))
            if has_given_way:
                return progress
            status = (steps, surplus, self._read_own_length(), self._waits_in_vain(), self._wants_spare())
            all_steps, surpluses, lengths, stuck, wishes = zip(*manager.transport.gather(status, "count the batches"))
            self._idle = 0
            if not self._counts_steps:
                if len(lengths) == manager.schedule.n:
                    self._agree_on_length(lengths)
                length = max(self._length, self._position.steps)  # Steps for a longer epoch do not count for the next.
                self._move(steps=length, surplus=self._position.surplus + sum(surpluses) / manager.schedule.n)
            is_over = progress >= self._position.end
            if any(stuck) and not any(all_steps):
                manager.row.warn_once("The epoch ends early, as no worker takes a step.")
                is_over = True
            if self._path is not None and self._agree_on_signal():
                self._save(may_leave=not is_over)
            elif is_over and any(wishes):
                self._save_spare()
            if is_over:
                return progress
            manager.begin_loop()

    def _waits_in_vain(self) -> bool:
        return self._counts_steps and self._is_stuck()

    def _take_until_meeting(self, manager: LiveManager) -> Generator[Any, None, tuple[int, int]]:
        """Yield batches until there is a reason to meet. Return this worker's steps, and its batches beyond those.

        It yields at least one, so that a worker that has just joined is at the same place of the loop as the others.
        """
        first_step = manager.steps
        first_mean = manager.mean_steps
        steps = self._used = 0
        with manager.stepping_until(self._position.end):
            while (batch := self._take_batch()) is not END:
                manager.until_at = manager.mean_steps
                yield batch
                self._used += 1
                self._idle = self._idle + 1 if manager.steps == first_step + steps else 0
                steps = manager.steps - first_step
                if not manager.end_batch():
                    continue
                surplus = 0.0 if self._counts_steps else (self._used - steps) / manager.schedule.n
                if steps:  # Only the others' steps are known. They are taken to need as many batches as this worker's.
                    surplus *= max(1, (manager.mean_steps - first_mean) * manager.schedule.n / steps)
                has_signal = self._path is not None and manager.preemption.describe_signal().is_new
                is_over = manager.mean_steps + surplus >= self._position.end
                if is_over or has_signal or manager.is_meeting_due() or self._waits_in_vain():
                    break
        return steps, self._used - steps
