"""The batches of `optimizer.until`: a loader is repeated, and continued across calls and after a resume."""

import contextlib
import logging
import weakref
from collections.abc import Iterable, Iterator
from numbers import Integral
from typing import Any, TypedDict, TypeVar

from torch.utils.data import Dataset
from torch.utils.weak import WeakIdKeyDictionary

from gossip.utils.once import is_first_mention
from gossip.wrapping.position.epoch_watch import EpochWatch
from gossip.wrapping.position.passes import END, Passes, is_stateful, list_parts, read_epoch, read_length

log = logging.getLogger("gossip")
Batch = TypeVar("Batch")
POSITION = "loader_position"  # the key in the first parameter group of a state dict
CONTINUES = (
    "until() continues the pass over its %s where the last call left it, so changes to the data may wait for the next pass. "
    "Pass restart=True to begin a new pass, or restart=False to continue without this note."
)
SKIPPED = (
    "until() has read and skipped %d batches of its %s, which this pass had used. Pass restart=True if your loader restores "
    "its own place, or restart=False to skip without this note."
)
_ADVANCED = WeakIdKeyDictionary()  # its keys are the parts of loaders whose epoch `until` has set


class Position(TypedDict):
    """A place in a repeated loader."""

    length: int | None  # of the loader
    first_epochs: list[int | None]  # of the parts with `set_epoch`, in the first pass
    passes: int  # that are complete
    batches: int  # taken in the current pass


class RepeatedBatches(Iterator[Batch]):
    """Yields the batches of a loader, epoch after epoch. Between epochs, it calls `set_epoch` on each part that has it.

    >>> import itertools
    >>> list(itertools.islice(RepeatedBatches("abc"), 4))
    ['a', 'b', 'c', 'a']
    """

    def __init__(self, loader: Iterable[Batch]) -> None:
        self.loader = loader
        self._shuffling = [part for part in list_parts(loader) if hasattr(part, "set_epoch")]
        self._first_epochs = [read_epoch(part) for part in self._shuffling]
        self._length = read_length(loader)
        self._passes = Passes(loader, "until", is_replayable=False)
        self._epochs = self._describe_epochs()  # at the last batch
        self._watches: list[EpochWatch] = []
        weakref.finalize(self, _end_watches, self._watches)
        self._was_paused = False  # in the current pass

    @property
    def position(self) -> Position:
        """The place after the last batch."""
        passes = self._passes
        return Position(length=self._length, first_epochs=self._first_epochs, passes=passes.ended, batches=passes.taken)

    def __next__(self) -> Batch:
        try:
            return self._take_batch()
        except RuntimeError as error:
            # Only Python's message reveals that a deque, dict or set behind the loader has changed, such as a replay buffer.
            if not (self._was_paused and str(error).endswith("during iteration")):
                raise
        self._passes.seek(0)
        self._was_paused = False
        return self._take_batch()

    def _take_batch(self) -> Batch:
        while (batch := self._passes.take(repeats=False)) is END:
            self._was_paused = False
            self._set_epochs()
        self._epochs = self._describe_epochs()
        return batch

    def pause(self, watches: bool = True) -> None:
        """Note that a call of `until` has ended. With `watches`, watch for calls of `set_epoch` until `unpause`."""
        self._was_paused = True
        if watches:
            self._watches += [EpochWatch(part) for part in self._shuffling if _needs_watch(part)]

    def unpause(self) -> bool:
        """Stop watching, and return whether `set_epoch` was called."""
        return _end_watches(self._watches)

    def is_inside_pass(self) -> bool:
        """Return whether the current pass has begun, and is not known to be complete."""
        return self._passes.taken not in (0, self._length)

    def can_continue(self) -> bool:
        """Return False if other code has set another epoch or resized the data since the last batch."""
        return self._describe_epochs() == self._epochs and read_length(self.loader) == self._length

    def seek(self, position: Position) -> None:
        """Move to `position`, unless it is of another loader or epoch, or the loader restores its own state."""
        if not self._fits(position):
            return
        self._first_epochs = position["first_epochs"]
        is_complete = position["batches"] == position["length"]
        self._passes.ended = position["passes"] + is_complete
        self._passes.seek(0 if is_complete else position["batches"])
        self._set_epochs()

    def _fits(self, position: Position) -> bool:
        if position["length"] is None or position["length"] != self._length:
            return False
        if len(position["first_epochs"]) != len(self._shuffling) or any(map(is_stateful, list_parts(self.loader))):
            return False
        return all(
            first is not None and (now == first or (now == first + position["passes"] and part in _ADVANCED))
            for part, first, now in zip(self._shuffling, position["first_epochs"], self._first_epochs)
        )

    def _set_epochs(self) -> None:
        for part, first_epoch in zip(self._shuffling, self._first_epochs):
            part.set_epoch((first_epoch or 0) + self._passes.ended)
            with contextlib.suppress(TypeError):  # it has no weak references
                _ADVANCED[part] = True

    def _describe_epochs(self) -> list[object]:
        """Return the epoch of each part. If a part keeps it under an unknown name, all its integers stand in."""
        epochs: list[object] = []
        for part in self._shuffling:
            epoch = read_epoch(part)
            if epoch is None:
                epochs.append(
                    [value for value in getattr(part, "__dict__", {}).values() if isinstance(value, Integral)]
                )
            else:
                epochs.append(epoch)
        return epochs


class LoaderPositions:
    """Remembers where `until` has left each loader.

    Only the latest loader stays open, as a loop may build a new one, with its own processes, for each call. Its position is
    saved, loaded and sent to joining workers, as an entry of the first parameter group in the state dict.
    """

    def __init__(self) -> None:
        self._latest: RepeatedBatches[Any] | None = None
        self._closed = WeakIdKeyDictionary()  # the positions of earlier loaders
        self._recorded: Position | None = None  # at the last batch
        self._current: Position | None = None  # that one, unless another has been loaded since

    def open(self, loader: Iterable[Batch], has_stepped: bool, restart: bool | None) -> RepeatedBatches[Batch]:
        """Return the batches of `loader` from where they were left, or from the first with `restart`.

        If `restart` is None, and that choice matters, log it once.
        """
        position = None
        latest = self._latest
        was_epoch_set = latest is not None and latest.unpause()
        if self._current != self._recorded:  # A state was loaded.
            self._closed.clear()
            position = self._current if has_stepped else None
        elif latest is None or latest.loader is not loader:
            self.close()
            with contextlib.suppress(TypeError):
                position = self._closed.pop(loader, None)
        elif not restart and not was_epoch_set and latest.can_continue():
            if restart is None and latest.is_inside_pass() and not isinstance(loader, Iterator):
                self._log_once(CONTINUES, type(loader).__name__)
            return latest
        self._latest = RepeatedBatches(loader)
        if position is not None and not restart:
            self._latest.seek(position)
            if restart is None and self._latest.is_inside_pass():
                self._log_once(SKIPPED, position["batches"], type(loader).__name__)
        return self._latest

    def _log_once(self, text: str, *values: object) -> None:
        if is_first_mention(text, about=self):
            log.warning(text, *values)

    def record(self, batches: RepeatedBatches[Any]) -> None:
        """Note the position of `batches` as the one to save."""
        self._current = self._recorded = batches.position

    @contextlib.contextmanager
    def showing_position(self, groups: list[dict[str, Any]]) -> Iterator[None]:
        """Hold the position in the first parameter group while the state dict is made, however the optimizer arranges that."""
        if self._current is not None:
            groups[0][POSITION] = self._current.copy()
        try:
            yield
        finally:
            pop_position(groups)

    def load_position(self, groups: list[dict[str, Any]]) -> None:
        """Take the position out of parameter groups that have just been loaded."""
        self._current = pop_position(groups)

    def close(self) -> None:
        """Release the latest loader, and keep only its position."""
        if self._latest is not None:
            self._latest.unpause()
            with contextlib.suppress(TypeError):  # a list has no weak references
                self._closed[self._latest.loader] = self._latest.position
        self._latest = None


def pop_position(groups: list[dict[str, Any]]) -> Position | None:
    """Remove and return the position that a state dict has brought into an optimizer's parameter groups, if any."""
    positions = [group.pop(POSITION) for group in groups if POSITION in group]
    return positions[0] if positions else None


def _needs_watch(part: object) -> bool:
    """Return False for data sets, which go to other processes, and for parts that keep their own place."""
    return hasattr(type(part), "set_epoch") and not isinstance(part, Dataset) and not is_stateful(part)


def _end_watches(watches: list[EpochWatch]) -> bool:
    """End and remove all watches, and return whether one has noticed a call."""
    noticed = [watch.end() for watch in watches]
    watches.clear()
    return any(noticed)
