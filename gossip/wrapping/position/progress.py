"""Learning rate schedulers that follow the progress of the run, however many steps each worker takes."""

import copy
import logging
import math
import weakref
from collections.abc import Callable
from typing import Any

from torch import Tensor
from torch.optim.lr_scheduler import LRScheduler

from gossip.checkpoint.lazy import map_tensors
from gossip.state.optimizer import advance_scheduler, count_scheduler_steps, get_final_step
from graphs.numbers import whole
from graphs.signatures import read_signature

log = logging.getLogger("gossip")
_SCHEDULED = (
    "lr",
    "initial_lr",
    "max_lr",
    "min_lr",
    "base_momentum",
    "max_momentum",
    "swa_lr",
)  # set by torch's schedulers


def can_follow(scheduler: object) -> bool:
    """Return whether `scheduler` is a torch scheduler whose `step` needs no metric or other argument."""
    if not isinstance(scheduler, LRScheduler):
        return False
    try:
        read_signature(scheduler.step).bind()
    except TypeError:
        return False
    return True


class FollowingScheduler(LRScheduler):
    """A scheduler whose `step` advances an inner scheduler to the run's progress, however often it is called.

    A schedule with an end, such as a cosine, stays at its final rate. The state dict and all attributes are the inner one's.

    Args:
        scheduler: one of `torch.optim.lr_scheduler`.
        progress: returns the local steps of the run so far.
        every: the number of local steps per step of the scheduler.

    Attributes:
        stride: the number of steps that the inner scheduler takes at once. Accelerate takes one for each process.
    """

    def __init__(self, scheduler: LRScheduler, progress: Callable[[], int], every: int = 1) -> None:
        if not can_follow(scheduler):
            raise TypeError(
                f"follow() got a {type(scheduler).__name__}, but expects a scheduler of torch.optim.lr_scheduler that steps "
                "without a metric. For any other schedule, compute the rate from optimizer.mean_steps."
            )
        self.scheduler = scheduler
        self.stride = 1
        self._progress = progress
        self._every = whole("every", every, 1)

    def step(self, epoch: int | None = None) -> None:
        """Set the learning rates that the schedule has at the run's progress."""
        advance_scheduler(self.scheduler, self._find_target())

    def _find_target(self) -> int:
        return int(min(self._progress() // self._every * self.stride, get_final_step(self.scheduler)))

    def get_last_lr(self) -> list[Any]:
        """Return the current learning rate of each parameter group."""
        return self.scheduler.get_last_lr()

    def state_dict(self) -> dict[str, Any]:
        """Return the state of the inner scheduler."""
        return self.scheduler.state_dict()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load the state of the inner scheduler."""
        self.scheduler.load_state_dict(state_dict)

    def __getattr__(self, name: str) -> Any:
        if name == "scheduler":  # `copy` and `pickle` look it up before it is set.
            raise AttributeError(name)
        return getattr(self.scheduler, name)


class ResumingScheduler(FollowingScheduler):
    """A `FollowingScheduler` that also resumes correctly if the optimizer's state is loaded without the scheduler's.

    Most of torch's schedulers multiply the current rate, so they must be at the step to which that rate belongs. This class
    records its step and the rate in each parameter group, where they are saved, loaded and sent to joining workers.

    Args:
        scheduler, progress, every: see `FollowingScheduler`.
        number: an index that distinguishes the schedulers of one optimizer.
        has_stepped: whether this worker has taken a step, also before a resume.
    """

    def __init__(
        self,
        scheduler: LRScheduler,
        progress: Callable[[], int],
        every: int,
        number: int,
        has_stepped: Callable[[], bool],
    ) -> None:
        super().__init__(scheduler, progress, every)
        self._has_stepped = has_stepped
        self._key = f"followed_step_{number}"
        self._start = map_tensors(Tensor.clone, scheduler.state_dict())
        is_new = not has_stepped() and self._key not in self._groups[0]
        self._first_options = copy_options(self._groups) if is_new else None
        self._is_disturbed = False  # whether other code has changed the rates too
        self._noted: int | None = None  # the step that this object has written into the groups
        if self._key in self._groups[0] or not self._has_left_start():
            self._restore_step_from_groups()
            self._record_step_in_groups()

    @property
    def _groups(self) -> list[dict[str, Any]]:
        return self.scheduler.optimizer.param_groups

    def step(self, epoch: int | None = None) -> None:
        """Set the learning rates that the schedule has at the run's progress."""
        self._restore_step_from_groups()
        self._notice_other_rates()
        super().step()
        self._record_step_in_groups()

    def _notice_other_rates(self) -> bool:
        rates = [(group["lr"], group.get("followed_lr")) for group in self._groups]
        self._is_disturbed |= any(float(rate) != followed for rate, followed in rates)
        return self._is_disturbed

    def get_last_lr(self) -> list[Any]:
        """Return the current learning rate of each parameter group."""
        return [copy.copy(group["lr"]) for group in self._groups]

    def _record_step_in_groups(self) -> None:
        self._noted = count_scheduler_steps(self.scheduler)
        for group in self._groups:
            group[self._key] = self._noted
            group["followed_lr"] = float(group["lr"])

    def _restore_step_from_groups(self) -> None:
        """If the parameter groups were loaded since the last step, move the scheduler to their step, and keep their rates."""
        recorded_step = self._groups[0].get(self._key)
        scheduler_step = count_scheduler_steps(self.scheduler)
        if recorded_step is None:
            if not scheduler_step and self._has_left_start():
                log.warning(
                    "The optimizer's state was loaded without that of its scheduler, so the schedule may be applied twice. "
                    "Save scheduler.state_dict() with it, and load both."
                )
            return
        if recorded_step in (self._noted, scheduler_step):
            return
        if recorded_step < scheduler_step:
            self.scheduler.load_state_dict(map_tensors(Tensor.clone, self._start))
        advance_scheduler(self.scheduler, recorded_step)
        for group in self._groups:
            rate = group.get("followed_lr", group["lr"])
            group["lr"] = group["lr"].fill_(rate) if isinstance(group["lr"], Tensor) else rate

    def _has_left_start(self) -> bool:
        """Return whether this worker has stepped and its rates are not the initial ones."""
        return self._has_stepped() and any(
            group["lr"] != group.get("initial_lr", group["lr"]) for group in self._groups
        )


class Followers:
    """The schedulers that follow one optimizer. They refer to it, so they are held weakly.

    Attributes:
        shift: what their progress has beyond the run's steps, because earlier epochs had another length.
    """

    def __init__(self) -> None:
        self.count = 0
        self.shift = 0
        self._schedulers = weakref.WeakValueDictionary[int, ResumingScheduler]()
        self._saved: dict[str, Any] = {}

    def add(
        self, scheduler: LRScheduler, progress: Callable[[], int], every: int, has_stepped: Callable[[], bool]
    ) -> ResumingScheduler:
        follower = ResumingScheduler(scheduler, lambda: progress() + self.shift, every, self.count, has_stepped)
        self._schedulers[self.count] = follower
        self.count += 1
        return follower

    def step(self) -> None:
        for follower in self._schedulers.values():
            follower.step()

    def list_final_steps(self) -> list[float]:
        return [float(get_final_step(each.scheduler) * each._every) for each in self._schedulers.values()]

    def capture(self) -> dict[str, Any]:
        is_disturbed = any(each._notice_other_rates() for each in self._schedulers.values())
        is_disturbed |= self._saved.get("is_disturbed", False)
        return {"shift": self.shift, "final_steps": self.list_final_steps(), "is_disturbed": is_disturbed}

    def load(self, saved: dict[str, Any]) -> None:
        self._saved = saved
        self.shift = saved.get("shift", 0)

    def replay(self, scale: float, has_same_count: bool) -> str:
        """After a resume, compute the rates from the start of the script's schedules, which may not be the saved ones.

        If other code has changed the rates too, the loaded ones stay, unless the checkpoint proves that a schedule has changed.

        Args:
            scale: the factor by which the length of an epoch has changed.
            has_same_count: whether the run has as many epochs as the saved one.

        Returns:
            A sentence for the user if that changes a rate or the checkpoint cannot tell, and otherwise an empty string.
        """
        followers = list(self._schedulers.values())
        if not followers or any(each._first_options is None for each in followers):
            return ""
        groups = followers[0]._groups
        loaded = copy_options(groups)
        for each in followers:
            each.load_state_dict(map_tensors(Tensor.clone, each._start))
        final_steps = self.list_final_steps()
        is_same = self._saved.get("final_steps") == final_steps
        if is_same and has_same_count and math.isfinite(min(final_steps)):  # They do not depend on the length.
            scale = 1.0
        is_disturbed = self.capture()["is_disturbed"]
        is_unknown = not self._saved  # A checkpoint may not describe its schedules.
        if is_unknown:
            is_same = is_disturbed = True
            scale = 1.0
        is_only_stretched = has_same_count and scale != 1
        keeps_rates = is_disturbed and (is_same or is_only_stretched)
        is_same &= scale == 1
        self.shift += round(followers[0]._progress() * (scale - 1))
        targets = [groups[0].get(each._key, 0) if is_same else each._find_target() for each in followers]
        for group, first in zip(groups, followers[-1]._first_options or []):
            set_options([group], [{key: first[key] for key in _SCHEDULED if key in first}])
        # Several schedulers take their steps in the order of the run, as each continues from the other's rate.
        steps = []
        for i, (each, target) in enumerate(zip(followers, targets)):
            first_step = 0 if len(followers) > 1 else target
            steps += [(step * each._every, i, step) for step in range(first_step, target + 1)]
        for _, i, step in sorted(steps):
            advance_scheduler(followers[i].scheduler, step)
        rates = [(float(old["lr"]), float(new["lr"])) for old, new in zip(loaded, groups)]
        changes = [(old, new) for old, new in rates if not math.isclose(old, new)]
        if keeps_rates:  # The replay has lost what other code did to the rates.
            set_options(groups, loaded)
        for each in followers:
            each._record_step_in_groups()
        if is_unknown:
            self._saved = {"is_disturbed": bool(changes)}  # so that the next resume keeps the rates too
            return f" The file is too old to tell whether the schedule has changed, so its lr={rates[0][0]:g} stays."
        if changes and not keeps_rates:
            old, new = changes[0]
            return f" The script's schedule sets lr={new:g}, where the saved run had {old:g}."
        return ""


def copy_options(groups: list[dict[str, Any]]) -> list[dict[str, Any]]:
    return [{key: map_tensors(_clone, value) for key, value in group.items() if key != "params"} for group in groups]


def _clone(tensor: Tensor) -> Tensor:
    return tensor.detach().clone()


def set_options(groups: list[dict[str, Any]], options: list[dict[str, Any]]) -> None:
    for group, values in zip(groups, options):
        for key, value in values.items():
            if key == "lr" and isinstance(group[key], Tensor):
                group[key].fill_(float(value))
            else:
                group[key] = value
