"""`optimizer.epochs`: the training loop that resumes, ends each epoch together, saves, handles SIGTERM and finishes.

It builds on `save` and `load`, which build on the optimizers' base class. So the two subclasses take `epochs` as their method.
"""

import contextlib
import itertools
import logging
import math
import os
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, Generic, TypeVar

from gossip.checkpoint import storage
from gossip.checkpoint.transfer import catch_error, raise_together
from gossip.clocks.live._meeting import EPOCH, Arrival
from gossip.devices import host_as_default
from gossip.network.transports.transport import Transport
from gossip.wrapping.base import WrappedOptimizer, get_manager
from gossip.wrapping.live_manager import LiveManager
from gossip.wrapping.manager import EpochPosition
from gossip.wrapping.parameters import is_sharded
from gossip.wrapping.saving import load, save
from graphs.numbers import whole

log = logging.getLogger("gossip")
Batch = TypeVar("Batch")
AFTER_EPOCH = "the start of the next epoch"


class Epoch(Generic[Batch]):
    """One epoch of `optimizer.epochs`. Iterate over it once for its batches.

    Attributes:
        number: counted from 0 at the start of the run, also after a resume.
    """

    def __init__(self, loop: "_Loop[Batch]", number: int) -> None:
        self.number = number
        self._loop = loop
        self._is_over = False

    def __iter__(self) -> Iterator[Batch]:
        if not self._is_over:
            yield from self._loop.take_steps()
            self._is_over = True

    def __repr__(self) -> str:
        return f"Epoch({self.number})"


def epochs(
    self: WrappedOptimizer,
    batches: Iterable[Batch],
    count: int,
    *,
    steps: int | None = None,
    checkpoint: str | os.PathLike[str] | None = None,
) -> Iterator[Epoch[Batch]]:
    """Yield the remaining epochs of a run, and then call `finish`. Every rank must run this loop.

    Iterate over each epoch for its batches. That inner loop ends at all ranks when `mean_steps` has grown by `steps`, and
    never within a gradient accumulation. Validate, sum metrics or load other weights after it, and not inside it.

    In lockstep, the weights are those of an ordinary loop over the same loader. Live workers take different numbers of steps,
    at least one in each epoch. Each continues its pass over `batches` until that is used up, and then begins another. The
    loader is only iterated over, so call a sampler's `set_epoch(epoch.number)` yourself.

    A `break` in the inner loop ends the epoch. In lockstep, all ranks must make it at the same step. Under the live clock, the
    next call that waits for other ranks must be a meeting, such as `average_model()`. After a `break` in the outer loop, that
    epoch is not saved, and you call `finish` yourself.

    Args:
        batches: this worker's loader.
        count: the number of epochs of the whole run, including those before a resume.
        steps: the steps of an epoch, by default `len(batches)`. If you accumulate k batches, pass `len(batches) // k`. If
            the ranks' numbers differ, all take their mean.
        checkpoint: a file from which the run resumes if it exists, and to which it is saved after each epoch's body. It
            also holds all objects of `register_state`, among which may be other wrapped optimizers. With another number of
            workers, all resume from the average model.

            On SIGTERM, all ranks save after their current step, and raise `SystemExit(143)`. If that step ends the epoch,
            the body runs first. In an elastic run, only the workers that got the signal exit, with 0. After a resume, a
            loader with `state_dict` and `load_state_dict` continues, and any other begins a new pass.

    Raises:
        PeerError: a worker is lost or has called `finish`, and the run is not elastic. Start it again to resume.

    >>> import gossip, graphs, tempfile, torch                                   # a single worker
    >>> folder, model = tempfile.mkdtemp(), torch.nn.Linear(2, 1)
    >>> transport = gossip.connect(0, 1, f"file://{folder}/store")
    >>> sgd = torch.optim.SGD(model.parameters(), lr=0.1)
    >>> optimizer = gossip.wrap(sgd, gossip.ADPSGD(), graphs.complete(1), model=model, transport=transport)
    >>> for epoch in optimizer.epochs(torch.randn(5, 8, 2), 2, checkpoint=f"{folder}/run.pt"):
    ...     for inputs in epoch:
    ...         optimizer.zero_grad()
    ...         model(inputs).square().mean().backward()
    ...         optimizer.step()
    ...     with optimizer.average_model():
    ...         print(epoch.number, optimizer.mean_steps)
    0 5
    1 10
    >>> gossip.disconnect()
    """
    count = whole("count", count, 0)
    if steps is None:
        try:
            steps = len(batches)  # type: ignore[arg-type]
        except (TypeError, NotImplementedError):
            raise TypeError(
                f"epochs() got a {type(batches).__name__} without a length. Pass the steps of an epoch as steps=."
            ) from None
        if not steps:
            raise ValueError(f"epochs() got an empty {type(batches).__name__}. Every worker needs a batch.")
    path = None if checkpoint is None else Path(checkpoint)
    return _Loop(self, batches, path).run(count, whole("steps", steps, 1))


class _Passes(Generic[Batch]):
    """The batches of a loader, pass after pass."""

    def __init__(self, loader: Iterable[Batch]) -> None:
        self.loader = loader
        self._iterator: Iterator[Batch] | None = None
        self._may_be_used_up = False  # whether a loaded state may stand at the end of its pass

    @property
    def is_stateful(self) -> bool:
        has_methods = all(callable(getattr(self.loader, name, None)) for name in ("state_dict", "load_state_dict"))
        return has_methods and getattr(self.loader, "use_stateful_dataloader", True)  # Accelerate's always have them.

    def take(self) -> Batch:
        for batch in self._iterator or ():
            return batch
        for _ in range(1 + self._may_be_used_up):
            self._may_be_used_up = False
            self._iterator = itertools.chain(self.loader)  # Some loaders' own iterators start again in a `for`.
            for batch in self._iterator:
                return batch
        raise ValueError(
            f"epochs() got no batch from a new pass over its {type(self.loader).__name__}. A worker passes over its data as "
            "often as the run needs, but an iterator is exhausted after one pass. Pass a non-empty loader or list."
        )

    def restart(self, state: Any = None) -> None:
        """Drop the current pass. With a `state`, the loader continues from there."""
        self._iterator = None
        self._may_be_used_up = self.is_stateful
        if state is not None:
            self.loader.load_state_dict(state)  # type: ignore[attr-defined]


class _Loop(Generic[Batch]):
    """One call of `epochs`. The position is read from the manager at every turn, as the user may load a checkpoint."""

    def __init__(self, optimizer: WrappedOptimizer, batches: Iterable[Batch], path: Path | None) -> None:
        self._optimizer = optimizer
        self._manager = get_manager(optimizer)
        self._passes = _Passes(batches)
        self._path = path
        self._steps = 0

    def run(self, count: int, steps: int) -> Iterator[Epoch[Batch]]:
        manager = self._manager
        with contextlib.ExitStack() as stack:
            manager.loop = self
            stack.callback(setattr, manager, "loop", None)
            stack.callback(self._passes.restart)
            if self._path is not None:
                stack.enter_context(manager.preemption.handled_by_epochs(manager))
            self._start(count, steps)
            while (position := self._read_position()).number < count:
                yield Epoch(self, position.number)
                self._end_body(position)
            for optimizer in self._list_optimizers():
                optimizer.finish()

    def _read_position(self) -> EpochPosition:
        manager = self._manager
        if manager.epoch_position is None:  # The steps so far were taken in another loop.
            number = manager.mean_steps // self._steps
            manager.epoch_position = EpochPosition(number, number * self._steps, self._steps)
        return manager.epoch_position

    def _advance(self, progress: int) -> None:
        """Record that the steps of the current epoch are complete. Steps beyond its end count for the next one."""
        position = self._read_position()
        self._manager.epoch_position = EpochPosition(position.number + 1, min(progress, position.end), self._steps)

    def _list_optimizers(self) -> list[Any]:
        others = [each for each in self._manager.registered.list_objects() if isinstance(each, WrappedOptimizer)]
        return list(dict.fromkeys([self._optimizer, *others]))

    # -- the start ---------------------------------------------------------------------------------------------------

    @host_as_default()
    def _start(self, count: int, steps: int) -> None:
        """Agree on the length of the run, and resume it. A worker that joins is inside an epoch of the others already."""
        manager = self._manager
        if getattr(manager.transport, "alone", False):
            self._steps = steps if manager.epoch_position is None else manager.epoch_position.steps
            return
        manager.meet("epochs()")
        counts, lengths = zip(*manager.transport.gather((count, steps), "epochs: compare the lengths"))
        if len(set(counts)) > 1:
            raise ValueError(f"epochs() needs the same count at all ranks, got {list(counts)}.")
        self._steps = math.ceil(sum(lengths) / len(lengths))
        if len(set(lengths)) > 1 and manager.transport.rank == 0:
            log.warning(
                "The ranks' epochs have %d to %d steps, so all take their mean of %d.",
                min(lengths),
                max(lengths),
                self._steps,
            )
        if self._path is not None and self._path != manager.epochs_checkpoint:
            self._resume(self._path)
            manager.epochs_checkpoint = self._path
            if 0 < count <= self._read_position().number and manager.transport.rank == 0:
                log.warning("%s holds all %d epochs, so none is left. Delete it to train anew.", self._path, count)
        manager.epoch_position = self._read_position()._replace(steps=self._steps)
        manager.meet("epochs()")  # so that no live worker steps before all have read the run's progress

    def _resume(self, path: Path) -> None:
        def count_saved_workers(transport: Transport) -> int | None:
            saved, error = None, None
            if transport.rank == 0:
                saved, error = catch_error(lambda: _count_workers(path))
            raise_together(transport, error, "epochs: look for the checkpoint")
            return transport.gather(saved, "epochs: share the size of the checkpoint")[0]

        manager = self._manager
        saved = manager.run_collective(count_saved_workers)
        if saved is not None:
            n = len(manager.members) if manager.member is None else manager.member.schedule.n
            load(path, self._list_optimizers(), average=not saved == len(manager.members) == n)

    def capture_loader(self) -> dict[str, Any] | None:
        if not self._passes.is_stateful:
            return None
        return {"worker": self._manager.worker, "state": self._passes.loader.state_dict()}  # type: ignore[attr-defined]

    def restore_loader(self, saved: dict[str, Any] | None) -> None:
        is_own = saved is not None and saved["worker"] == self._manager.worker and self._passes.is_stateful
        self._passes.restart(saved["state"] if saved is not None and is_own else None)

    # -- an epoch ----------------------------------------------------------------------------------------------------

    def take_steps(self) -> Iterator[Batch]:
        """Yield the batches of the current epoch."""
        manager = self._manager
        if manager.loop is not self:
            raise RuntimeError("This epoch's loop has ended. Iterate over each epoch inside the loop over epochs().")
        manager.begin_loop()
        # A live worker always steps, so that one that has just joined is at the same place of the loop as the others.
        progress = None if isinstance(manager, LiveManager) else self._find_end_in_lockstep(has_stepped=False)
        while progress is None:
            steps = manager.steps
            with manager.stepping_until(self._read_position().end):
                may_end = False
                while not may_end:
                    manager.until_at = manager.mean_steps
                    yield self._passes.take()
                    may_end = manager.end_batch()
            if isinstance(manager, LiveManager):
                progress = self._find_live_end(manager)
            else:
                progress = self._find_end_in_lockstep(has_stepped=manager.steps != steps)
        self._advance(progress)

    def _find_end_in_lockstep(self, has_stepped: bool) -> int | None:
        """Save if SIGTERM has arrived. Return the run's progress if the epoch is over, and otherwise None."""
        manager = self._manager
        if manager.steps >= self._read_position().end:
            return (
                manager.steps
            )  # The save follows the body. One at this place would resume with an epoch without batches.
        if has_stepped and self._path is not None:
            with host_as_default():
                is_preempted = manager.preemption.should_save(manager)
            if is_preempted:
                self._save(may_leave=True)
        return None

    def _find_live_end(self, manager: LiveManager) -> int | None:
        """Meet the others if there is a reason. Return the run's progress if the epoch is over, and otherwise None."""
        end = self._read_position().end
        has_signal = self._path is not None and manager.preemption.describe_signal().is_new
        if manager.mean_steps < end and not has_signal and not manager.is_meeting_due():
            return None
        progress, has_given_way = manager.pause_loop(Arrival(EPOCH, optional=True))
        if has_given_way:
            return progress
        if self._path is not None and manager.preemption.should_save_after_meeting(manager):
            self._save(may_leave=progress < end)
        if progress >= end:
            return progress
        manager.begin_loop()
        return None

    def _end_body(self, position: EpochPosition) -> None:
        """Take over weights that the body has loaded, and save."""
        manager = self._manager
        if isinstance(manager, LiveManager):
            progress, _ = manager.pause_loop(Arrival(AFTER_EPOCH))
        else:
            progress = manager.steps
        if manager.epoch_position is position:  # The inner loop was left by `break`, and nothing was loaded.
            self._advance(progress)
        if progress < self._read_position().start:  # `load_state_dict` has set the steps back, but not the epochs.
            manager.epoch_position = self._read_position()._replace(start=progress)
        if self._path is None:
            return
        if isinstance(manager, LiveManager):
            manager.preemption.should_save_after_meeting(manager)
        else:
            manager.preemption.poll.next = 0
            with host_as_default():
                manager.preemption.should_save(manager)
        self._save(may_leave=True)

    def _save(self, may_leave: bool) -> None:
        """Write the checkpoint. With `may_leave`, then exit if the workers have agreed that SIGTERM has arrived."""
        manager = self._manager
        assert self._path is not None
        options = {"sharded": True} if any(map(is_sharded, manager.row.params)) else {}
        save(self._path, self._list_optimizers(), **options)
        if may_leave:
            manager.preemption.before_step(manager)


def _count_workers(path: Path) -> int | None:
    """Return the number of workers in a checkpoint, or None if there is none yet. Then create its folder."""
    if path.exists():
        return storage.read_file(path, lazy=True)["n"]
    path.parent.mkdir(parents=True, exist_ok=True)
    return None
