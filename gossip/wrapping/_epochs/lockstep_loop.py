"""The epochs of workers in lockstep, and of a single live one."""

import contextlib
import functools
import math
from collections.abc import Callable, Generator, Iterator
from typing import Any

from gossip.clocks.live.meeting import EPOCH
from gossip.devices import host_as_default
from gossip.wrapping._epochs.catch_up import COLLECTIVE, POLL, CatchUp, Ending
from gossip.wrapping._epochs.loop import Loop
from gossip.wrapping.base import get_manager
from gossip.wrapping.live_manager import LiveManager
from gossip.wrapping.lockstep_manager import LockstepManager
from gossip.wrapping.position.passes import END, has_exact_length

FEW_BATCHES = 8  # with at most this many left, the save on SIGTERM may wait for the end of the epoch
EMPTY_STEPS = (
    "This rank has skipped more batches than others, so it takes their further steps without a gradient. Your loop's code does "
    "not run for those: count steps by optimizer.steps, and pass a scheduler that steps with them through optimizer.follow. "
    "To fill them with batches instead, pass steps=len(loader) to epochs()."
)
LONG_PASS = (
    "The loader has yielded more than twice its length, and an epoch lasts until the loader ends. If it repeats for ever, pass "
    "steps=len(loader) to epochs()."
)
FURTHER_BATCHES = (
    "This rank has skipped more batches than others. As the inner loop makes a collective, or the run survives lost workers, it "
    "gets further batches until it has caught up, so its epoch is longer than one pass."
)


class LockstepLoop(Loop):
    """Each rank takes its own batches, and then follows the others' steps until all have taken theirs.

    It follows them without a gradient, so that an epoch is one pass. But only the script can make its own collectives, or leave
    its loops. Where the others wait for that, it gets further batches. Its steps then first stand for those that it has not seen.
    """

    _last_batch: Any = END  # stands in for further batches if the loader is lost
    _most_unseen = 0  # of all ranks, when the epoch began

    def _reset_epoch(self) -> None:
        super()._reset_epoch()
        self._is_unsettled = False  # whether this rank has left the batches, and has not waited for the others yet
        self._is_regular = True  # whether each batch had one step
        self._is_extended = False  # whether the loader is past this epoch's own batches
        self._spare_at = math.inf  # the step after which the ranks next consider a spare checkpoint

    @property
    def _counts_own_batches(self) -> bool:
        return not self._counts_steps

    @functools.cached_property
    def _catch_up(self) -> CatchUp | None:
        if len(self._manager.members) == 1 and self._manager.member is None:
            return None
        return CatchUp(
            [each for each in map(get_manager, self._list_optimizers()) if isinstance(each, LockstepManager)]
        )

    def _count_unseen(self) -> int:
        return 0 if self._catch_up is None else sum(self._catch_up.unseen)

    def capture(self) -> dict[str, Any]:
        saved = super().capture()
        if (catch_up := self._catch_up) is not None:
            saved["loader"]["catch_up"] = [catch_up.communicates, list(catch_up.unseen), self._is_extended]
        return saved

    def restore(self, saved: dict[str, Any]) -> None:
        super().restore(saved)
        values = (saved.get("loader") or {}).get("catch_up")
        if values and (catch_up := self._catch_up) is not None and len(values[1]) == len(catch_up.unseen):
            catch_up.communicates, catch_up.unseen[:], self._is_extended = values

    # -- leaving the loop over the epochs ----------------------------------------------------------------------------

    @contextlib.contextmanager
    def _running(self) -> Iterator[None]:
        with super()._running(), contextlib.ExitStack() as stack:
            if self._catch_up is not None:
                stack.callback(self._leave, self._catch_up)
                stack.enter_context(self._catch_up.watching())
            yield

    @host_as_default()
    def _leave(self, catch_up: CatchUp) -> None:
        """Tell the others that this rank will not end the epoch.

        A script that counts its own steps comes to its limit later at ranks with more unseen ones, and those steps are followed.
        """
        if self._manager.epochs.loop is self and self._can_leave_alone and (self._is_unsettled or catch_up.some_broke):
            lead = self._most_unseen - self._count_unseen() if self._is_unsettled and not catch_up.is_abandoned else 0
            self._is_unsettled = False
            # This may run while an error is raised. The next call meets the failure.
            with contextlib.suppress(RuntimeError):
                for call in catch_up.leave(lead):
                    self._repeat_call(catch_up, call)

    @property
    def _can_leave_alone(self) -> bool:
        return self._counts_own_batches and not self._manager.is_joining

    def _have_others_left(self) -> bool:
        self.settle()
        catch_up = self._catch_up
        if catch_up is None or not self._can_leave_alone:
            return False
        if catch_up.some_broke:
            self._follow_without_batches(catch_up, Ending())
        if catch_up.is_abandoned:
            catch_up.check_leavers()
        return catch_up.is_abandoned

    # -- this rank's batches -----------------------------------------------------------------------------------------

    def _agree_on_epoch(self) -> None:
        manager = self._manager
        self._is_regular = not self._used
        if manager.is_joining:
            return
        keeps_place = self._used > 0 and self._has_registered_part()
        length = self._position.steps if keeps_place else self._read_own_length()
        status = (length, self._wants_spare(), self._count_unseen())
        lengths, wishes, unseen = zip(*manager.transport.gather(status, "begin the epoch"))
        self._most_unseen = max(unseen)
        if any(wishes):
            self._spare_at = 0
        if not self._counts_steps:
            self._agree_on_length(lengths)
            self._used = self._used * self._length // max(1, self._position.steps)
            self._move(steps=self._length)
            has_rest = self._used < self._length or (self._passes.taken > 0 and not self._is_extended)
            self._is_pass = self._is_even and has_rest and not keeps_place

    def _take_epoch(self) -> Generator[Any, None, int]:
        manager = self._manager
        catch_up = self._catch_up
        while True:
            self._is_unsettled = self._has_lost_loader = False
            if catch_up is not None:
                catch_up.begin_epoch()
            try:
                with manager.stepping_until(self._position.end):
                    yield from self._take_own_batches()
                    if catch_up is not None:
                        yield from self._follow_others(catch_up)
            except BaseException:  # A `break` arrives as GeneratorExit.
                if manager.epochs.loop is self and self._has_begun:
                    self._record_batches()
                self._is_unsettled = catch_up is not None and catch_up.is_open
                raise
            if not (self._has_lost_loader if catch_up is None else catch_up.is_interrupted):
                return self._pause(EPOCH)
            self._save_after_loss()

    def _take_own_batches(self) -> Iterator[Any]:
        manager = self._manager
        while (self._is_pass or self._count_left()) and (batch := self._take_batch()) is not END:
            self._used += 1
            if self._is_pass and self._used == 2 * self._length + 1:
                manager.row.warn_once(LONG_PASS)
            has_stepped = yield from self._hand_out(batch)
            if has_stepped and self._path is not None and self._is_poll_due():
                self._poll()
            if not has_stepped and self._counts_steps and self._is_stuck():
                manager.row.warn_once(f"The epoch ends early, as the loop has taken no step for {self._idle} batches.")
                self._idle = 0
                return

    def _take_batch(self) -> Any:
        if self._catch_up is None or self._passes.taken:
            return super()._take_batch()
        with self._catch_up.collectives.ignoring():  # The loaders may agree on an order when a pass begins.
            return super()._take_batch()

    def _hand_out(self, batch: Any) -> Generator[Any, None, bool]:
        """Yield a batch to the script, and return whether that has stepped."""
        manager = self._manager
        manager.until_at = steps = manager.steps
        self._last_batch = batch
        self._idle += 1
        try:
            yield batch
        finally:
            taken = manager.steps - steps
            if taken != 1:
                self._is_regular = False
            if taken:
                self._idle = 0
        if self._catch_up is not None:
            self._catch_up.collectives.end_batch()
        if taken and not self._is_regular:
            self._record_batches()
        return taken > 0

    def _count_left(self) -> int:
        position = self._position
        return max(0, position.end - self._manager.steps if self._counts_steps else position.steps - self._used)

    def _is_poll_due(self) -> bool:
        manager = self._manager
        if manager.clock == "live":
            return manager.steps >= self._spare_at or manager.preemption.describe_signal().is_new
        return manager.steps >= min(self._spare_at, manager.preemption.poll.next)

    def _poll(self) -> None:
        if self._catch_up is None:
            self._save_if_due()
        else:
            self._catch_up.record(POLL)
            with self._catch_up.collectives.ignoring():
                self._save_if_due()

    @host_as_default()
    def _save_if_due(self) -> None:
        """Save if SIGTERM has arrived, or if it is time for the spare.

        Both saves leave a step to the resumed epoch, because a script may print its last loss or divide by its batches.
        """
        manager = self._manager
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

    @host_as_default()
    def _save_after_loss(self) -> None:
        """Save once all ranks have left their batches, as SIGTERM has ended the loader of some."""
        self._drop_rest()
        self._pause(EPOCH)
        self._agree_on_signal()
        self._save(may_leave=True)

    # -- the others' steps -------------------------------------------------------------------------------------------

    def settle(self) -> None:
        catch_up = self._catch_up
        if catch_up is None or not self._is_unsettled:
            return
        self._is_unsettled = False
        self._follow_without_batches(catch_up, Ending(broke_at=catch_up.read_place()))
        if catch_up.is_interrupted:
            self._save_after_loss()

    def _follow_without_batches(self, catch_up: CatchUp, ending: Ending) -> None:
        while (call := catch_up.try_to_end(ending)) is not None:
            self._repeat_call(catch_up, call)

    def _follow_others(self, catch_up: CatchUp) -> Iterator[Any]:
        """Repeat the others' calls until all have used their batches. Yield further batches where that needs the script."""
        manager = self._manager
        may_be_behind = not self._has_taken_all_steps(catch_up)
        is_responsive = self._counts_own_batches  # With `steps`, the script has had its batches for every step.
        has_seen_last_step = True
        while True:
            if catch_up.collectives.count():
                catch_up.communicates = has_seen_last_step = True
            ending = Ending(may_be_behind, has_lost_loader=self._has_lost_loader, takes_batches=is_responsive)
            call = catch_up.try_to_end(ending)
            if call is None:
                break
            is_joining = manager.is_joining
            if call == COLLECTIVE:
                manager.row.warn_once(FURTHER_BATCHES)
                with catch_up.replaying(until=catch_up.collectives.count() + 1):
                    is_responsive = yield from self._take_further_batches(_has_moved(catch_up))
            elif call != POLL and catch_up.communicates and is_responsive and not self._has_lost_loader:
                if not is_joining:
                    manager.row.warn_once(FURTHER_BATCHES)
                is_responsive = yield from self._take_further_batches(_has_moved(catch_up))
            else:
                if call != POLL and self._counts_own_batches and not (self._has_lost_loader or is_joining):
                    manager.row.warn_once(EMPTY_STEPS)
                self._repeat_call(catch_up, call)
                has_seen_last_step &= call == POLL
        if catch_up.is_abandoned and is_responsive:  # The script may test its limit after a step, or before the next.
            with catch_up.replaying(until=math.inf):
                yield from self._take_further_batches(lambda: self._count_unseen() < 0)
        elif catch_up.is_cut_short and is_responsive and not (has_seen_last_step or catch_up.is_interrupted):
            with catch_up.replaying(until=math.inf):  # The script may break at that step, too.
                yield from self._take_further_batches(lambda: not self._count_unseen())

    def _has_taken_all_steps(self, catch_up: CatchUp) -> bool:
        """Return whether no rank can be ahead of this one, or have left at a step that this rank's script has not seen."""
        if self._count_left():
            return False
        if self._counts_steps:
            return True
        is_exact = not self._is_pass or has_exact_length(self._passes.loader)
        return is_exact and self._is_regular and len(catch_up.managers) == 1 and not self._count_unseen()

    def _take_further_batches(self, is_done: Callable[[], bool]) -> Generator[Any, None, bool]:
        """Yield batches until `is_done`. Return False if the script does not get there."""
        self._drop_rest()
        while not is_done():
            batch = END
            if not self._has_lost_loader:
                self._is_extended = True
                batch = self._take_batch()
                self._used += batch is not END
            if batch is END:
                batch = self._last_batch
            if batch is END or self._is_stuck():
                return False
            unseen = self._count_unseen()
            yield from self._hand_out(batch)
            if self._count_unseen() < unseen:
                self._idle = 0
        return True

    def _drop_rest(self) -> None:
        """Record that this rank takes no further batch of the epoch, also after a resume, unless its loader has failed."""
        if not self._has_lost_loader:
            self._used = max(self._used, self._position.steps)
            if self._is_pass:
                self._passes.close()
                self._is_pass = False
        self._record_batches()

    def _repeat_call(self, catch_up: CatchUp, call: int) -> None:
        self._drop_rest()
        if call == POLL:
            self._poll()
        else:
            catch_up.take_empty_step(call)


def _has_moved(catch_up: CatchUp) -> Callable[[], bool]:
    """Return a function that tells whether the script has stepped or made a collective since now."""
    before = (catch_up.read_place(), catch_up.collectives.count())
    return lambda: (catch_up.read_place(), catch_up.collectives.count()) != before
