"""The epochs of workers in lockstep, and of a single live one."""

import contextlib
import math
from collections.abc import Generator, Iterator
from typing import Any

from gossip.clocks.live._meeting import EPOCH
from gossip.devices import host_as_default
from gossip.wrapping._catch_up import POLL, CatchUp
from gossip.wrapping._loop import Loop
from gossip.wrapping._passes import END, has_exact_length
from gossip.wrapping.base import get_manager
from gossip.wrapping.live_manager import LiveManager
from gossip.wrapping.lockstep_manager import LockstepManager

FEW_BATCHES = 8  # with at most this many left, the save on SIGTERM may wait for the end of the epoch


class LockstepLoop(Loop):
    """Each rank takes its own batches, and then follows the others' steps until all have taken theirs."""

    _catch_up: CatchUp | None = None  # unless this is the only worker

    def _reset_epoch(self) -> None:
        super()._reset_epoch()
        self._is_unsettled = False  # whether this rank has left the batches, and has not waited for the others yet
        self._is_regular = True  # whether each batch had one step
        self._spare_at = math.inf  # the step after which the ranks next consider a spare checkpoint

    @property
    def _counts_own_batches(self) -> bool:
        return not self._counts_steps

    @contextlib.contextmanager
    def _running(self) -> Iterator[None]:
        manager = self._manager
        with super()._running(), contextlib.ExitStack() as stack:
            if len(manager.members) > 1 or manager.member is not None:
                managers = map(get_manager, self._list_optimizers())
                self._catch_up = CatchUp([each for each in managers if isinstance(each, LockstepManager)])
                stack.callback(self._leave)
                stack.enter_context(self._catch_up.watching())
            yield

    def _leave(self) -> None:
        catch_up = self._catch_up
        assert catch_up is not None
        if self._manager.loop is self and self._can_leave_alone and (self._is_unsettled or catch_up.some_broke):
            catch_up.leave()

    @property
    def _can_leave_alone(self) -> bool:
        return self._counts_own_batches and self._manager.member is None

    @host_as_default()
    def _have_others_left(self) -> bool:
        self.settle()
        if self._catch_up is None or not self._can_leave_alone:
            return False
        if self._catch_up.some_broke:
            self._catch_up.end(self._repeat_call, may_be_behind=True, flag=False, has_broken=False)
        return self._catch_up.is_abandoned

    def _agree_on_epoch(self) -> None:
        manager = self._manager
        self._is_regular = not self._used
        if not getattr(manager.transport, "alone", False):
            keeps_place = self._used > 0 and self._has_registered_part()
            length = self._position.steps if keeps_place else self._read_own_length()
            lengths, wishes = zip(*manager.transport.gather((length, self._wants_spare()), "begin the epoch"))
            if any(wishes):
                self._spare_at = 0
            if not self._counts_steps:
                self._agree_on_length(lengths)
                self._used = self._used * self._length // max(1, self._position.steps)
                self._move(steps=self._length)
                has_rest = self._used < self._length or self._passes.taken > 0
                self._is_pass = self._is_even and has_rest and not keeps_place

    def _take_epoch(self) -> Generator[Any, None, int]:
        manager = self._manager
        while True:
            self._is_unsettled = self._has_lost_loader = False
            try:
                with manager.stepping_until(self._position.end):
                    yield from self._take_own_batches()
            finally:
                self._is_unsettled = True
            is_interrupted = self._await_others(has_broken=False)
            if not is_interrupted:
                return self._pause(EPOCH)

    def _take_own_batches(self) -> Iterator[Any]:
        manager = self._manager
        while (self._is_pass or self._count_left()) and (batch := self._take_batch()) is not END:
            manager.until_at = steps = manager.steps
            self._used += 1
            self._idle += 1
            try:
                yield batch
            finally:
                taken = manager.steps - steps
                if taken:
                    self._idle = 0
            if taken != 1:
                self._is_regular = False
            if taken and not self._is_regular:
                self._record_batches()
            if taken and self._path is not None and self._is_poll_due():
                self._poll()
            if not taken and self._is_stuck():
                manager.row.warn_once(f"The epoch ends early, as the loop has taken no step for {self._idle} batches.")
                self._idle = 0
                return

    def _count_left(self) -> int:
        position = self._position
        return max(0, position.end - self._manager.steps if self._counts_steps else position.steps - self._used)

    def _is_poll_due(self) -> bool:
        manager = self._manager
        if manager.clock == "live":
            return manager.steps >= self._spare_at or manager.preemption.describe_signal().is_new
        return manager.steps >= min(self._spare_at, manager.preemption.poll.next)

    @host_as_default()
    def _poll(self) -> None:
        """Save if SIGTERM has arrived, or if it is time for the spare.

        Both saves leave a step to the resumed epoch, because a script may print its last loss or divide by its batches.
        """
        manager = self._manager
        if self._catch_up is not None:
            self._catch_up.record(POLL)
        if isinstance(manager, LiveManager):
            self._pause(EPOCH)
            is_preempted = self._agree_on_signal()
        else:
            is_preempted = manager.preemption.should_save(manager)
        if is_preempted or manager.steps >= self._spare_at:
            left = self._count_left()
            steps_left = left
            if not self._counts_steps:
                steps_left = left * (manager.steps - self._position.start) // max(1, self._used)
            batches, steps = zip(*manager.transport.gather((left, steps_left), "count the rest of the epoch"))
            if is_preempted and (min(steps) or max(batches) > FEW_BATCHES):
                self._save(may_leave=True)
            elif is_preempted:
                manager.preemption.drop_save()
            elif min(steps) > 1:
                self._spare_at = manager.steps + min(steps) // 2
            else:
                self._spare_at = math.inf
                if min(batches):
                    self._save_spare()
        manager.begin_loop()

    def settle(self) -> None:
        if self._is_unsettled:
            self._await_others(has_broken=True)

    @host_as_default()
    def _await_others(self, has_broken: bool) -> bool:
        """Step with the others until all have left their batches. Return whether a loader has failed."""
        self._is_unsettled = False
        is_interrupted = self._has_lost_loader
        if self._catch_up is not None:
            # After a complete pass, no rank can be ahead, and the store is not needed.
            is_complete = not (has_broken or self._count_left())
            if not self._counts_steps:
                is_complete &= self._is_regular and len(self._catch_up.managers) == 1
                is_complete &= not self._is_pass or has_exact_length(self._passes.loader)
            is_interrupted = self._catch_up.end(self._repeat_call, not is_complete, is_interrupted, has_broken)
        if is_interrupted:
            self._drop_rest()
            self._pause(EPOCH)
            self._agree_on_signal()
            self._save(may_leave=True)
        return is_interrupted

    def _drop_rest(self) -> None:
        """Record that this rank takes no further batch of the epoch, also after a resume, unless its loader has failed."""
        if not self._has_lost_loader:
            self._used = max(self._used, self._position.steps)
            if self._is_pass:
                self._passes.close()
                self._is_pass = False
        self._record_batches()

    def _repeat_call(self, call: int) -> None:
        assert self._catch_up is not None
        self._drop_rest()
        if call == POLL:
            self._poll()
        else:
            self._catch_up.managers[call].take_empty_step()
