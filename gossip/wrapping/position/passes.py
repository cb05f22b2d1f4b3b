"""Passes over a loader, and how one is continued in another process: it is built again, and its used batches are skipped."""

import contextlib
import logging
import random
from collections.abc import Iterable, Iterator, Sequence, Sized
from numbers import Integral
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import BatchSampler, DataLoader

from gossip.checkpoint import random_state, set_random_state
from gossip.checkpoint.lazy import map_tensors

log = logging.getLogger("gossip")
END: Any = object()  # stands for a batch at the end of a pass
MAX_PARTS = 100_000  # bounds the search through a loader, as a property may return a new object at each call
_GENERATORS = (torch.Generator, random.Random, np.random.Generator, np.random.RandomState)


class Passes:
    """The batches of a loader, pass after pass.

    Args:
        call: the method that the user has called, for errors.
        is_replayable: whether to remember what has decided the order of a pass, so that a resume can build the same one.

    Attributes:
        ended: the number of passes before the current one.
        taken: the number of batches that the current pass has yielded. It is 0 between two passes.
    """

    def __init__(self, loader: Iterable[Any], call: str, is_replayable: bool) -> None:
        self.loader = loader
        self.ended = 0
        self.taken = 0
        self._call = call
        self._is_replayable = is_replayable
        self._iterator: Iterator[Any] | None = None
        self._origin: dict[str, Any] | None = None  # what has decided the order of the current pass
        self._is_restored = False  # whether the loader has not been used since a resume
        self._has_own_place = False  # whether it has then loaded its own state

    def take(self, repeats: bool) -> Any:
        """Return the next batch. At the end of a pass, begin another if `repeats`, and otherwise return `END`."""
        may_be_used_up = self._is_restored  # A loader or sampler may have loaded the very end of its pass.
        while True:
            if self._iterator is None:
                self._iterator = self._open()
            if (batch := next(self._iterator, END)) is not END:
                self.taken += 1
                return batch
            was_empty = not self.taken
            self.close()
            if not was_empty and not repeats:
                return END
            if was_empty and not may_be_used_up:
                raise ValueError(
                    f"{self._call}() got no batch from its {type(self.loader).__name__} in pass {self.ended + 1}. A worker "
                    "passes over its data as often as the run needs, but an iterator is exhausted after one pass. Pass a "
                    "non-empty loader or list."
                )
            may_be_used_up = False

    def _open(self) -> Iterator[Any]:
        loader = self.loader
        has_own_place = self._has_own_place
        is_persistent = self._is_restored and getattr(loader, "persistent_workers", False)
        self._is_restored = self._has_own_place = False
        if has_own_place and self.taken:
            with _keeping_order(loader):
                return iter(loader)
        if self.ended and (has_own_place or is_persistent):
            with _keeping_order(loader):  # The first iterator would continue the ended pass, or draw one seed more.
                iter(loader)
        if self._origin is not None:
            with _keeping_order(loader):
                _restore_order(loader, self._origin)
                return _skip_batches(loader, self.taken)
        if self._is_replayable:
            self._origin = _capture_order(loader)
        return _skip_batches(loader, self.taken) if self.taken else iter(loader)

    def close(self) -> None:
        """End the current pass."""
        self.ended += self.taken > 0
        self.taken = 0
        self._iterator = self._origin = None

    def seek(self, taken: int) -> None:
        """Let the current pass continue after its first `taken` batches."""
        self._iterator = None
        self.taken = max(0, taken)

    def pause(self, is_complete: bool) -> None:
        """End the pass if it is known to be complete, so that a resume need not read it again."""
        is_complete |= has_exact_length(self.loader) and self.taken == read_length(self.loader)
        if self._iterator is not None and is_complete:
            self.take(repeats=False)

    def is_resized(self) -> bool:
        """Return whether a loaded pass was one of another length."""
        is_replayed = self._is_restored and not self._has_own_place
        return is_replayed and self._origin is not None and self._origin["length"] != read_length(self.loader)

    def capture(self) -> dict[str, Any]:
        loader: Any = self.loader
        state = loader.state_dict() if self._saves_itself() else None
        place = {"ended": self.ended, "taken": self.taken, "origin": self._origin}
        return place | {"state": state, "parts": _capture_parts(loader)}

    def restore(self, saved: dict[str, Any], replays: bool) -> None:
        """Load the result of `capture`. Without `replays`, only a loader with a state of its own continues its pass."""
        loader: Any = self.loader
        self.seek(saved.get("taken", 0))
        self.ended = saved.get("ended", 0)
        self._origin = saved.get("origin")
        self._is_restored = True
        self._has_own_place = saved.get("state") is not None and self._saves_itself()
        if self._has_own_place:
            loader.load_state_dict(saved["state"])
        elif not replays:
            self.close()
        elif self.taken and read_length(loader) is None:
            log.warning(
                "The %s has neither a length nor state_dict(), so it starts again, and may repeat the %d batches that it has "
                "yielded.",
                *(type(loader).__name__, self.taken),
            )
            self.close()
        _restore_parts(loader, saved.get("parts", {}))

    def _saves_itself(self) -> bool:
        has_methods = all(callable(getattr(self.loader, name, None)) for name in ("state_dict", "load_state_dict"))
        return has_methods and is_stateful(self.loader)


def _skip_batches(loader: Iterable[Any], count: int) -> Iterator[Any]:
    """Begin a pass and read `count` batches. The global generators stay, as those batches have drawn their numbers before."""
    state = random_state()
    iterator = iter(loader)
    for _ in range(count):  # Some loaders' own iterators would start again in `islice`.
        next(iterator, None)
    set_random_state(state)
    return iterator


def _capture_order(loader: object) -> dict[str, Any]:
    return {"random": random_state(), "parts": _capture_parts(loader), "length": read_length(loader)}


def _restore_order(loader: object, saved: dict[str, Any]) -> None:
    _restore_parts(loader, saved["parts"])
    set_random_state(saved["random"])


@contextlib.contextmanager
def _keeping_order(loader: object) -> Iterator[None]:
    saved = _capture_order(loader)
    try:
        yield
    finally:
        _restore_order(loader, saved)


def _name_sources(loader: object) -> Iterator[tuple[str, Any]]:
    """Yield a name for each part of a loader that has an epoch, and for each generator of a part."""
    for index, part in enumerate(list_parts(loader)):
        if hasattr(part, "set_epoch") and read_epoch(part) is not None:
            yield f"{index} epoch", part
        for name, value in {"generator": getattr(part, "generator", None), **getattr(part, "__dict__", {})}.items():
            if type(value) in _GENERATORS:
                yield f"{index} {name} {type(value).__module__.partition('.')[0]}", value


def _capture_parts(loader: object) -> dict[str, Any]:
    states: dict[str, Any] = {}
    for name, source in _name_sources(loader):
        if isinstance(source, np.random.Generator):
            states[name] = source.bit_generator.state
        elif isinstance(source, random.Random):
            states[name] = source.getstate()
        elif isinstance(source, (torch.Generator, np.random.RandomState)):
            states[name] = source.get_state()
        else:
            states[name] = read_epoch(source)
    return map_tensors(np.ndarray.tolist, states, where=lambda item: isinstance(item, np.ndarray))


def _restore_parts(loader: object, states: dict[str, Any]) -> None:
    for name, source in _name_sources(loader):
        if name not in states:
            continue
        if isinstance(source, np.random.Generator):
            source.bit_generator.state = states[name]
        elif isinstance(source, random.Random):
            source.setstate(states[name])
        elif isinstance(source, (torch.Generator, np.random.RandomState)):
            source.set_state(states[name])
        elif read_epoch(source) != states[name]:
            source.set_epoch(states[name])


def has_exact_length(loader: object) -> bool:
    """Return whether a pass is sure to yield `len(loader)` batches. Streams and custom samplers may only estimate it."""
    if type(loader) is not DataLoader:
        return isinstance(loader, Sequence | Tensor)
    sampler = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
    if type(sampler) is BatchSampler:
        sampler = sampler.sampler
    return isinstance(sampler, Sized) and type(sampler).__module__.startswith("torch.")


def list_parts(loader: object) -> list[Any]:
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


def read_epoch(part: object) -> int | None:
    """Return the current epoch of a loader, sampler or data set, or None. Accelerate calls this attribute `iteration`."""
    values = (getattr(part, name, None) for name in ("epoch", "iteration"))
    return next((int(value) for value in values if isinstance(value, Integral | Tensor)), None)


def read_length(loader: object) -> int | None:
    try:
        return len(loader) if isinstance(loader, Sized) else None
    except TypeError, NotImplementedError:  # a DataLoader of a stream
        return None


def is_stateful(part: object) -> bool:
    """Return whether a part can restore its own position. Accelerate's loaders have the method even if they cannot."""
    return getattr(part, "use_stateful_dataloader", hasattr(part, "load_state_dict"))
