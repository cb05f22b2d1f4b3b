"""Low rank: a matrix projected on r directions by one power iteration (Vogels et al. 2019, PowerSGD, arXiv 1905.13727)."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

import torch
from torch import Tensor

from gossip import rng
from gossip.compress._hints import CompressorHints
from gossip.compress.coding.codes import checked_key
from gossip.compress.coding.screening import is_screened
from gossip.compress.compressor import checked_rows
from gossip.compress.surrogate import ROUNDS, Surrogate
from gossip.devices import upload
from gossip.network.block import Block
from gossip.network.payload import Payload, refuse_non_finite
from graphs.numbers import WHOLE


@dataclass(frozen=True)
class LowRank(CompressorHints):
    """Low-rank compression by one step of power iteration.

    C(M) = P Qᵀ, P = orth(M Q₀), Q = Mᵀ P, for the row as a matrix M (a × b): its projection on r directions.

    ‖C(M) − M‖² = ‖M‖² − ‖Pᵀ M‖². From a Gaussian start Q₀ it is a contraction with δ = min(1, r / min(a, b)) on average,
    with equality if all singular values are equal. The next message starts from this Q, the memory in the algorithm's
    state. So P approaches the leading singular directions if M changes slowly. A direction that has become zero is drawn
    again. A message is r (a + b) numbers. Use it inside `PerLayer`, which gives each weight its shape and sends vectors
    unchanged. Without `PerLayer`, the row is padded and reshaped to a nearly square matrix.

    Args:
        rank: r ≥ 1.
        shape: (a, b), where a · b is the length of the row; None for a nearly square matrix.

    Raises:
        ValueError: a row holds NaN or an infinity, and the message names it; or there is neither a key nor a memory to
            start from.

    >>> M = torch.outer(torch.arange(1.0, 4), torch.arange(1.0, 5)).view(1, 12)
    >>> q = LowRank(1, shape=(3, 4))(M, rng.key(0, "doc", torch.arange(1)))
    >>> torch.allclose(q.dense(), M), q.bits
    (True, 224)
    """

    rank: int = 2
    shape: tuple[int, int] | None = None

    def __post_init__(self) -> None:
        if not isinstance(self.rank, WHOLE) or self.rank < 1:
            raise ValueError(f"rank must be an integer >= 1, got {self.rank!r}")

    def matrix(self, d: int) -> tuple[int, int, int]:
        """Return the shape and the rank (a, b, r) of the matrix that a row of d elements is compressed as."""
        if self.shape:
            a, b = self.shape
            if a * b != d:
                raise ValueError(
                    f"shape={self.shape} has {a * b} elements, but the input vector has {d}. Use shape=None to infer a shape."
                )
        elif d:
            a = math.isqrt(d - 1) + 1
            b = -(-d // a)
        else:
            a = b = 0
        return a, b, min(self.rank, a, b)

    def memory(self, x: Tensor) -> Tensor:
        """Return the initial Q (m, b, r) of the power iteration. It is zero, and zero columns are drawn at random when used."""
        _, b, r = self.matrix(x.shape[1])
        return x.new_zeros((len(x), b, r), dtype=_working_dtype(x))

    def __call__(self, x: Tensor, key: Tensor | None = None, memory: Tensor | None = None) -> Factors:
        """Compress each row of (m, d). `key` (m,) seeds the start of the power iteration where the memory has none."""
        x = checked_rows(x)
        m, d = x.shape
        a, b, r = self.matrix(d)
        M = x.to(_working_dtype(x))
        if a * b > d:
            M = torch.nn.functional.pad(M, (0, a * b - d))
        M = M.reshape(m, a, b)

        # Q₀ is the Q of the previous message. Its zero columns are drawn at random.
        Q = self.memory(x) if memory is None else memory
        zero = Q.square().sum(1, keepdim=True) == 0
        # On an accelerator, always drawing is cheaper than a sync.
        if (is_screened() and key is not None) or zero.any():
            key = upload(checked_key(key, x, "LowRank"), x.device)
            Q = torch.where(zero, rng.normal(key, b * r, M.dtype).view(m, b, r), Q)

        P = orthonormal(M @ Q)  # P = orth(M Q₀)
        Q = M.mT @ P  # Q = Mᵀ P
        Q_sent = Q.to(x.dtype)
        if not is_screened():
            refuse_non_finite(Q_sent.isfinite().flatten(1).all(1))
        if memory is not None:
            memory.copy_(_normalize_columns(Q))  # the next Q₀
        return Factors(P.to(x.dtype), Q_sent, d)

    @property
    def gamma(self) -> float:
        """The default consensus step size γ: 0.02 r, or 2.56 r / min(a, b) if both sides are above 128.

        Gossip on Gaussian matrices is stable up to about 3 r / min(a, b).
        """
        side = min(self.shape) if self.shape else 128
        return min(1.0, 2.56 * self.rank / max(128, side))

    def shaped(self, a: int, b: int) -> LowRank:
        """Return a copy of this compressor for a × b matrices."""
        return replace(self, shape=(a, b))

    def surrogate(self, d: int) -> Surrogate:
        """Return the stand-in that `gossip.probe` runs, on square matrices with sides up to 128 and for fewer rounds."""
        a, b, _ = self.matrix(d)
        side = min(128, a, b)
        plain = self.shaped(side, side)
        size = side * side
        if a * b > d:  # padding leaves the last row of the matrix incomplete, which needs a smaller γ
            plain = self
            size = d if max(a, b) <= side + 1 else side * side - side // 2
        return Surrogate(plain, size, ROUNDS // 2, ROUNDS // 8)

    def delta(self, d: int) -> float:
        """δ = r / min(a, b), for a Gaussian start."""
        a, b, r = self.matrix(d)
        return r / min(a, b)


def orthonormal(P: Tensor) -> Tensor:
    """Orthonormalize the columns of P (m, a, r) by Gram–Schmidt, done twice. Dependent columns become zero.

    >>> P = orthonormal(torch.tensor([[[2.0, 2.0], [0.0, 0.0], [0.0, 0.0]]]))
    >>> P[0].T.tolist()
    [[1.0, 0.0, 0.0], [0.0, 0.0, 0.0]]
    """
    P = _normalize_columns(P)
    for i in range(P.shape[2]):
        p = P[:, :, i : i + 1]
        earlier = P[:, :, :i]
        for _ in range(2 if i else 0):
            p = p - earlier @ (earlier.mT @ p)  # removes the components along the earlier columns
        norm = torch.linalg.vector_norm(p, dim=1, keepdim=True)
        P[:, :, i : i + 1] = torch.where(norm > 8 * torch.finfo(P.dtype).eps, p / norm.clamp(min=1e-30), 0)
    return P


def directions(p: Tensor, spare: Tensor) -> Tensor:
    """Orthonormalize the columns of p (…, b, r). A column that nearly depends on earlier ones is replaced by a spare one.

    Both ends of an edge compute this, and normalised rounding errors would differ between them. `spare` has the shape of p,
    or is one matrix (b, r) for all.

    >>> directions(torch.tensor([[3.0, 6.0], [0.0, 0.0]]), torch.ones(2, 2)).tolist()
    [[1.0, 0.0], [0.0, 1.0]]
    """
    basis = torch.zeros_like(p)
    for i in range(p.shape[-1]):
        column = p[..., i : i + 1]
        remainder = column - basis @ (basis.mT @ column)  # Gram–Schmidt; the later columns of the basis are still 0
        dependent = remainder.norm(dim=-2, keepdim=True) <= 1e-3 * column.norm(dim=-2, keepdim=True)
        remainder = torch.where(dependent, spare[..., i : i + 1], remainder)
        remainder = remainder - basis @ (basis.mT @ remainder)  # again, for the spare column and for rounding errors
        basis[..., i : i + 1] = remainder / remainder.norm(dim=-2, keepdim=True)
    return basis


def _normalize_columns(P: Tensor) -> Tensor:
    """Divide each column by its norm, without under- or overflow. Zero columns stay zero, and NaN stays NaN."""
    if not P.numel():
        return P
    P = P / P.abs().amax(1, keepdim=True).masked_fill_(P.abs().amax(1, keepdim=True) == 0, 1)
    return P / torch.linalg.vector_norm(P, dim=1, keepdim=True).clamp_(min=1e-30)


def _working_dtype(x: Tensor) -> torch.dtype:
    return torch.float32 if x.element_size() < 4 else x.dtype


@dataclass(frozen=True)
class Factors(Payload):
    """The payload of `LowRank`: the factors P (m, a, r) and Q (m, b, r). A row is the first d elements of P Qᵀ."""

    P: Tensor
    Q: Tensor
    d: int

    def parts(self) -> tuple[Tensor, ...]:
        return self.P, self.Q

    def like(self, parts: tuple[Tensor, ...]) -> Factors:
        return Factors(*parts, d=self.d)

    def dense(self) -> Tensor:
        return (self.P @ self.Q.mT).flatten(1)[:, : self.d].contiguous()

    def add_into(self, into: Tensor, block: Block, scale: float = 1.0) -> None:
        for i, j, weight in zip(block.dst.tolist(), block.src.tolist(), block.weight.tolist()):
            self._add(into[i], j, weight * scale)

    def add_to(self, into: Tensor, scale: float = 1.0) -> None:
        for i in range(len(into)):
            self._add(into[i], i, scale)

    def _add(self, row: Tensor, j: int, weight: float) -> None:
        """Add weight · P_j Q_jᵀ to a flat vector, in place. The last row of the matrix may be incomplete."""
        P = self.P[j]
        Q = self.Q[j]
        full_rows, rest = divmod(self.d, max(1, len(Q)))
        row[: self.d - rest].view(full_rows, len(Q)).addmm_(P[:full_rows], Q.T, alpha=weight)
        if rest:
            row[self.d - rest :].addmv_(Q[:rest], P[full_rows], alpha=weight)
