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
from gossip.compress._hints import CompressorHints
from gossip.compress.compressor import SMALL_LAYER, checked_rows, compress, memory_of
from gossip.compress.identity import Identity
from gossip.compress.stacks import Stack, compress_stacks, find_stacks, join_payloads, split_payload
from gossip.compress.surrogate import Surrogate, surrogate_of
from gossip.compress.topk import TopK
from gossip.network.block import Block
from gossip.network.payload import Dense, NotFinite, Payload
from gossip.state.layout import Layout


class Layered(ABC):
    """Base class for compressors that treat each layer of a row separately.

    On an accelerator, layers with the same size and compressor are batched, which gives the same result.
    """

    @abstractmethod
    def layers(self, d: int) -> list[tuple[Any, int]]:
        """Return the compressor and the size of each layer, in their order in a row of d elements."""

    def memory(self, x: Tensor) -> Any:
        """Return the initial memory of each layer's compressor, or None if none of them needs memory."""
        layers = self.layers(x.shape[1])
        pieces = x.split([size for _, size in layers], 1)
        memories = tuple(memory_of(compressor, piece) for (compressor, _), piece in zip(layers, pieces))
        return None if all(memory is None for memory in memories) else memories

    def __call__(self, x: Tensor, key: Tensor | None = None, memory: Any = None) -> Layers:
        """Compress each row of (m, d); `key` (m,) is required if the compressor is random."""
        layers = self.layers(x.shape[1])
        sizes = tuple(size for _, size in layers)
        pieces = checked_rows(x).split(sizes, 1)
        keys = [None if key is None else rng.key(number, "layer", key) for number in range(len(layers))]
        memories = memory or [None] * len(layers)
        if len(x) and not (x.is_cpu or x.is_meta):
            stacks = find_stacks(layers)
            # This error would name a row of a stack. The unbatched code below raises it again with the worker's row.
            with suppress(NotFinite):
                return StackedLayers.of(stacks, compress_stacks(stacks, pieces, keys, memories), sizes)
        compressors = [compressor for compressor, _ in layers]
        return Layers(tuple(map(compress, compressors, pieces, keys, memories)), sizes)


@dataclass(frozen=True)
class PerLayer(Layered, CompressorHints):
    """Applies a compressor to each layer separately.

    C(x) = (C(x₁), …, C(x_L)), x_l the parameters of layer l; small layers are compressed by `small`.

    Applied to the whole model, top-k may send nothing of some layer. Applied per layer, it sends a part of each. δ is the
    smallest and ω the largest of all layers. A compressor with a method `shaped(a, b)`, such as `LowRank`, gets each parameter as
    a matrix (first axis × all others), and vectors then count as small.

    A GPU compresses all layers of one size together, unless they have more than 524,288 parameters. The messages stay the same,
    and the number of kernels grows with the number of sizes, which is 13 for the 65 tensors of ResNet-20. Your own compressor
    receives such layers as the rows of one tensor, so it must treat each row independently. `gossip.testing.check_compressor`
    tests that.

    The host waits for the GPU once per message, to check that it is finite. `Threshold` and `RangeCoded` use that wait to copy
    their input to main memory. If their layers average more than 524,288 parameters, they wait for each layer, and `Threshold`
    for each worker. The host also waits for each affected layer size in these cases:

    - The parameters are in float16, or a layer's largest magnitude is above 2²⁰, or below 2⁻²⁷ but not zero.
    - Your own compressor reads a value from the GPU, or calls a built-in compressor.
    - `RandK` decodes a layer of more than 4,096 parameters from another process.

    Args:
        compressor: the compressor for each layer.
        small: the compressor for parameters with fewer than `below` elements.
        below: parameters with fewer elements than this count as small.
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
        """Return a copy that uses the layout of a model. A compressor that already has a layout is returned unchanged."""
        return self if self.layout is not None else replace(self, layout=layout)

    @property
    def shapes(self) -> tuple[tuple[int, ...], ...] | None:
        """The shapes of the parameters, or None."""
        shapes = self.layout.shapes if isinstance(self.layout, Layout) else self.layout
        return None if shapes is None else tuple(tuple(s) for s in shapes)

    def layers(self, d: int) -> list[tuple[Any, int]]:
        """Return the compressor and the size of each parameter, in their order in a row of d elements."""
        shapes = self.shapes or ((d,),)
        total = sum(map(math.prod, shapes))
        if total != d:
            raise ValueError(
                f"The input vector has {d} elements, but the layout of PerLayer has {total} elements in {len(shapes)} "
                "parameters. Pass layout=gossip.Layout.of(model) for this model."
            )
        needs_matrix = hasattr(self.compressor, "shaped")
        shaped = cache(lambda a, b: self.compressor.shaped(a, b))  # layers with the same compressor can be stacked
        result = []
        for shape in shapes:
            size = math.prod(shape)
            if not size or size < self.below or (needs_matrix and self.shapes and len(shape) < 2):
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
        """Return the stand-in that `gossip.probe` runs, which is that of the layer with the largest compression error."""
        layers = [(compressor, size) for compressor, size in self.layers(d) if compressor != self.small]
        if not layers:
            layers = [(self.small, d)]
        compressor, size = min(layers, key=lambda layer: layer[0].delta(layer[1]))
        return surrogate_of(compressor, size)

    def omega(self, d: int) -> float:
        """Return the largest ω of all layers. Their compressors must be unbiased."""
        return max(compressor.omega(size) for compressor, size in self.layers(d))

    def delta(self, d: int) -> float:
        """Return the smallest δ of all layers."""
        return min(compressor.delta(size) for compressor, size in self.layers(d))


@dataclass(frozen=True)
class Layers(Payload):
    """A payload that consists of one payload per layer. Its last part concatenates the bytes of all variable-length layers."""

    layers: tuple[Payload, ...]
    sizes: tuple[int, ...]

    @cached_property
    def varied(self) -> tuple[Tensor | None, ...]:
        """For each layer, how many bytes of its last part are used in each row, or None if the layer has a fixed length."""
        return tuple(layer.used for layer in self.layers)

    def parts(self) -> tuple[Tensor, ...]:
        """Return the layers' parts of fixed length, then one part with the used bytes of all others, if there are any."""
        fixed = []
        tails = []
        for layer, used in zip(self.layers, self.varied):
            *others, last = layer.parts()
            fixed += others
            if used is None:
                fixed.append(last)
            else:
                tails.append((last, used.tolist()))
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
        """Split the parts among the layers, which undoes `parts`."""
        layers = []
        start = 0
        offsets = [0] * len(parts[-1])
        for layer, used in zip(self.layers, self.varied):
            pattern = layer.parts()
            fixed_count = len(pattern) if used is None else len(pattern) - 1
            layer_parts = parts[start : start + fixed_count]
            start += fixed_count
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
    """`Layers` for an accelerator, which decodes each stack of equal layers at once. Only the sender has `known_stacks`."""

    stacks: Sequence[Stack]
    known_stacks: tuple[Payload, ...] | None = None

    @classmethod
    def of(cls, stacks: Sequence[Stack], payloads: tuple[Payload, ...], sizes: tuple[int, ...]) -> StackedLayers:
        """Build the message from the payload of each stack."""
        layers: dict[int, Payload] = {}
        for stack, payload in zip(stacks, payloads):
            layers.update(zip(stack.numbers, split_payload(payload, len(stack.numbers))))
        return cls(tuple(layers[number] for number in range(len(sizes))), sizes, stacks, payloads)

    def like(self, parts: tuple[Tensor, ...]) -> StackedLayers:
        return StackedLayers(super().like(parts).layers, self.sizes, self.stacks)

    @cached_property
    def _runs(self) -> list[tuple[slice, Payload]]:
        """Column ranges with their payloads. A large layer keeps its payload, and adjacent small layers share a dense one."""
        payloads = self.known_stacks or [join_payloads([self.layers[n] for n in s.numbers]) for s in self.stacks]
        decoded: dict[int, Tensor] = {}
        for stack, payload in zip(self.stacks, payloads):
            if stack.size <= SMALL_LAYER:
                decoded.update(zip(stack.numbers, payload.dense().chunk(len(stack.numbers))))
        runs = []
        stop = 0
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
