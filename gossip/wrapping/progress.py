"""Under the live clock: a loop that ends with the run, a scheduler that follows it, and a warning if a loop does neither."""

import inspect
import itertools
from collections.abc import Callable, Iterable, Iterator
from typing import Any, TypeVar

import torch
from torch import Tensor
from torch.optim.lr_scheduler import LRScheduler

from gossip.state.optimizer import advance_scheduler, get_final_step
from graphs.numbers import whole

Batch = TypeVar("Batch")
# A worker is late if it takes more steps, and a larger share of its steps, after another has ended.
LATE_STEPS = 10
LATE_SHARE = 0.1


def repeat_batches(batches: Iterable[Batch]) -> Iterator[Batch]:
    """The batches of a loader, epoch after epoch. A sampler with `set_epoch` is told of each further epoch."""
    sampler = getattr(batches, "sampler", None)
    first_epoch = getattr(sampler, "epoch", 0)
    for epoch in itertools.count():
        if epoch and sampler is not None and hasattr(sampler, "set_epoch"):
            sampler.set_epoch(first_epoch + epoch)
        empty = True
        for batch in batches:
            empty = False
            yield batch
        if empty:
            raise ValueError(
                f"until() got no batch from its {type(batches).__name__} in pass {epoch + 1}. A fast worker passes over its data "
                "as often as the run needs, and an iterator is used up after once. Pass a loader or a list that is not empty."
            )


def can_follow(scheduler: object) -> bool:
    """Whether this is a scheduler of torch whose `step` needs no metric or other argument."""
    if not isinstance(scheduler, LRScheduler):
        return False
    try:
        inspect.signature(scheduler.step).bind()
    except TypeError:
        return False
    return True


class FollowingScheduler(LRScheduler):
    """A scheduler whose `step` takes another one to the run's progress, however often it is called.

    A schedule with an end, such as a cosine, stays at its final rate. The state dict and all attributes are the other's.

    Args:
        scheduler: one of `torch.optim.lr_scheduler`.
        progress: returns the local steps of the run so far.
        every: local steps in one step of the scheduler.
    """

    def __init__(self, scheduler: LRScheduler, progress: Callable[[], int], every: int = 1) -> None:
        if not can_follow(scheduler):
            raise TypeError(
                f"follow() got a {type(scheduler).__name__}. It takes a scheduler of torch.optim.lr_scheduler that steps without "
                "a metric. For any other, compute the rate from optimizer.mean_steps."
            )
        self.scheduler = scheduler
        self._progress = progress
        self._every = whole("every", every, 1)

    def step(self, epoch: int | None = None) -> None:
        """Set the rates that the schedule has at the run's progress."""
        advance_scheduler(self.scheduler, int(min(self._progress() // self._every, get_final_step(self.scheduler))))

    def get_last_lr(self) -> list[Any]:
        """The present rate of each group."""
        return self.scheduler.get_last_lr()

    def state_dict(self) -> dict[str, Any]:
        """The other scheduler's state."""
        return self.scheduler.state_dict()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Continue from the other scheduler's state."""
        self.scheduler.load_state_dict(state_dict)

    def __getattr__(self, name: str) -> Any:
        if name == "scheduler":  # asked for by copy and pickle before it is set
            raise AttributeError(name)
        return getattr(self.scheduler, name)


class LateSteps:
    """Counts the steps that this worker takes after the last step of another.

    That is known only when the run ends: a worker whose loop is over may wait in a collective, and looks like a paused one.
    """

    def __init__(self, counts: Tensor) -> None:
        self._counts = counts.clone()
        self._unchanged_for = torch.zeros_like(counts)  # own steps since each worker's count has changed
        self._steps = 0

    def record_step(self, counts: Tensor) -> None:
        """This worker has taken a step, and knows these counts (n,) of all workers."""
        self._unchanged_for.add_(1).masked_fill_(counts != self._counts, 0)
        self._counts.copy_(counts)
        self._steps += 1

    def describe_lateness(self, worker: int, counts: Tensor, finished: Tensor) -> str:
        """The warning for this worker, if any. `counts` (n,) are the final ones, and `finished` (n,) excludes lost workers."""
        late = int((self._unchanged_for * (finished & (counts == self._counts))).max())
        if late <= max(LATE_STEPS, LATE_SHARE * self._steps):
            return ""
        return (
            f"Worker {worker} took {late} of its {self._steps} steps after another worker had ended its loop. That pulls the "
            "final model towards the data of the slowest workers. Let all loops end with the run, by `for batch in "
            "optimizer.until(steps, loader)`, and let the schedule follow it, by `scheduler = optimizer.follow(scheduler)`."
        )
