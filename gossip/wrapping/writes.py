"""Finds writes to the weights between two steps. It compares values, as a write through `p.data` leaves no other trace."""

from functools import lru_cache
from typing import NamedTuple

import torch
from torch import Tensor

EXACT = 4096  # a tensor of up to this many numbers is its own sketch
BLOCK = 1024  # the most numbers for one entry of a sketch
LARGE = 2  # steps; a longer write is large. It is more than 1, as a sketch only estimates lengths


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
    width = _width(len(x))
    blocks, rest = divmod(len(x), width)
    out = x.new_empty(blocks + rest)
    torch.mv(x[: blocks * width].view(blocks, width), _projection(width, x.dtype, x.device), out=out[:blocks])
    out[blocks:] = x[blocks * width :]
    return out


def _width(d: int) -> int:
    """The numbers for one entry of the sketch of d numbers."""
    return min(BLOCK, -(-d // EXACT))


@lru_cache(maxsize=256)
def _projection(width: int, dtype: torch.dtype, device: torch.device) -> Tensor:
    u = torch.rand(width, generator=torch.Generator().manual_seed(0), dtype=torch.float32, device="cpu") - 0.5
    weights = u + u.sign()  # none near zero, so every number counts
    return (weights / weights.square().mean().sqrt()).to(device, dtype)


def distance(new: Tensor, old: Tensor) -> Tensor:
    """‖new − old‖ of two sketches, without the entries that differ by rounding only, as after x += e and x −= e."""
    if new.shape != old.shape:
        return new.new_full((), torch.inf)
    return _differences(new, old).norm()


def _differences(new: Tensor, old: Tensor) -> Tensor:
    change, size = (new - old).abs(), old.abs()
    rounding = 16 * torch.finfo(old.dtype).eps * (size + size.mean())
    return torch.where(change > rounding, change, 0)


def _magnitudes(row: Tensor) -> Tensor:
    """The first number and the norm of each block of a row. A write that only shrinks numbers shrinks all of these."""
    x, width = row.reshape(-1), _width(row.numel())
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
        late: whether local steps have followed it, see `Writes.defer`. It then stands for all changes since the last exchange.
    """

    weights: Tensor
    columns: Tensor | None = None
    large: bool = False
    replaces: bool = False
    before: Tensor | None = None
    late: bool = False


class Writes:
    """Watches the row that the model shows, where a write to it needs more than that; see `gossip.wrapping.following`.

    Args:
        shown: the row (1, d).
        sizes: of its parameters.
        derived: whether the model is computed from the state: x / w of push-sum, or the snapshot of the live clock.
        remembers: whether the state holds earlier weights, as in DiLoCo and DecentLaM.

    Attributes:
        before: the row before any write, after `keep_copies`.
        found_late: whether a write was ever accepted late. Such a loop is checked before each step from then on.

    >>> row = torch.tensor([[1.0, -2.0, 3.0]])
    >>> writes = Writes(row, (3,), derived=False, remembers=True)
    >>> writes.find(row), writes.find(row.clamp(-1, 1)).replaces, writes.find(row + 1).replaces
    (None, False, True)
    """

    def __init__(self, shown: Tensor, sizes: tuple[int, ...], derived: bool, remembers: bool) -> None:
        self.shown, self.sizes, self.derived, self.remembers = shown, sizes, derived, remembers
        self.last_step = shown.new_zeros(())
        self.before: Tensor | None = None
        self.found_late = False
        self._deferred = shown.new_zeros(())  # above 0 after a large write that `find` has yet to report
        self.note(stepped=False)

    def begin_step(self) -> None:
        """Measure a new step. It is noted in several parts if the members change during it."""
        self.last_step = torch.zeros_like(self.last_step)

    def resume(self, last_step: float) -> None:
        """Compare writes with the step before a state was saved."""
        self.last_step = torch.full_like(self.last_step, last_step)
        self._deferred.zero_()

    def keep_copies(self) -> None:
        """From now on, keep the row `before` a write. That takes a model's memory, so it is only for loops that write."""
        if self.before is None:
            self.before = self.shown.clone()

    def note(self, stepped: bool) -> None:
        """Accept the present values."""
        new = sketch(self.shown)
        if self.remembers:
            self._magnitudes = _magnitudes(self.shown)
            if stepped:
                self.last_step = self.last_step + (new - self._sketch).norm()
        self._sketch = new
        if self.before is not None:
            self.before.copy_(self.shown)

    def accept(self, write: Write) -> None:
        """Accept the present values, after the state has followed this write."""
        if write.late:
            self.found_late = True
            self._deferred.zero_()
        self.note(stepped=False)

    def defer(self) -> None:
        """Accept the present values without a wait for the device. If they hold a large write, the next `find` reports it."""
        new = sketch(self.shown)
        excess = _differences(new, self._sketch).norm().sub_(self.last_step, alpha=LARGE)
        self._sketch, self._deferred = new, torch.maximum(self._deferred, excess)

    def find(self, weights: Tensor) -> Write | None:
        """The write that has made these weights (1, d) of the noted ones, if there was one."""
        differences = _differences(sketch(weights), self._sketch)
        measured = torch.stack([differences.norm(), self.last_step, self._deferred])
        length, last_step, deferred = measured.tolist()  # one wait for a device
        if deferred > 0:
            return Write(weights, torch.ones_like(weights, dtype=torch.bool), large=True, replaces=True, late=True)
        if not length:
            return None
        large = self.remembers and length > LARGE * last_step
        if not (large or self.derived):
            return Write(weights)
        width, changed = _width(weights.numel()), differences > 0
        blocks = weights.numel() // width
        columns = torch.cat([changed[:blocks].repeat_interleave(width), changed[blocks:]])[None]
        replaces = large and not self._shrinks(weights, columns)
        before = None if self.before is None else self.before.clone()
        return Write(weights.clone() if self.derived else weights, columns, large, replaces, before)

    def _shrinks(self, weights: Tensor, columns: Tensor) -> bool:
        """Whether no number has grown or changed its sign. To set a whole parameter to zero is to initialise it, though."""
        new, old = _magnitudes(weights), self._magnitudes
        if (new * (new - old) > 16 * torch.finfo(old.dtype).eps * old.square()).any():
            return False
        pieces = zip(weights[0].split(self.sizes), columns[0].split(self.sizes))
        return not any(len(piece) > 1 and changed.all() and not piece.any() for piece, changed in pieces)
