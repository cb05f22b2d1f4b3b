"""One call of `optimizer.epochs`: it starts or resumes the run, hands out each epoch's batches, and saves."""

import contextlib
import copy
import logging
import math
import time
from collections.abc import Generator, Iterable, Iterator
from pathlib import Path
from typing import Any

from torch import Tensor
from torch.optim.lr_scheduler import LRScheduler

from gossip.checkpoint import random_state, set_random_state
from gossip.clocks.live._meeting import EPOCH, Arrival
from gossip.devices import host_as_default
from gossip.wrapping._catch_up import POLL, CatchUp
from gossip.wrapping._passes import END, Passes, has_exact_length, list_parts, read_length
from gossip.wrapping._resuming import describe_replaced, load_if_saved, read_settings, warn_of_unsaved_schedulers
from gossip.wrapping._spare import Spare
from gossip.wrapping.base import WrappedOptimizer, get_manager
from gossip.wrapping.live_manager import LiveManager
from gossip.wrapping.lockstep_manager import LockstepManager
from gossip.wrapping.manager import EpochPosition
from gossip.wrapping.parameters import is_sharded
from gossip.wrapping.progress import FollowingScheduler, _copy_options, _set_options
from gossip.wrapping.saving import save

log = logging.getLogger("gossip")
AFTER_EPOCH = "the start of the next epoch"
MAX_IDLE = 1000  # batches without a step, and at least two passes, after which an epoch of `steps=` ends
FEW_BATCHES = 8  # with at most this many left, the save on SIGTERM may wait for the end of the epoch


def average_lengths(lengths: Iterable[int]) -> int:
    lengths = list(lengths)
    return math.ceil(sum(lengths) / len(lengths))


class Loop:
    """Runs `count` epochs. The position is read from the manager at every turn, as the user may load a checkpoint.

    Args:
        length: of an epoch at this rank, in steps if `counts_steps`, and otherwise in batches.
    """

    def __init__(
        self,
        optimizer: WrappedOptimizer,
        batches: Iterable[Any],
        count: int,
        length: int,
        counts_steps: bool,
        path: Path | None,
    ) -> None:
        self._optimizer = optimizer
        self._manager = manager = get_manager(optimizer)
        self._passes = Passes(batches)
        self._count = count
        self._length = self._planned_length = length
        # With `interval`, the ranks take different numbers of batches between two exchanges.
        self._counts_steps = counts_steps or (isinstance(manager, LockstepManager) and manager.interval > 0)
        self._is_asynchronous = manager.clock == "live" and (len(manager.members) > 1 or manager.member is not None)
        self._is_even = True  # whether all ranks have the same length
        self._path = path
        self._save_options = {"sharded": True} if any(map(is_sharded, manager.row.params)) else {}
        self._spare: Spare | None = None
        if path is not None and manager.member is None and not self._save_options:
            self._spare = Spare(path, lambda: manager.preemption.describe_signal().received)
        self._catch_up: CatchUp | None = None
        self._idle = 0  # batches since the last step
        self._has_lost_loader = False  # whether its processes have died of SIGTERM
        self._steps_ended = 0.0  # the time at which the body began
        self._reset_epoch()

    def _reset_epoch(self) -> None:
        self._is_open = False  # whether the epoch that the script is in is still that of the position
        self._has_begun = False  # whether the script has asked for a batch
        self._is_pass = False  # whether it lasts exactly as long as a pass
        self._is_unsettled = False  # whether this rank has left the batches, and has not waited for the others yet
        self._used = 0  # batches
        self._is_regular = True  # whether each of them had one step
        self._spare_at = math.inf  # the step after which the ranks next consider a spare checkpoint
        self._random_at_top: dict[str, Any] | None = None
        self._resumed_state: tuple[Any, ...] | None = None

    def run(self) -> Generator[int, None, None]:
        """Yield the numbers of the remaining epochs."""
        manager = self._manager
        with contextlib.ExitStack() as stack:
            stack.callback(self._passes.close)
            if self._path is not None:
                stack.enter_context(manager.preemption.handled_by_epochs(manager))
            if self._spare is not None:
                stack.callback(self._spare.close, is_replaced=False)
            manager.loop = None
            self._start()
            manager.loop = self
            stack.callback(self._leave)
            if isinstance(manager, LockstepManager) and (len(manager.members) > 1 or manager.member is not None):
                managers = map(get_manager, self._list_optimizers())
                self._catch_up = CatchUp([each for each in managers if isinstance(each, LockstepManager)])
                stack.enter_context(self._catch_up.watching())
            while self._position.number < self._count:
                began = self._steps_ended = time.monotonic()
                self._open_epoch()
                yield self._position.number
                if self._have_others_left():
                    log.warning("Rank %d ends its epochs, as another rank has left the loop.", manager.transport.rank)
                    return
                self._end_body(began)
            for optimizer in self._list_optimizers():
                optimizer.finish()

    def _leave(self) -> None:
        if self._manager.loop is self:
            self._manager.loop = None
            catch_up = self._catch_up
            if catch_up is not None and self._can_leave_alone and (self._is_unsettled or catch_up.some_broke):
                catch_up.leave()

    @property
    def _can_leave_alone(self) -> bool:
        return self._counts_own_batches and self._manager.member is None

    @host_as_default()
    def _have_others_left(self) -> bool:
        """Return whether others have left both loops, at a step that this rank took without a batch and so without the script."""
        self.settle()
        if self._catch_up is None or not self._can_leave_alone:
            return False
        if self._catch_up.some_broke:
            self._catch_up.end(self._repeat_call, may_be_behind=True, flag=False, has_broken=False)
        return self._catch_up.is_abandoned

    @property
    def _position(self) -> EpochPosition:
        manager = self._manager
        if manager.epoch_position is None:  # The steps so far were taken in another loop.
            number = manager.mean_steps // self._length
            manager.epoch_position = EpochPosition(number, number * self._length, self._length)
        return manager.epoch_position

    def _move(self, **fields: Any) -> None:
        self._manager.epoch_position = self._position._replace(**fields)

    @property
    def _counts_own_batches(self) -> bool:
        return not (self._counts_steps or self._is_asynchronous)

    def _list_optimizers(self) -> list[Any]:
        return list(dict.fromkeys([self._optimizer, *self._manager.registered.find(WrappedOptimizer).values()]))

    def _note(self, text: str) -> None:
        if self._manager.transport.rank == 0:
            log.warning("%s", text)

    # -- the start ---------------------------------------------------------------------------------------------------

    @host_as_default()
    def _start(self) -> None:
        """Agree on the length of the run, and resume it. A worker that joins is inside an epoch of the others already."""
        manager = self._manager
        path = self._path
        if getattr(manager.transport, "alone", False):
            self._length = self._planned_length = self._position.steps
            return
        optimizers = self._list_optimizers()
        for each in map(get_manager, optimizers):
            if isinstance(each, LiveManager):
                each.continue_after_finish()
        manager.meet("epochs()")
        plan = (self._count, self._length, manager.followers.list_final_steps())
        counts, lengths, final_steps = zip(*manager.transport.gather(plan, "epochs: compare the lengths"))
        if len(set(counts)) > 1:
            raise ValueError(f"epochs() needs the same count at all ranks, got {list(counts)}.")
        self._agree_on_length(lengths)
        self._planned_length = self._length
        if any(each != final_steps[0] for each in final_steps):
            self._note("The ranks' schedules differ in length. Build them with optimizer.epoch_length(loader).")
        settings = read_settings(optimizers)
        is_resumed = False
        if path is not None and path != manager.epochs_checkpoint:
            if manager.transport.rank == 0:
                warn_of_unsaved_schedulers(optimizers)
            is_resumed = load_if_saved(path, optimizers)
            manager.epochs_checkpoint = path
        remark = self._take_over_position()
        number = self._position.number
        if is_resumed and 0 < self._count <= number:
            self._note(f"{path} holds all {self._count} epochs, so none is left. Delete it to train anew.")
        elif is_resumed:
            remark += describe_replaced(settings, read_settings(optimizers))
            self._note(f"Resuming from {path} in epoch {number}, counted from 0, at step {manager.mean_steps}.{remark}")
        elif 0 < self._count <= number:
            self._note(
                f"epochs() yields nothing, as count={self._count} includes the {number} epochs so far. For {self._count} "
                f"more, pass count={number + self._count}."
            )
        manager.meet("epochs()")  # so that no live worker steps before all have read the run's progress

    def _take_over_position(self) -> str:
        """Continue from a loaded checkpoint or from an earlier loop. Return a remark for the user, or an empty string."""
        manager = self._manager
        saved = manager.loaded_loop
        remark = ""
        if saved is None:
            if manager.epoch_position is not None and self._counts_own_batches:
                self._move(start=manager.steps, surplus=0)
        elif self._count > self._position.number or self._count == saved.get("count"):  # not a later loop's
            manager.loaded_loop = None
            self.restore(saved)
            former = saved.get("length", self._position.steps)
            is_comparable = saved.get("counts_steps", self._counts_steps) == self._counts_steps
            scale = self._length / former if is_comparable else 1.0
            if scale != 1:
                remark = f" The length of an epoch has changed from {former} to {self._length}."
            has_others = len(manager.registered.find(LRScheduler)) > len(manager.registered.find(FollowingScheduler))
            for each in map(get_manager, self._list_optimizers()):
                remark += each.followers.replay(scale, saved.get("count") == self._count, has_others)
        if not self._counts_own_batches:
            self._move(steps=self._length)
        return remark

    def _agree_on_length(self, lengths: tuple[int, ...]) -> None:
        was_even = self._is_even
        self._length = average_lengths(lengths)
        self._is_even = len(set(lengths)) == 1
        if was_even and not self._is_even:
            self._note(
                f"The ranks' epochs have {min(lengths)} to {max(lengths)} {'steps' if self._counts_steps else 'batches'}, so "
                f"all take their mean of {self._length}. A schedule needs optimizer.epoch_length(loader), not len(loader)."
            )

    def _read_own_length(self) -> int:
        return self._length if self._counts_steps else read_length(self._passes.loader) or 0

    # -- checkpoints -------------------------------------------------------------------------------------------------

    def capture(self) -> dict[str, Any]:
        """Return where this loop is."""
        self._record_batches()
        gradients = {}
        if self._idle and not self._has_begun:  # An accumulation may continue in the next epoch.
            params = enumerate(self._list_parameters())
            gradients = {i: p.grad for i, p in params if type(p.grad) is Tensor and not p.grad.is_sparse}
        own = {"worker": self._manager.worker, "random_at_top": self._random_at_top, "gradients": gradients}
        plan = {"count": self._count, "length": self._planned_length, "counts_steps": self._counts_steps}
        return plan | {"epoch": list(self._position), "loader": own | self._passes.capture()}

    def restore(self, saved: dict[str, Any]) -> None:
        """Continue from the result of `capture`, of which the manager has taken the position."""
        own = saved.get("loader") or {}
        if own.get("worker") != self._manager.worker:
            own = {}
        self._reset_epoch()
        self._random_at_top = own.get("random_at_top")
        continues = self._random_at_top is not None or not self._counts_steps
        self._passes.restore(own, replays=continues and not self._has_registered_part())
        gradients = own.get("gradients", {})
        self._idle = int(bool(gradients))
        for index, p in enumerate(self._list_parameters()):
            if index in gradients and gradients[index].shape == p.shape:
                p.grad = gradients[index].to(p, copy=True)

    def _list_groups(self) -> list[dict[str, Any]]:
        return [group for optimizer in self._list_optimizers() for group in optimizer.param_groups]

    def _list_parameters(self) -> list[Tensor]:
        return [p for group in self._list_groups() for p in group["params"]]

    def _has_registered_part(self) -> bool:
        """Return whether the script restores the place of its sampler or data set through `register_state`."""
        registered = set(map(id, self._manager.registered.list_objects()))
        return any(id(part) in registered for part in list_parts(self._passes.loader)[1:])

    def _save(self, may_leave: bool) -> None:
        """Write the checkpoint. With `may_leave`, then exit if the workers have agreed that SIGTERM has arrived."""
        assert self._path is not None
        if self._spare is not None:
            self._spare.close(is_replaced=True)
        save(self._path, self._list_optimizers(), **self._save_options)
        if may_leave:
            self._manager.preemption.before_step(self._manager)

    def _wants_spare(self) -> bool:
        return self._spare is not None and self._spare.is_wanted

    def _save_spare(self) -> None:
        assert self._spare is not None
        self._spare.close(is_replaced=True)
        save(self._spare.path, self._list_optimizers(), keep=0)
        if self._manager.transport.rank == 0:
            self._spare.watch()

    # -- an epoch ----------------------------------------------------------------------------------------------------

    def _open_epoch(self) -> None:
        """Prepare for the script's code before the batches. In a resumed epoch, it runs again, with the same random numbers."""
        self._is_open = True
        if self._counts_own_batches:
            self._used = max(0, round(self._manager.steps - self._position.start + self._position.surplus))
        if self._random_at_top is None:
            self._random_at_top = random_state()
            return
        objects = copy.deepcopy(self._manager.registered.capture_objects(skipped=WrappedOptimizer))
        self._resumed_state = (random_state(), _copy_options(self._list_groups()), objects)
        set_random_state(self._random_at_top)

    def measure_epoch(self) -> tuple[int, int]:
        """Return how much of the epoch is done, and its length, as far as this rank knows."""
        position = self._position
        if not self._counts_own_batches:
            return 0, max(1, position.end - self._manager.mean_steps)
        length = self._read_own_length() if self._is_even and not self._has_begun else self._length
        return self._used * length // max(1, position.steps), length

    def take_batches(self) -> Iterator[Any]:
        """Yield the batches of the current epoch."""
        manager = self._manager
        if manager.loop is not self:
            raise RuntimeError("This epoch's loop has ended. Iterate over each epoch inside the loop over epochs().")
        if not self._has_begun:
            self._begin_batches()
        manager.begin_loop()
        try:
            if isinstance(manager, LiveManager) and self._is_asynchronous:
                progress = yield from self._take_live(manager)
            else:
                progress = yield from self._take_in_step()
        finally:
            self._steps_ended = time.monotonic()
        self._advance(progress)

    @host_as_default()
    def _begin_batches(self) -> None:
        manager = self._manager
        if not self._is_open:  # The script has loaded a checkpoint since the epoch began.
            self._open_epoch()
        if self._resumed_state is not None:  # What the code before the batches does is in the checkpoint already.
            random, options, objects = self._resumed_state
            self._resumed_state = None
            manager.registered.load_objects(objects, [])
            _set_options(self._list_groups(), options)
            set_random_state(random)
        self._has_begun = True
        self._is_regular = not self._used
        if not self._is_asynchronous and not getattr(manager.transport, "alone", False):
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
        if self._is_pass and self._used:
            self._passes.seek(self._used)
        elif self._is_pass or self._passes.is_resized():
            self._passes.close()
        self._record_batches()

    def _take_batch(self) -> Any:
        """Return the next batch, or `END` if the epoch's pass is over or SIGTERM has ended the loader's processes."""
        try:
            return self._passes.take(repeats=not self._is_pass)
        except (RuntimeError, OSError, EOFError) as error:
            if self._path is None or not self._manager.preemption.describe_signal().is_new:
                raise
            log.warning("The loader has failed after SIGTERM, so the steps so far are saved: %r", error)
        self._has_lost_loader = True
        unused = min(self._idle, self._used)  # Their gradients are not saved.
        self._used -= unused
        self._passes.seek(self._passes.taken - unused)
        return END

    def _is_stuck(self) -> bool:
        is_long = self._counts_steps and self._idle >= MAX_IDLE
        return is_long and self._idle >= 2 * (read_length(self._passes.loader) or math.inf)

    def _advance(self, progress: int) -> None:
        """Record that the batches of the current epoch are over. Steps beyond its end count for the next one."""
        position = self._position
        if self._is_pass:
            self._passes.close()
        elif not self._counts_steps:
            self._passes.pause()
        start = min(progress, max(position.start, position.end))
        if self._counts_own_batches:
            start = progress
        self._manager.epoch_position = EpochPosition(position.number + 1, start, self._length)
        self._reset_epoch()

    def _end_body(self, began: float) -> None:
        """Take over weights that the body has loaded, and save."""
        progress = self._pause(AFTER_EPOCH)
        if self._is_open:  # The inner loop was left by `break`, and nothing was loaded.
            self._advance(progress)
        # The body may have stepped, or `load_state_dict` may have set the steps back, but not the epochs.
        if progress < self._position.start or (self._counts_own_batches and self._random_at_top is None):
            self._move(start=progress)
        if self._path is None:
            return
        ended = time.monotonic()
        self._agree_on_signal()
        self._save(may_leave=True)
        if self._spare is not None:
            self._spare.record_epoch(self._steps_ended - began, ended - self._steps_ended, time.monotonic() - ended)

    def _pause(self, call: str) -> int:
        """Return the run's progress, on which live workers agree in a meeting."""
        manager = self._manager
        return manager.pause_loop(Arrival(call))[0] if isinstance(manager, LiveManager) else manager.steps

    @host_as_default()
    def _agree_on_signal(self) -> bool:
        """Return whether to save for SIGTERM. Every rank must call it, after `_pause`."""
        manager = self._manager
        if isinstance(manager, LiveManager):
            return manager.preemption.should_save_after_meeting(manager)
        manager.preemption.poll.next = 0
        return manager.preemption.should_save(manager)

    # -- workers in lockstep, and a single live one ------------------------------------------------------------------

    def _take_in_step(self) -> Generator[Any, None, int]:
        manager = self._manager
        while True:
            self._is_unsettled = self._has_lost_loader = False
            try:
                with manager.stepping_until(self._position.end):
                    yield from self._take_own_batches()
            finally:
                self._is_unsettled = True
            is_interrupted = self.settle(has_broken=False)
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

    def _record_batches(self) -> None:
        if self._counts_own_batches and self._has_begun:
            self._move(surplus=self._used - (self._manager.steps - self._position.start))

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

    @host_as_default()
    def settle(self, has_broken: bool = True) -> bool:
        """If this rank has left its batches, step with the others until all have. Return whether a loader has failed."""
        if not self._is_unsettled:
            return False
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

    # -- live workers ------------------------------------------------------------------------------------------------

    def _take_live(self, manager: LiveManager) -> Generator[Any, None, int]:
        """Yield batches until the workers have used the epoch's length on average, and return the run's progress."""
        while True:
            steps, surplus = yield from self._take_until_meeting(manager)
            progress, has_given_way = manager.pause_loop(Arrival(EPOCH, optional=True))
            if has_given_way:
                return progress
            status = (steps, surplus, self._read_own_length(), self._is_stuck(), self._wants_spare())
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
                if is_over or has_signal or manager.is_meeting_due() or self._is_stuck():
                    break
        return steps, self._used - steps
