"""Under the live clock: a loop that ends with the run, a scheduler that follows it, and a warning if a loop does neither."""

import copy
import inspect
import itertools
import logging
from collections.abc import Callable, Iterable, Iterator
from numbers import Integral
from typing import Any, TypeVar

import torch
from torch import Tensor
from torch.optim.lr_scheduler import LRScheduler

from gossip.checkpoint.lazy import map_tensors
from gossip.state.optimizer import advance_scheduler, count_scheduler_steps, get_final_step
from graphs.numbers import whole

log = logging.getLogger("gossip")
Batch = TypeVar("Batch")
# A worker is late if, after another has ended, it takes more than LATE_STEPS steps and more than LATE_SHARE of all its steps.
LATE_STEPS = 10
LATE_SHARE = 0.1
MAX_PARTS = 100_000  # bounds the search through a loader, as a property may return a new object at each call


def repeat_batches(batches: Iterable[Batch]) -> Iterator[Batch]:
    """Yield the batches of a loader, epoch after epoch. Between epochs, call `set_epoch` on each part that has it."""
    shuffling = [(part, _read_epoch(part)) for part in _list_parts(batches) if hasattr(part, "set_epoch")]
    for epoch in itertools.count():
        if epoch:
            for part, first_epoch in shuffling:
                part.set_epoch(first_epoch + epoch)
        empty = True
        for batch in batches:
            empty = False
            yield batch
        if empty:
            raise ValueError(
                f"until() got no batch from its {type(batches).__name__} in pass {epoch + 1}. A fast worker passes over its data "
                "as often as the run needs, but an iterator is exhausted after one pass. Pass a non-empty loader or list."
            )


def _list_parts(loader: object) -> list[Any]:
    """Return a loader with its samplers and data sets, and recursively those that they wrap."""
    found: dict[int, Any] = {}
    pending = [loader]
    while pending and len(found) < MAX_PARTS:
        part = pending.pop(0)
        if part is None or id(part) in found:
            continue
        found[id(part)] = part
        pending += [getattr(part, name, None) for name in ("sampler", "batch_sampler", "dataset")]
        if isinstance(chained := getattr(part, "datasets", None), list | tuple):
            pending += chained
    return list(found.values())


def _read_epoch(part: object) -> int:
    """Return the current epoch of a loader, sampler or data set, or 0. Accelerate calls this attribute `iteration`."""
    values = (getattr(part, name, None) for name in ("epoch", "iteration"))
    return next((int(value) for value in values if isinstance(value, Integral | Tensor)), 0)


def can_follow(scheduler: object) -> bool:
    """Return whether `scheduler` is a torch scheduler whose `step` needs no metric or other argument."""
    if not isinstance(scheduler, LRScheduler):
        return False
    try:
        inspect.signature(scheduler.step).bind()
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
    """

    def __init__(self, scheduler: LRScheduler, progress: Callable[[], int], every: int = 1) -> None:
        if not can_follow(scheduler):
            raise TypeError(
                f"follow() got a {type(scheduler).__name__}, but expects a scheduler of torch.optim.lr_scheduler that steps "
                "without a metric. For any other schedule, compute the rate from optimizer.mean_steps."
            )
        self.scheduler = scheduler
        self._progress = progress
        self._every = whole("every", every, 1)

    def step(self, epoch: int | None = None) -> None:
        """Set the learning rates that the schedule has at the run's progress."""
        target_step = min(self._progress() // self._every, get_final_step(self.scheduler))
        advance_scheduler(self.scheduler, int(target_step))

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
        super().step()
        self._record_step_in_groups()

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
        """Return whether this worker has stepped and its rates are not the initial ones, as after loading a state of 0.4.0."""
        return self._has_stepped() and any(
            group["lr"] != group.get("initial_lr", group["lr"]) for group in self._groups
        )


class LateSteps:
    """Counts the steps that this worker takes after another worker's last step.

    The count is known only when the run ends: a worker whose loop is over may wait in a collective, and looks like a paused one.
    """

    def __init__(self, counts: Tensor) -> None:
        self._counts = counts.clone()
        self._unchanged_for = torch.zeros_like(counts)  # own steps since each worker's count has changed
        self._steps = 0

    def record_step(self, counts: Tensor) -> None:
        """Record one step of this worker. `counts` (n,) are the step counts of all workers, as far as they are known."""
        self._unchanged_for.add_(1).masked_fill_(counts != self._counts, 0)
        self._counts.copy_(counts)
        self._steps += 1

    def describe_lateness(self, worker: int, counts: Tensor, finished: Tensor) -> str:
        """Return a warning if this worker took many steps after another had ended, or else an empty string.

        `counts` (n,) are the final step counts. The mask `finished` (n,) is False for failed workers.
        """
        late = int((self._unchanged_for * (finished & (counts == self._counts))).max())
        if late <= max(LATE_STEPS, LATE_SHARE * self._steps):
            return ""
        return (
            f"Worker {worker} took {late} of its {self._steps} steps after another worker had ended its loop. That pulls the "
            "final model towards the data of the slowest workers. Let all loops end with the run, by `for batch in "
            "optimizer.until(steps, loader)`, and let the schedule follow it, by `scheduler = optimizer.follow(scheduler)`."
        )
