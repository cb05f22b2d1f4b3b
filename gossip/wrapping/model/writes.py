"""Handles the training loop's writes to the weights between two steps, such as a clamp, a pruning mask or `load_state_dict`.

`WriteWatcher` finds them by comparing values, as a write through `p.data` leaves no other trace. `apply_write` then changes the
algorithm's state.

A write is part of the local progress, like a step. That suits a projection, but an algorithm whose momentum is the distance from
earlier weights would amplify loaded weights like a huge step. So when weights are replaced, the earlier ones are replaced too.
"""

import contextlib
from collections.abc import Iterator
from functools import lru_cache
from typing import NamedTuple

import torch
from torch import Tensor

from gossip.algorithm import Algorithm, State

EXACT = 4096  # A tensor of up to this many elements is its own sketch.
BLOCK = 1024  # the most elements that one entry of a sketch covers
LARGE = 2  # A write is large if it is longer than this many steps. It exceeds 1, as a sketch only estimates lengths.
RESTART = "To restart from the new weights at their average, call gossip.average_(optimizer) on every rank."


def sketch(tensor: Tensor) -> Tensor:
    """Return a random linear projection S x of the tensor x, with E ‖S x‖² = ‖x‖².

    It takes one pass, and a thousandth of the memory of a large tensor.

    >>> x = torch.ones(1 << 23)
    >>> before = sketch(x)
    >>> x[12345] += 0.5
    >>> len(before), bool(distance(sketch(x), before) > 0)
    (8192, True)
    """
    x = tensor.coalesce().values() if tensor.is_sparse else tensor
    x = x.detach().reshape(-1)
    x = x.to(torch.promote_types(x.dtype, torch.float32))
    if len(x) <= EXACT:
        return x.clone()
    width = _block_width(len(x))
    blocks, rest = divmod(len(x), width)
    out = x.new_empty(blocks + rest)
    torch.mv(x[: blocks * width].view(blocks, width), _make_projection(width, x.dtype, x.device), out=out[:blocks])
    out[blocks:] = x[blocks * width :]
    return out


def _block_width(d: int) -> int:
    """Return how many elements each entry of the sketch covers, for a tensor of d elements."""
    return min(BLOCK, -(-d // EXACT))


@lru_cache(maxsize=256)
def _make_projection(width: int, dtype: torch.dtype, device: torch.device) -> Tensor:
    u = torch.rand(width, generator=torch.Generator().manual_seed(0), dtype=torch.float32, device="cpu") - 0.5
    weights = u + u.sign()  # No weight is near zero, so every element counts.
    return (weights / weights.square().mean().sqrt()).to(device, dtype)


def distance(new: Tensor, old: Tensor) -> Tensor:
    """Return ‖new − old‖ for two sketches, ignoring entries that differ only by rounding, as after x += e and x −= e."""
    if new.shape != old.shape:
        return new.new_full((), torch.inf)
    return _find_differences(new, old).norm()


def _find_differences(new: Tensor, old: Tensor) -> Tensor:
    """Return |new − old|, with zeros where the difference is within rounding error."""
    change = (new - old).abs()
    size = old.abs()
    rounding = 16 * torch.finfo(old.dtype).eps * (size + size.mean())
    return torch.where(change > rounding, change, 0)


def _measure_blocks(row: Tensor) -> Tensor:
    """Return the first element and the norm of each block of a row. A write that only shrinks weights makes none larger."""
    x = row.reshape(-1)
    width = _block_width(row.numel())
    whole = len(x) - len(x) % width
    return torch.cat([x[:whole:width], torch.linalg.vector_norm(x[:whole].view(-1, width), dim=1), x[whole:]])


class Write(NamedTuple):
    """A change that the training loop has made to the weights between two steps.

    Attributes:
        weights: the row (1, d) that the model has now.
        columns: (1, d) True where it has changed, in whole blocks of the sketch; None if nothing depends on that.
        large: whether the algorithm remembers earlier weights, and the write is more than twice as long as the last step.
        replaces: whether it is large and not a projection that only shrinks weights, as clipping, a mask and `max_norm` do.
        before: the row (1, d) before the write, if a copy was kept.
        late: whether local steps have followed it, see `WriteWatcher.defer_check`. It then stands for all changes since
            the last exchange.
    """

    weights: Tensor
    columns: Tensor | None = None
    large: bool = False
    replaces: bool = False
    before: Tensor | None = None
    late: bool = False


class WriteWatcher:
    """Detects writes to the row that the model shows, for algorithms whose state must be updated after a write.

    Args:
        shown: the row (1, d).
        sizes: the number of elements of each parameter.
        derived: whether the model is computed from the state: x / w of push-sum, or the snapshot of the live clock.
        remembers: whether the state holds earlier weights, as in DiLoCo and DecentLaM.

    Attributes:
        before: the row before any write, after `keep_copies`.
        found_late: whether a write was ever accepted late. Such a loop is checked before each step from then on.

    >>> row = torch.tensor([[1.0, -2.0, 3.0]])
    >>> watcher = WriteWatcher(row, (3,), derived=False, remembers=True)
    >>> watcher.find_write(row), watcher.find_write(row.clamp(-1, 1)).replaces, watcher.find_write(row + 1).replaces
    (None, False, True)
    """

    def __init__(self, shown: Tensor, sizes: tuple[int, ...], derived: bool, remembers: bool) -> None:
        self.shown = shown
        self.sizes = sizes
        self.derived = derived
        self.remembers = remembers
        self.last_step = shown.new_zeros(())
        self.before: Tensor | None = None
        self.found_late = False
        self._deferred = shown.new_zeros(())  # above 0 after a large write that `find_write` has yet to report
        self.record_values(stepped=False)

    def begin_step(self) -> None:
        """Reset the measured length of the step. It adds up over several parts if the members change during the step."""
        self.last_step = torch.zeros_like(self.last_step)

    def load_last_step(self, last_step: float) -> None:
        """Restore the length of the last step from a saved state. Later writes are compared with that length."""
        self.last_step = torch.full_like(self.last_step, last_step)
        self._deferred.zero_()

    def keep_copies(self) -> None:
        """From now on, keep a copy of the row in `before`. That costs a model's memory, so only loops that write get it."""
        if self.before is None:
            self.before = self.shown.clone()

    def record_values(self, stepped: bool) -> None:
        """Record the row's current values as the reference for finding writes. If `stepped`, add the change to `last_step`."""
        new = sketch(self.shown)
        if self.remembers:
            self._magnitudes = _measure_blocks(self.shown)
            if stepped:
                self.last_step = self.last_step + (new - self._sketch).norm()
        self._sketch = new
        self._former: list[Tensor] = []
        if self.before is not None:
            self.before.copy_(self.shown)

    @contextlib.contextmanager
    def remembering_values(self) -> Iterator[None]:
        """A context for a change of the row that the loop does not expect. Putting the former values back is no write."""
        former = self._former
        last = self._sketch
        yield
        self._former = former if torch.equal(last, self._sketch) else [*former, last]

    def accept_write(self, write: Write) -> None:
        """Record the row's current values as the reference, once `write` is applied to the algorithm's state."""
        if write.late:
            self.found_late = True
            self._deferred.zero_()
        self.record_values(stepped=False)

    def defer_check(self) -> None:
        """Record the row's current values without waiting for the device. The next `find_write` reports any large write."""
        new = sketch(self.shown)
        excess = _find_differences(new, self._sketch).norm().sub_(self.last_step, alpha=LARGE)
        self._sketch = new
        self._deferred = torch.maximum(self._deferred, excess)

    def find_write(self, weights: Tensor) -> Write | None:
        """Compare `weights` (1, d) with the recorded values, and return the `Write` that explains the difference, or None."""
        new = sketch(weights)
        if new.is_cpu and torch.equal(new, self._sketch) and not self._deferred:  # the usual case
            return None
        differences = _find_differences(new, self._sketch)
        measured = torch.stack([differences.norm(), self.last_step, self._deferred])
        length, last_step, deferred = measured.tolist()  # one wait for a device
        if deferred > 0:
            return Write(weights, torch.ones_like(weights, dtype=torch.bool), large=True, replaces=True, late=True)
        if not length or not all(distance(new, former) for former in self._former):
            return None
        large = self.remembers and length > LARGE * last_step
        if not (large or self.derived):
            return Write(weights)
        width = _block_width(weights.numel())
        changed = differences > 0
        blocks = weights.numel() // width
        columns = torch.cat([changed[:blocks].repeat_interleave(width), changed[blocks:]])[None]
        replaces = large and not self._only_shrinks(weights, columns)
        before = None if self.before is None else self.before.clone()
        return Write(weights.clone() if self.derived else weights, columns, large, replaces, before)

    def _only_shrinks(self, weights: Tensor, columns: Tensor) -> bool:
        """Return whether no weight has grown or changed its sign. Zeroing a whole parameter counts as initialising it instead."""
        new = _measure_blocks(weights)
        old = self._magnitudes
        if (new * (new - old) > 16 * torch.finfo(old.dtype).eps * old.square()).any():
            return False
        pieces = zip(weights[0].split(self.sizes), columns[0].split(self.sizes))
        return not any(len(piece) > 1 and changed.all() and not piece.any() for piece, changed in pieces)


@torch.no_grad()
def apply_write(algorithm: Algorithm, state: State, write: Write, in_flight: bool = False) -> str:
    """Update one worker's state in place, so that the algorithm continues from the written weights.

    Args:
        in_flight: whether a message that was computed from the previous weights is yet to be received.

    Returns:
        A warning where the meaning of the write is a guess, else an empty string.

    >>> import gossip, graphs
    >>> algorithm, net = gossip.DecentLaM(), gossip.Network(graphs.as_schedule(graphs.complete(1)))
    >>> state = algorithm.init(torch.zeros(1, 2), net)
    >>> _ = apply_write(algorithm, state, Write(torch.tensor([[5.0, 0.0]]), torch.tensor([[True, False]]), True, True))
    >>> state.x.tolist(), state.old.tolist()
    ([[5.0, 0.0]], [[5.0, 0.0]])
    """
    name = type(algorithm).__name__
    if not _assign_weights(algorithm, state, write.weights):
        return f"The loop has written to the weights, but {name} computes them from its state, so the write is lost. {RESTART}"
    if not write.large:
        return ""
    large = "The loop has changed the weights by much more than a step."
    if not write.replaces:
        return (
            f"{large} No weight has grown, so {name} takes that for a projection (clipping, a mask, max_norm) and counts it as "
            f"local progress, which its momentum amplifies. That is right if the loop repeats it after each step. {RESTART}"
        )
    if not algorithm.anchors or (in_flight and algorithm.averages_all):  # That average is of the previous weights.
        return f"{large} {name} counts that as local progress, so it may amplify or dilute the change. {RESTART}"
    assert write.columns is not None
    for anchor in (getattr(state, leaf) for leaf in algorithm.anchors):  # it may be in host memory
        torch.where(write.columns.to(anchor.device), write.weights.to(anchor.device), anchor, out=anchor)
    return (
        f"{large} {name} takes them for loaded weights, and has also overwritten its stored copy of earlier weights. That is "
        f"right if every rank loads the same weights. {RESTART}"
    )


def _assign_weights(algorithm: Algorithm, state: State, weights: Tensor) -> bool:
    """Set the model in `state` to `weights` (1, d). Return False if that fails, as the model is derived in an unknown way."""
    models = algorithm.params(state)
    x = getattr(state, "x", None)
    if models.data_ptr() == weights.data_ptr():
        return True
    if x is None or x.data_ptr() == models.data_ptr():
        models.copy_(weights)
    elif (w := getattr(state, "w", None)) is not None and w.shape == (1, 1):  # push-sum
        torch.where(weights == models, x, weights * w, out=x)
    else:
        change = weights - models
        models.copy_(weights)
        for leaf in ("x", *algorithm.anchors):
            getattr(state, leaf).add_(change)
    return not distance(sketch(algorithm.params(state)), sketch(weights))
