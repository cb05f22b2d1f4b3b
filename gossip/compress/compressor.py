"""The interface of compressors, functions from rows to payloads that state their largest error; and their common checks."""

from __future__ import annotations

from abc import abstractmethod
from dataclasses import is_dataclass
from functools import partial
from typing import Any, Protocol

from torch import Tensor

from gossip.compress.on_host import compress_on_host
from gossip.network.block import Block
from gossip.network.payload import Payload
from graphs.numbers import NUMBER

# Up to this many numbers, launching kernels for a layer and waiting for them costs an accelerator more than copying the layer.
SMALL_LAYER = 1 << 19


class Compressor(Protocol):
    """The interface of a compressor: it maps vectors (m, d) to a `Payload`. `key` (m,) int64 seeds each row, see `gossip.rng`.

    A contraction has E‖C(x) − x‖² ≤ (1 − δ) ‖x‖²; `delta(d)` states δ for rows of d numbers. An unbiased compressor has
    E C(x) = x and E‖C(x) − x‖² ≤ ω ‖x‖². A compressor is a frozen dataclass with these two methods. It may also have:

    * `gamma`: a consensus step size to start from in CHOCO, stable on a ring of 25 by measurement.
    * `unbiased`, `lossless`: whether E C(x) = x, and whether C(x) = x; `omega(d)`: ω.
    * `counts`: whether the size of a message depends on the number of earlier ones.
    * `kept(d)`: how many numbers of a row are sent unchanged. They are the first part of the payload, its `values`.
    * `memory(x)`: what it remembers between messages, see `memory_of`.
    * `surrogate(d)`: what the probe of γ runs in its place, see `gossip.compress.surrogate`.
    * `bind(layout)`: the compressor for the parameters of a model; `shaped(a, b)`: for matrices of a × b.
    """

    def __call__(self, x: Tensor, key: Tensor | None = None) -> Payload:
        """Compress each row."""
        ...

    def delta(self, d: int) -> float:
        """The contraction constant δ in (0, 1] for every row of d numbers; 0 or negative if there is none."""
        ...


def unbiased(compressor: Any) -> bool:
    """Whether E C(x) = x, by the attribute `unbiased`; else whether all inner compressors are unbiased, or ω is stated.

    >>> import gossip
    >>> unbiased(gossip.QSGD()), unbiased(gossip.QSGD(rescaled=True)), unbiased(gossip.Compose(gossip.TopK(), gossip.QSGD()))
    (True, False, False)
    """
    inner = made_of(compressor)
    return getattr(compressor, "unbiased", all(map(unbiased, inner)) if inner else hasattr(compressor, "omega"))


def refuse_biased(compressor: Any, algorithm: str) -> None:
    """Raise `ValueError` unless E C(x) = x, for an algorithm that needs it."""
    if not unbiased(compressor):
        raise ValueError(
            f"compressor={compressor!r} is biased. {algorithm} needs E C(x) = x, else it diverges. Use gossip.QSGD, LInf or "
            "StochasticRounding, without rescaled=True."
        )


def lossless(compressor: Any) -> bool:
    """Whether C(x) = x."""
    return getattr(compressor, "lossless", False)


def made_of(compressor: Any) -> list[Any]:
    """The inner compressors: the fields of a compressor that are compressors."""
    options = vars(compressor).values() if is_dataclass(compressor) else ()
    return [value for value in options if callable(value) and hasattr(value, "delta")]


def is_built_in(compressor: Any) -> bool:
    """Whether a compressor and all its inner ones are classes of this package, and no subclasses of a user."""
    return type(compressor).__module__.startswith("gossip.") and all(map(is_built_in, made_of(compressor)))


def refuse_classes(compressor: Any) -> None:
    """Raise `ValueError` if the compressor or an inner one is a class, as `TopK` without brackets, or cannot be called."""
    if isinstance(compressor, type) or not callable(compressor):
        raise ValueError(
            f"compressor={compressor!r} is no compressor. One is an instance. Pass gossip.TopK(0.01), or gossip.Identity()."
        )
    for inner in made_of(compressor):
        refuse_classes(inner)


def counting(compressor: Any) -> Any:
    """The compressor, or the inner one, whose message size depends on the number of earlier messages (`counts`), or None."""
    itself = compressor if getattr(compressor, "counts", False) else None
    return itself or next(filter(None, map(counting, made_of(compressor))), None)


def memory_of(compressor: Any, x: Tensor) -> Any:
    """The memory of a compressor for rows like x (m, d), leaves of the algorithm's state; None if it needs none.

    A compressor object never changes. If it must remember something (a warm start, the number of the message), its method
    `memory(x)` makes the memory, and `compressor(x, key, memory)` updates it in place. Without memory, each message is
    compressed like the first one.
    """
    return compressor.memory(x) if hasattr(compressor, "memory") else None


def compress(compressor: Any, x: Tensor, key: Tensor | None, memory: Any) -> Payload:
    """The payload of rows x (m, d), with the memory that `memory_of` made."""
    x = checked_rows(x)
    if not (x.is_cpu or x.is_meta) and _suits_host(compressor, x.shape[1]):
        return compress_on_host(partial(compress, compressor), x, key, memory)
    payload = compressor(x, key) if memory is None else compressor(x, key, memory)
    if not isinstance(payload, Payload):
        raise TypeError(
            f"{type(compressor).__name__} made a {type(payload).__name__}. A compressor makes a gossip.Payload, which says what "
            "travels (parts) and what is added (dense). See the example in docs/how-to/extend.md."
        )
    storage, parts = x.untyped_storage().data_ptr(), payload.parts()
    # the algorithm may overwrite x before the payload is read
    if any(part.untyped_storage().data_ptr() == storage for part in parts):
        return payload.like(tuple(part.clone() for part in parts))
    return payload


def _suits_host(compressor: Any, d: int) -> bool:
    """Whether rows of d numbers are better compressed in main memory: their layers are small, and have a coder on the host."""
    if not is_built_in(compressor):  # it may hold tensors on the device
        return False
    layers = [own for own, _ in compressor.layers(d)] if hasattr(compressor, "layers") else [compressor]
    return d <= SMALL_LAYER * len(layers) and any(map(_codes_on_host, layers)) and all(map(is_built_in, layers))


def _codes_on_host(compressor: Any) -> bool:
    return getattr(compressor, "_codes_on_host", False) or any(map(_codes_on_host, made_of(compressor)))


def checked_rows(x: Tensor) -> Tensor:
    """Rows (m, d) to compress, without their graph."""
    if not isinstance(x, Tensor) or x.ndim != 2 or not x.is_floating_point():
        kind = f"{tuple(x.shape)} of {x.dtype}" if isinstance(x, Tensor) else type(x).__name__
        raise ValueError(
            f"A compressor got {kind}. It takes rows (m, d) of floating-point numbers, a tensor. Pass one vector as x[None], "
            "and whole numbers as x.float()."
        )
    return x.detach()


def check_ratio(ratio: Any) -> None:
    """Raise `ValueError` unless the ratio, the fraction of coordinates that is kept, is in (0, 1]."""
    number = isinstance(ratio, NUMBER) and not isinstance(ratio, bool)  # NumPy's numbers, too
    if not number or not 0 < ratio <= 1:
        hint = f". To keep one coordinate in {ratio:g}, write {1 / ratio:g}" if number and ratio > 1 else ""
        raise ValueError(
            f"ratio={ratio!r} is not in (0, 1]. It is the fraction of coordinates that is kept, so 0.01 sends 1 %{hint}."
        )


def kept(ratio: float, d: int) -> int:
    """Coordinates kept of d: the nearest integer to ratio · d, at least 1 if there is any."""
    return min(d, max(1, round(ratio * d)))


class Indexed:
    """A payload that is decoded and summed through another one. List it before `Payload` among the base classes."""

    @abstractmethod
    def indexed(self) -> Payload:
        """The same numbers in a payload that has an index for every value."""

    def dense(self) -> Tensor:
        """(m, d): what the receiver adds."""
        return self.indexed().dense()

    def add_into(self, into: Tensor, block: Block, scale: float = 1.0) -> None:
        """into_i += scale · Σ_j block_ij · dense_j, in place."""
        self.indexed().add_into(into, block, scale)

    def add_to(self, into: Tensor, scale: float = 1.0) -> None:
        """into_i += scale · dense_i, in place."""
        self.indexed().add_to(into, scale)
