"""Finds writes to the weights between two steps. It compares values, as a write through `p.data` leaves no other trace."""

from functools import lru_cache

import torch
from torch import Tensor

EXACT = 4096  # a tensor of up to this many numbers is its own sketch
BLOCK = 1024  # the most numbers for one entry of a sketch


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
    width = min(BLOCK, -(-len(x) // EXACT))
    blocks, rest = divmod(len(x), width)
    out = x.new_empty(blocks + rest)
    torch.mv(x[: blocks * width].view(blocks, width), _projection(width, x.dtype, x.device), out=out[:blocks])
    out[blocks:] = x[blocks * width :]
    return out


@lru_cache(maxsize=256)
def _projection(width: int, dtype: torch.dtype, device: torch.device) -> Tensor:
    u = torch.rand(width, generator=torch.Generator().manual_seed(0), dtype=torch.float32, device="cpu") - 0.5
    weights = u + u.sign()  # none near zero, so every number counts
    return (weights / weights.square().mean().sqrt()).to(device, dtype)


def distance(new: Tensor, old: Tensor) -> Tensor:
    """‖new − old‖ of two sketches, without the entries that differ by rounding only, as after x += e and x −= e."""
    if new.shape != old.shape:
        return new.new_full((), torch.inf)
    change, size = (new - old).abs(), old.abs()
    rounding = 16 * torch.finfo(old.dtype).eps * (size + size.mean())
    return torch.where(change > rounding, change, 0).norm()


class Writes:
    """Watches the row that the model shows, where the algorithm cannot continue from arbitrary weights.

    There are two such cases. If the model is derived from the state (x / w of push-sum, the snapshot of the live clock), any
    write would be lost. If the state remembers an earlier model (DiLoCo, DecentLaM), a write counts as progress and enters the
    momentum. That is right for a projection such as a clamp, which moves the weights no farther than the step before it, and
    wrong for loaded weights.

    Args:
        shown: the row (1, d).
        derived: whether it is the first case.
        algorithm: its name, for the error.
    """

    def __init__(self, shown: Tensor, derived: bool, algorithm: str) -> None:
        self.shown, self.derived, self.algorithm = shown, derived, algorithm
        self._sketch, self.last_step = sketch(shown), shown.new_zeros(())

    def begin_step(self) -> None:
        """Measure a new step. It is noted in several parts if the members change during it."""
        self.last_step = torch.zeros_like(self.last_step)

    def resume(self, last_step: float) -> None:
        """Allow the writes that were allowed when a state was saved."""
        if not self.derived:
            self.last_step = torch.full_like(self.last_step, last_step)

    def note(self, stepped: bool) -> None:
        """Accept the present values, which a step or another call of the optimizer has made."""
        new = sketch(self.shown)
        if stepped and not self.derived:
            self.last_step = self.last_step + (new - self._sketch).norm()
        self._sketch = new

    def found(self) -> bool:
        """Whether there was a write that the algorithm cannot continue from."""
        new = sketch(self.shown)
        if distance(new, self._sketch) > 2 * self.last_step:  # twice, as a sketch only estimates lengths
            return True
        self._sketch = new
        return False

    def refuse(self) -> None:
        """Raise `RuntimeError` after such a write. The weights stay as they were written."""
        if self.found():
            reason = (
                "Here the model is computed from the algorithm's state, so the write would be lost"
                if self.derived
                else f"{self.algorithm} remembers the previous weights, and would mistake the change for a very large step"
            )
            raise RuntimeError(
                f"The model was written to after wrap (load_state_dict, p.data.copy_). {reason}. To continue from the new "
                "weights, call gossip.average_(optimizer) on every rank (lockstep clock), or wrap again. Put a constraint into "
                "optimizer.inner.register_step_post_hook."
            )
