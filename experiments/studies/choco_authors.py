"""Where the code of CHOCO-SGD's authors (epfml/ChocoSGD) differs from this library: the parts of `study=choco_authors`."""

import math
from dataclasses import dataclass

import torch
from torch import Tensor

import gossip
from gossip import rng
from gossip.algorithms.choco import State
from gossip.compress.coding.codes import checked_key
from gossip.compress.compressor import checked_rows
from gossip.compress.qsgd import quantised
from gossip.compress.surrogate import Surrogate
from gossip.network.payload import Payload, refuse_in
from graphs.numbers import whole


@dataclass(frozen=True)
class Choco(gossip.Choco):
    """CHOCO-SGD whose public copies x̂ start at 0, and not at the common initial model."""

    def init(self, x: Tensor, net: gossip.Network) -> State:
        state = super().init(x, net)
        if not net.goes_on:
            state.hat.zero_()
        return state


def rounded_down(ratio: float, d: int) -> int:
    """k = max(1, ⌊ratio · d⌋). The authors give the share that is dropped, whose rounding error lowers some k by one.

    >>> rounded_down(0.01, 2560), rounded_down(0.1, 640), rounded_down(0.01, 16)
    (25, 63, 1)
    """
    return max(1, int(d * (1 - (1 - ratio))))


@dataclass(frozen=True)
class TopK(gossip.TopK):
    """Top-k with k rounded down."""

    def __call__(self, x: Tensor, key: Tensor | None = None) -> Payload:
        return gossip.TopK(self.delta(x.shape[1]), self.indices)(x, key)

    def kept(self, d: int) -> int:
        return rounded_down(self.ratio, d)

    def delta(self, d: int) -> float:
        return self.kept(d) / d


@dataclass(frozen=True)
class RandK(gossip.RandK):
    """Random-k with k rounded down."""

    def kept(self, d: int) -> int:
        return rounded_down(self.ratio, d)


@dataclass(frozen=True)
class Levels(Payload):
    """Signed whole numbers (m, d), and the value (m, 1) of the number 1."""

    codes: Tensor
    unit: Tensor

    def parts(self) -> tuple[Tensor, ...]:
        return self.codes, self.unit

    def like(self, parts: tuple[Tensor, ...]) -> "Levels":
        return Levels(*parts)

    def dense(self) -> Tensor:
        return self.codes * self.unit


@dataclass(frozen=True)
class QSGD:
    """QSGD with s = 2^bits − 1 levels on either side of zero and one norm, divided by τ = 1 + min(d / s², √d / s).

    The authors do not count the sign. A number is sent in bits + 1 bits up to 7 `bits`, in 16 up to 15, and else in 32.

    >>> q = QSGD(8)(torch.tensor([[3.0, -4.0]]), rng.key(0, "doc", torch.arange(1)))
    >>> q.dense().round(decimals=1), q.bits
    (tensor([[ 3., -4.]]), 64)
    """

    bits: int = 4

    def __post_init__(self) -> None:
        if whole("bits", self.bits, 1) > 16:
            raise ValueError(f"bits={self.bits} is above 16, the most in the authors' table. Give 2, 4, 8 or 16.")

    @property
    def levels(self) -> int:
        """s."""
        return 2**self.bits - 1

    def __call__(self, x: Tensor, key: Tensor | None = None) -> Payload:
        """Compress each row of (m, d); `key` (m,) is required."""
        x, s = checked_rows(x), self.levels
        key, delta = checked_key(key, x, "QSGD"), self.delta(x.shape[1])
        if self.bits < 8:
            return quantised(x, key, s, 2, shrink=1 / delta)
        refuse_in(x)
        unit = x.norm(dim=1, keepdim=True) / s
        codes = (
            (x / unit).nan_to_num_(0).add_(rng.uniform(key, x.shape[1], x.dtype).to(x.device)).floor_().clamp_(-s, s)
        )
        return Levels(codes.to(torch.int16 if self.bits < 16 else torch.int32), unit * delta)

    def delta(self, d: int) -> float:
        """δ = 1 / τ."""
        return 1 / (1 + min(d / self.levels**2, math.sqrt(d) / self.levels))

    def surrogate(self, d: int) -> Surrogate:
        """For `gamma=auto`: that of the library's QSGD, with at most its 127 levels. Fewer levels lose more, so γ errs low."""
        return gossip.QSGD(min(self.levels, 127), rescaled=True).surrogate(d)
