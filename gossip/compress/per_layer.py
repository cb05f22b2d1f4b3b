"""Per layer: a compressor applied to each parameter of a model separately, and another one for small parameters."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cache, cached_property
from itertools import groupby
from typing import Any, cast

import torch
from torch import Tensor

from gossip import rng
from gossip.compress.compressor import SMALL_LAYER, checked_rows, compress, memory_of
from gossip.compress.identity import Identity
from gossip.compress.stacks import Stack, compress_stacks, find_stacks, join_payloads, split_payload
from gossip.compress.surrogate import Surrogate, surrogate_of
from gossip.compress.topk import TopK
from gossip.network.block import Block
from gossip.network.payload import Dense, NotFinite, Payload
from gossip.state.layout import Layout


class Layered(ABC):
    """Compresses consecutive layers of a row separately. An accelerator takes equal layers together, with the same result."""

    @abstractmethod
    def layers(self, d: int) -> list[tuple[Any, int]]:
        """The compressor and the size of each layer, in the order of the row."""

    def memory(self, x: Tensor) -> Any:
        """The memory of each layer; None if no layer has any."""
        layers = self.layers(x.shape[1])
        memories = tuple(memory_of(c, piece) for (c, _), piece in zip(layers, x.split([s for _, s in layers], 1)))
        return None if all(kept is None for kept in memories) else memories

    def __call__(self, x: Tensor, key: Tensor | None = None, memory: Any = None) -> Layers:
        """Compress each row of (m, d); `key` (m,) is required if the compressor is random."""
        layers = self.layers(x.shape[1])
        sizes = tuple(size for _, size in layers)
        pieces = checked_rows(x).split(sizes, 1)
        keys = [None if key is None else rng.key(number, "layer", key) for number in range(len(layers))]
        memories = memory or [None] * len(layers)
        if len(x) and not (x.is_cpu or x.is_meta):
            stacks = find_stacks(layers)
            with suppress(NotFinite):  # it names a row of a stack, so the loop below finds the worker's
                return StackedLayers.of(stacks, compress_stacks(stacks, pieces, keys, memories), sizes)
        compressors = [compressor for compressor, _ in layers]
        return Layers(tuple(map(compress, compressors, pieces, keys, memories)), sizes)


@dataclass(frozen=True)
class PerLayer(Layered):
    """Applies a compressor to each layer separately.

    C(x) = (C(x₁), …, C(x_L)), x_l the parameters of layer l; small layers are compressed by `small`.

    Applied to the whole model, top-k may send nothing of some layer. Applied per layer, it sends a share of each. δ is the
    smallest and ω the largest of all layers. A compressor with a method `shaped(a, b)`, such as `LowRank`, gets each parameter as
    a matrix (first axis × all others), and vectors then count as small.

    Args:
        compressor: the compressor for each layer.
        small: the compressor for parameters of fewer than `below` numbers.
        below: parameters with fewer numbers than this count as small.
        layout: a `gossip.Layout` or the parameters' shapes; if None, the trainer and `wrap` fill in the model's. Without
            a layout, the row is one layer.

    >>> import torch
    >>> q = PerLayer(TopK(0.25), below=3, layout=[(2, 2), (2,), (2, 2)])(torch.arange(1.0, 11)[None])
    >>> q.dense()
    tensor([[ 0.,  0.,  0.,  4.,  5.,  6.,  0.,  0.,  0., 10.]])
    """

    compressor: Any = TopK()
    small: Any = Identity()
    below: int = 0
    layout: Layout | Sequence[Sequence[int]] | None = None

    def bind(self, layout: Layout) -> PerLayer:
        """The same compressor for the parameters of a model, unless it already has a layout."""
        return self if self.layout is not None else replace(self, layout=layout)

    @property
    def shapes(self) -> tuple[tuple[int, ...], ...] | None:
        """The shapes of the parameters, or None."""
        shapes = self.layout.shapes if isinstance(self.layout, Layout) else self.layout
        return None if shapes is None else tuple(tuple(s) for s in shapes)

    def layers(self, d: int) -> list[tuple[Any, int]]:
        """The compressor and the size of each parameter, in the order of the row."""
        shapes = self.shapes or ((d,),)
        if sum(map(math.prod, shapes)) != d:
            raise ValueError(
                f"A row of {d} numbers does not fit the layout of {sum(map(math.prod, shapes))} numbers in {len(shapes)} "
                "parameters. PerLayer needs the layout of this model. Pass layout=gossip.Layout.of(model)."
            )
        needs_matrix = hasattr(self.compressor, "shaped")
        shaped = cache(lambda a, b: self.compressor.shaped(a, b))  # layers with the same compressor can be stacked
        result = []
        for shape in shapes:
            size = math.prod(shape)
            if not size or size < self.below or needs_matrix and self.shapes and len(shape) < 2:
                result.append((self.small, size))
            elif needs_matrix and len(shape) >= 2:
                result.append((shaped(shape[0], size // shape[0]), size))
            else:
                result.append((self.compressor, size))
        return result

    @property
    def gamma(self) -> float:
        """The default consensus step size γ: the smallest of all layers, or without a layout the smaller of both compressors."""
        if not self.shapes:
            return min(self.compressor.gamma, self.small.gamma)
        return min(compressor.gamma for compressor, _ in self.layers(sum(map(math.prod, self.shapes))))

    def surrogate(self, d: int) -> Surrogate:
        """The compressor that `gossip.probe` runs: that of the layer with the largest compression error."""
        layers = [(c, size) for c, size in self.layers(d) if c != self.small] or [(self.small, d)]
        return surrogate_of(*min(layers, key=lambda layer: layer[0].delta(layer[1])))

    def omega(self, d: int) -> float:
        """The largest ω, if all are unbiased."""
        return max(c.omega(size) for c, size in self.layers(d))

    def delta(self, d: int) -> float:
        """The smallest δ."""
        return min(c.delta(size) for c, size in self.layers(d))


@dataclass(frozen=True)
class Layers(Payload):
    """One payload per layer, in order. The last part holds the bytes of all layers with a variable length, without gaps."""

    layers: tuple[Payload, ...]
    sizes: tuple[int, ...]

    @cached_property
    def varied(self) -> tuple[Tensor | None, ...]:
        """The number of bytes in use of each layer's last part; None if all are."""
        return tuple(layer.used for layer in self.layers)

    def parts(self) -> tuple[Tensor, ...]:
        fixed, tails = [], []
        for layer, used in zip(self.layers, self.varied):
            *others, last = layer.parts()
            fixed += others if used is not None else [*others, last]
            tails += [(last, used.tolist())] if used is not None else []
        if not tails:
            return tuple(fixed)
        data = torch.cat([last for last, _ in tails], 1).zero_()
        for i, row in enumerate(data):
            filled = torch.cat([last[i, : sizes[i]] for last, sizes in tails])
            row[: len(filled)] = filled
        return *fixed, data

    @property
    def used(self) -> Tensor | None:
        varied = [used for used in self.varied if used is not None]
        return torch.stack(varied).sum(0) if varied else None

    def like(self, parts: tuple[Tensor, ...]) -> Layers:
        layers, start, offsets = [], 0, [0] * len(parts[-1])
        for layer, used in zip(self.layers, self.varied):
            pattern = layer.parts()
            layer_parts = parts[start : (start := start + len(pattern) - (used is not None))]
            if used is not None:
                layer_parts = *layer_parts, parts[-1].new_zeros(len(offsets), pattern[-1].shape[1])
                for i, size in enumerate(cast("Tensor", layer.like(layer_parts).used).tolist()):
                    layer_parts[-1][i, :size] = parts[-1][i, offsets[i] : offsets[i] + size]
                    offsets[i] += size
            layers.append(layer.like(layer_parts))
        return Layers(tuple(layers), self.sizes)

    def dense(self) -> Tensor:
        first = self.layers[0].dense()
        rows = first.new_empty((len(first), sum(self.sizes)))
        for layer, piece in zip(self.layers, rows.split(self.sizes, 1)):
            piece.copy_(layer.dense())
        return rows

    def add_into(self, into: Tensor, block: Block, scale: float = 1.0) -> None:
        for layer, piece in zip(self.layers, into.split(self.sizes, 1)):
            layer.add_into(piece, block, scale)

    def add_to(self, into: Tensor, scale: float = 1.0) -> None:
        for layer, piece in zip(self.layers, into.split(self.sizes, 1)):
            layer.add_to(piece, scale)


@dataclass(frozen=True)
class StackedLayers(Layers):
    """The same message on an accelerator, which decodes each stack at once. The sender knows the payloads of the stacks."""

    stacks: Sequence[Stack]
    known_stacks: tuple[Payload, ...] | None = None

    @classmethod
    def of(cls, stacks: Sequence[Stack], payloads: tuple[Payload, ...], sizes: tuple[int, ...]) -> StackedLayers:
        """The message with these payloads of its stacks."""
        layers: dict[int, Payload] = {}
        for stack, payload in zip(stacks, payloads):
            layers.update(zip(stack.numbers, split_payload(payload, len(stack.numbers))))
        return cls(tuple(layers[number] for number in range(len(sizes))), sizes, stacks, payloads)

    def like(self, parts: tuple[Tensor, ...]) -> StackedLayers:
        return StackedLayers(super().like(parts).layers, self.sizes, self.stacks)

    @cached_property
    def _runs(self) -> list[tuple[slice, Payload]]:
        """Consecutive columns and their payload: that of a large layer, or the decompressed rows of all small ones in between."""
        payloads = self.known_stacks or [join_payloads([self.layers[n] for n in s.numbers]) for s in self.stacks]
        decoded: dict[int, Tensor] = {}
        for stack, payload in zip(self.stacks, payloads):
            if stack.size <= SMALL_LAYER:
                decoded.update(zip(stack.numbers, payload.dense().chunk(len(stack.numbers))))
        runs, stop = [], 0
        for is_small, run in groupby(range(len(self.sizes)), decoded.__contains__):
            if is_small:
                rows = torch.cat([decoded[number] for number in run], 1)
                parts = [(Dense(rows), rows.shape[1])]
            else:
                parts = [(self.layers[number], self.sizes[number]) for number in run]
            for payload, size in parts:
                stop += size
                runs.append((slice(stop - size, stop), payload))
        return runs

    def dense(self) -> Tensor:
        return torch.cat([payload.dense() for _, payload in self._runs], 1)

    def add_into(self, into: Tensor, block: Block, scale: float = 1.0) -> None:
        for columns, payload in self._runs:
            payload.add_into(into[:, columns], block, scale)

    def add_to(self, into: Tensor, scale: float = 1.0) -> None:
        for columns, payload in self._runs:
            payload.add_to(into[:, columns], scale)
