"""Writes to the weights between two steps, such as a clamp, a pruning mask or `load_state_dict`.

`WriteWatcher` finds them by comparing values, as a write through `p.data` leaves no other trace. `apply_write` then changes the
algorithm's state.

A write is part of the local progress, like a step. That suits a projection, but an algorithm whose momentum is the distance from
earlier weights would amplify loaded weights like a huge step. So when weights are replaced, the earlier ones are replaced too.
"""

from functools import lru_cache
from typing import NamedTuple

import torch
from torch import Tensor

from gossip.algorithm import Algorithm, State

EXACT = 4096  # a tensor of up to this many numbers is its own sketch
BLOCK = 1024  # the most numbers for one entry of a sketch
LARGE = 2  # steps; a longer write is large. It is more than 1, as a sketch only estimates lengths
RESTART = "To restart from the new weights at their average, call gossip.average_(optimizer) on every rank."


def sketch(tensor: Tensor) -> Tensor:
    """A random linear projection S x with E ‖S x‖² = ‖x‖². It takes one pass, and a thousandth of a large tensor's memory.

    >>> x = torch.ones(1 << 23)
    >>> before = sketch(x)
    >>> x[12345] += 0.5
    >>> len(before), bool(distance(sketch(x), before) > 0)
    (8192, True)
    """
    x = (tensor.coalesce().values() if tensor.is_sparse else tensor).detach().reshape(-1)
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
    """The numbers for one entry of the sketch of d numbers."""
    return min(BLOCK, -(-d // EXACT))


@lru_cache(maxsize=256)
def _make_projection(width: int, dtype: torch.dtype, device: torch.device) -> Tensor:
    u = torch.rand(width, generator=torch.Generator().manual_seed(0), dtype=torch.float32, device="cpu") - 0.5
    weights = u + u.sign()  # none near zero, so every number counts
    return (weights / weights.square().mean().sqrt()).to(device, dtype)


def distance(new: Tensor, old: Tensor) -> Tensor:
    """‖new − old‖ of two sketches, without the entries that differ by rounding only, as after x += e and x −= e."""
    if new.shape != old.shape:
        return new.new_full((), torch.inf)
    return _find_differences(new, old).norm()


def _find_differences(new: Tensor, old: Tensor) -> Tensor:
    change, size = (new - old).abs(), old.abs()
    rounding = 16 * torch.finfo(old.dtype).eps * (size + size.mean())
    return torch.where(change > rounding, change, 0)


def _measure_blocks(row: Tensor) -> Tensor:
    """The first number and the norm of each block of a row. A write that only shrinks numbers shrinks all of these."""
    x, width = row.reshape(-1), _block_width(row.numel())
    whole = len(x) - len(x) % width
    return torch.cat([x[:whole:width], torch.linalg.vector_norm(x[:whole].view(-1, width), dim=1), x[whole:]])


class Write(NamedTuple):
    """What the loop has written to the weights.

    Attributes:
        weights: the row (1, d) that the model has now.
        columns: (1, d) True where it has changed, in whole blocks of the sketch; None if nothing depends on that.
        large: whether the algorithm remembers earlier weights, and the write is more than twice as long as the last step.
        replaces: whether it is large, and no projection that only shrinks weights, as clipping, a mask and `max_norm` do.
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
    """Watches the row that the model shows, for algorithms whose state must follow a write to it.

    Args:
        shown: the row (1, d).
        sizes: of its parameters.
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
        """Measure a new step. It is recorded in several parts if the members change during it."""
        self.last_step = torch.zeros_like(self.last_step)

    def load_last_step(self, last_step: float) -> None:
        """Compare writes with the step before a state was saved."""
        self.last_step = torch.full_like(self.last_step, last_step)
        self._deferred.zero_()

    def keep_copies(self) -> None:
        """From now on, keep the row `before` a write. That takes a model's memory, so it is only for loops that write."""
        if self.before is None:
            self.before = self.shown.clone()

    def record_values(self, stepped: bool) -> None:
        """Accept the present values."""
        new = sketch(self.shown)
        if self.remembers:
            self._magnitudes = _measure_blocks(self.shown)
            if stepped:
                self.last_step = self.last_step + (new - self._sketch).norm()
        self._sketch = new
        if self.before is not None:
            self.before.copy_(self.shown)

    def accept_write(self, write: Write) -> None:
        """Accept the present values, after the state has followed this write."""
        if write.late:
            self.found_late = True
            self._deferred.zero_()
        self.record_values(stepped=False)

    def defer_check(self) -> None:
        """Accept the present values without a wait for the device. The next `find_write` reports a large write among them."""
        new = sketch(self.shown)
        excess = _find_differences(new, self._sketch).norm().sub_(self.last_step, alpha=LARGE)
        self._sketch, self._deferred = new, torch.maximum(self._deferred, excess)

    def find_write(self, weights: Tensor) -> Write | None:
        """The write that has made these weights (1, d) of the recorded ones, if there was one."""
        differences = _find_differences(sketch(weights), self._sketch)
        measured = torch.stack([differences.norm(), self.last_step, self._deferred])
        length, last_step, deferred = measured.tolist()  # one wait for a device
        if deferred > 0:
            return Write(weights, torch.ones_like(weights, dtype=torch.bool), large=True, replaces=True, late=True)
        if not length:
            return None
        large = self.remembers and length > LARGE * last_step
        if not (large or self.derived):
            return Write(weights)
        width, changed = _block_width(weights.numel()), differences > 0
        blocks = weights.numel() // width
        columns = torch.cat([changed[:blocks].repeat_interleave(width), changed[blocks:]])[None]
        replaces = large and not self._only_shrinks(weights, columns)
        before = None if self.before is None else self.before.clone()
        return Write(weights.clone() if self.derived else weights, columns, large, replaces, before)

    def _only_shrinks(self, weights: Tensor, columns: Tensor) -> bool:
        """Whether no number has grown or changed its sign. To set a whole parameter to zero is to initialise it, though."""
        new, old = _measure_blocks(weights), self._magnitudes
        if (new * (new - old) > 16 * torch.finfo(old.dtype).eps * old.square()).any():
            return False
        pieces = zip(weights[0].split(self.sizes), columns[0].split(self.sizes))
        return not any(len(piece) > 1 and changed.all() and not piece.any() for piece, changed in pieces)


@torch.no_grad()
def apply_write(algorithm: Algorithm, state: State, write: Write, in_flight: bool = False) -> str:
    """Change a state of one worker in place, so that it continues from the written weights.

    Args:
        in_flight: whether a message of the former weights is yet to be received.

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
        return (
            f"The loop has written to the weights, but {name} computes them from its state, so that is lost. {RESTART}"
        )
    if not write.large:
        return ""
    large = "The loop has changed the weights by much more than a step."
    if not write.replaces:
        return (
            f"{large} None has grown, so {name} takes that for a projection (clipping, a mask, max_norm) and counts it as "
            f"local progress, which its momentum amplifies. That is right if the loop repeats it after each step. {RESTART}"
        )
    if not algorithm.anchors or (in_flight and algorithm.averages_all):  # that average is of the former weights
        return f"{large} {name} counts that as local progress, so it may amplify or dilute the change. {RESTART}"
    assert write.columns is not None
    for anchor in (getattr(state, leaf) for leaf in algorithm.anchors):  # it may be in host memory
        torch.where(write.columns.to(anchor.device), write.weights.to(anchor.device), anchor, out=anchor)
    return (
        f"{large} {name} takes them for loaded weights, and has moved the earlier weights that it remembers along. That is right "
        f"if every rank loads the same. {RESTART}"
    )


def _assign_weights(algorithm: Algorithm, state: State, weights: Tensor) -> bool:
    """Make the state's model these weights (1, d). False if it is computed from the state in an unknown way."""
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
