"""Compressed all-reduce by a reduce-scatter and an all-gather. Each worker sends two compressed vectors' worth, for any n.

It is the scheme of MuLoCo (Thérien et al. 2025, arXiv 2505.23725), with error feedback in the second step, too.
"""

from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn import functional

from gossip import rng
from gossip.compress.coding.codes import Codes
from gossip.compress.coding.wide import WideCodes
from gossip.compress.compressor import compress, memory_of
from gossip.compress.linf import LInf
from gossip.compress.nearest import NearestRounding
from gossip.compress.pieces import Layer, join, slice_layer
from gossip.compress.qsgd import QSGD
from gossip.compress.rounding import mean_of_all, places, segment_rows, take
from gossip.compress.sign import Sign
from gossip.compress.stochastic import StochasticRounding
from gossip.network.block import CACHED
from gossip.network.message import row_bits, spec
from gossip.network.network import Network
from gossip.network.payload import Dense, NotFinite, Payload, refuse_in
from gossip.state import tree
from gossip.state.memory import split_for_cache

# These compressors have no memory, and return `Codes` or `WideCodes`. Their subclasses might not.
QUANTIZERS = Sign, NearestRounding, QSGD, LInf, StochasticRounding

# Up to this many elements in one segment of all local workers, the overhead of a decoding call exceeds its work.
FEW_NUMBERS = 1 << 14


class Memory(NamedTuple):
    """The state that a `CompressedAverage` keeps between rounds.

    Attributes:
        unsent: the compression error (m, width) of the mean of each worker's own segment, for error feedback.
        others: the compressor's memory (m, n − 1, …) for the segments that are sent to other workers.
        own: the compressor's memory for the worker's own segment.
        mean: the compressor's memory for the mean of that segment.
    """

    unsent: Tensor
    others: Any
    own: Any
    mean: Any


class Means(NamedTuple):
    """The result of the all-gather.

    Attributes:
        own: the compressed mean of each local worker's segment (m rows).
        others: the compressed means that the local workers received (m · (n − 1) rows).
        memory: the state of the average after the all-gather.
    """

    own: Payload
    others: Payload
    memory: Memory


@dataclass(frozen=True)
class _AllSegments(Payload):
    """Presents a payload of m · n segments as a payload of m rows, for an all-gather along the graph. `used` is (m, n)."""

    segments: Payload
    n: int

    def parts(self) -> tuple[Tensor, ...]:
        return tuple(part.unflatten(0, (-1, self.n)) for part in self.segments.parts())

    def like(self, parts: tuple[Tensor, ...]) -> "_AllSegments":
        return _AllSegments(self.segments.like(tuple(part.flatten(0, 1) for part in parts)), self.n)

    def dense(self) -> Tensor:
        return self.segments.dense().unflatten(0, (-1, self.n)).flatten(1)

    @property
    def used(self) -> Tensor | None:
        used = self.segments.used
        return None if used is None else used.view(-1, self.n)


class CompressedAverage:
    """A compressed all-reduce: worker j averages the j-th of n compressed segments, and sends the compressed mean to all workers.

    .. math::
        q_{ij} &= C(x_{ij}), \\quad x_{ij} ← x_{ij} − q_{ij} \\\\
        r_j &← β r_j + \\frac1n Σ_i q_{ij}, \\quad q_j = C(r_j), \\quad r_j ← r_j − q_j

    x_ij is segment j of worker i's row, and r is `Memory.unsent`. The result consists of the segments q_j.

    A segment has the j-th slice of every layer, so all segments are compressed alike. A worker compresses its own segment too,
    which makes the result independent of how the workers are numbered.

    With `by="graph"`, the same messages are forwarded along the edges of the network's schedule. Short rows are instead sent
    whole to all workers, in half the steps. Their mean is then not compressed again.

    Args:
        layers: the compressor and the size of each layer, in the order of the columns.
        n: the number of workers.
        beta: the fraction of the second compression's error that is added to the next mean.
        by: "graph" forwards messages along the graph. With any other value they are sent directly.

    >>> import gossip, graphs
    >>> net, x = gossip.Network(graphs.as_schedule(graphs.ring(3))), torch.randn(3, 30, dtype=torch.float64)
    >>> average, exact, mean = CompressedAverage([(gossip.Sign(), 30)], 3), x.mean(0), torch.empty_like(x)
    >>> memory = average.memory(x)
    >>> average.start(x, net, memory)
    >>> average.finish(mean, net, memory)
    >>> torch.allclose(mean + x.mean(0) + memory.unsent.flatten(), exact)        # nothing is lost
    True
    """

    def __init__(self, layers: list[Layer], n: int, beta: float = 1.0, *, by: str = "ring") -> None:
        self.by = by
        slices = [slice_layer(layer, n) for layer in layers]
        self.n = n
        self.beta = beta
        self.compressor = join(slices)
        self.sizes = [size for _, size in layers]
        self.widths = [width for _, width in slices]

    def memory(self, x: Tensor) -> Memory:
        """Return the initial state for workers whose rows are like x (m, …)."""
        unsent = x.new_zeros(len(x), sum(self.widths))
        count = max(1, self.n - 1)
        others = memory_of(self.compressor, unsent[:1].expand(len(x) * count, -1))
        others = tree.map_nodes(lambda _, leaf: leaf.unflatten(0, (len(x), count)), others)
        return Memory(unsent, others, memory_of(self.compressor, unsent), memory_of(self.compressor, unsent))

    def start(self, x: Tensor, net: Network, memory: Memory) -> None:
        """Start the reduce-scatter: send segment j of x (m, d), compressed, to worker j, and subtract what was sent from x."""
        refuse_in(x)  # checked before splitting, so that the error names a worker instead of a segment
        net.follow_all(self.by)
        segments = self._split(x)
        others, own = places(net, x.device)
        keys = net.keys()

        # The segments j ≠ i, which other workers average
        outgoing = segments[others]
        remembered = tree.map_nodes(lambda _, leaf: leaf.flatten(0, 1), memory.others)
        segment_keys = rng.key(0, "segment", keys[:, None], net.neighbours).flatten()
        q = compress(self.compressor, outgoing.flatten(0, 1), segment_keys, remembered)  # q_ij = C(x_ij)
        gathers = self._gathers(q, net)
        if not gathers:
            net.send_each(q)
        segments[others] = outgoing.sub_(q.dense().unflatten(0, outgoing.shape[:2]))  # x_ij ← x_ij − q_ij

        # The worker's own segment
        own_q = compress(self.compressor, segments[own][:, 0], keys, memory.own)  # q_ii = C(x_ii)
        kept = own_q.dense()
        segments[own] -= kept[:, None]  # x_ii ← x_ii − q_ii
        if gathers:
            order = torch.cat(segment_rows(net)).argsort()
            self._send_whole(q.like(tuple(take(torch.cat(both), order) for both in zip(q.parts(), own_q.parts()))), net)
            segments[own] += self.n * self.beta * memory.unsent[:, None]  # the error left by earlier, longer messages
            memory.unsent.zero_()
        else:
            memory.unsent.mul_(self.beta).add_(kept, alpha=1 / self.n)  # r_i ← β r_i + q_ii / n
        self._merge(segments, x)

    def _gathers(self, segments: Payload, net: Network) -> bool:
        """Return whether the message is short enough for each worker to send all its segments to all workers."""
        return net.gathers_whole(self.n * row_bits(spec(segments.parts())) // 8)

    def _send_whole(self, segments: Payload, net: Network) -> None:
        net.send_to_all(_AllSegments(segments, self.n), by=self.by, overlap=not net.at_once)

    def start_relay(self, net: Network, memory: Memory) -> None:
        """Run the all-gather in the background, after `start`. Without this call, `finish` runs the all-gather."""

        def relay() -> Means:
            # The background thread works on copies, because it must not change the algorithm's state.
            copies = memory._replace(unsent=memory.unsent.clone(), mean=tree.clone_tensors(memory.mean))
            return self._exchange_means(net, copies)

        net.start_relay(relay)

    def finish(self, out: Tensor, net: Network, memory: Memory) -> None:
        """Write the compressed mean, equal at all workers, into `out` (m, d)."""
        if net.gathers:
            self._merge(mean_of_all(net).view(1, self.n, sum(self.widths)), out)  # (1/n) Σ_i q_ij
        else:
            means = net.finish_relay(partial(self._exchange_means, net, memory))
            if means.memory is not memory:  # the background thread has updated copies
                memory.unsent.copy_(means.memory.unsent)
                tree.map_nodes(lambda _, leaf, new: leaf.copy_(new), memory.mean, means.memory.mean)
            self._write_means(means, out, net)
        net.follow_schedule()

    def _exchange_means(self, net: Network, memory: Memory) -> Means:
        """Average the received segments, and exchange the compressed means."""
        unsent = memory.unsent
        for received in net.receive_each()[0].unbind(1):  # one by one, so that every placement adds in the same order
            unsent.add_(received, alpha=1 / self.n)  # r_j ← r_j + q_ij / n
        q = compress(self.compressor, unsent, net.keys(), memory.mean)  # q_j = C(r_j)
        net.send(q)
        mean = q.dense()
        unsent.sub_(mean)  # r_j ← r_j − q_j
        return Means(Dense(mean), Dense(net.receive_each()[0].flatten(0, 1)), memory)

    def _write_means(self, means: Means, out: Tensor, net: Network) -> None:
        """Decode the means q_j of all segments into the rows `out` (m, d)."""
        mean = means.own.dense()
        (others, own) = places(net, out.device)
        segments = mean.new_empty(len(out), self.n, mean.shape[1])
        segments[own] = mean[:, None]
        segments[others] = means.others.dense().unflatten(0, (len(out), -1))
        self._merge(segments, out)

    def _split(self, x: Tensor) -> Tensor:
        """Return a copy of the rows x (m, d) as segments (m, n, width), padded with zeros."""
        slices = [
            functional.pad(layer, (0, self.n * width - layer.shape[1])).reshape(len(x), self.n, width)
            for layer, width in zip(x.split(self.sizes, 1), self.widths)
        ]
        return slices[0] if len(slices) == 1 else torch.cat(slices, 2)

    def _merge(self, segments: Tensor, out: Tensor) -> None:
        """Write segments (m, n, width) into the rows `out` (m, d), dropping the padding. This undoes `_split`."""
        for layer, slices in zip(out.split(self.sizes, 1), segments.split(self.widths, 2)):
            layer.copy_(slices.flatten(1)[:, : layer.shape[1]])


class QuantizedAverage(CompressedAverage):
    """A faster `CompressedAverage` for a single layer with one of the `QUANTIZERS`. Messages and results are the same.

    Segments are compressed without copying them first, and messages are decoded directly into their sums.
    """

    def start(self, x: Tensor, net: Network, memory: Memory) -> None:
        net.follow_all(self.by)
        others, own = segment_rows(net)
        keys = self._keys(net, own)
        whole, rest = self._cut(x)
        # The segments that need padding are copied, for a few workers at a time.
        padded_per_worker = self.n - len(whole) // len(x)
        blocks = []
        if padded_per_worker:
            blocks = list(split_for_cache(rest, keys[len(whole) :].view(len(x), padded_per_worker)))

        # q_ij = C(x_ij)
        try:
            payloads = [self.compressor(whole, keys[: len(whole)])] if len(whole) else []
            payloads += [
                self.compressor(self._pad(rows, block_keys.numel()), block_keys.flatten())
                for rows, block_keys in blocks
            ]
        except NotFinite:
            refuse_in(x)  # names the worker instead of the segment
            raise
        parts = [torch.cat(part) if len(part) > 1 else part[0] for part in zip(*(q.parts() for q in payloads))]
        if self._gathers(payloads[0], net):
            self._send_whole(payloads[0].like(tuple(parts)), net)
        else:
            outgoing, kept = (payloads[0].like(tuple(take(part, rows) for part in parts)) for rows in (others, own))
            net.send_each(outgoing)
            _add(kept, memory.unsent.mul_(self.beta), 1 / self.n)  # r_i ← β r_i + q_ii / n

        # x_ij ← x_ij − q_ij
        if len(whole):
            _add(payloads.pop(0), whole, -1.0)
        for (rows, _), q in zip(blocks, payloads):
            rows.sub_(q.dense().reshape(len(rows), -1)[:, : rows.shape[1]])

    def _exchange_means(self, net: Network, memory: Memory) -> Means:
        unsent = memory.unsent
        received = net.receive_each_compressed()
        # r_j ← r_j + (1/n) Σ_{i ≠ j} q_ij
        # The segments are added one by one, so that the order of the sum does not depend on the placement of the workers.
        by_slot = [part.unflatten(0, (len(unsent), -1)).transpose(0, 1) for part in received.parts()]
        if unsent.is_cpu and unsent.numel() <= FEW_NUMBERS:
            for parts in zip(*(part.split(CACHED // unsent.nbytes) for part in by_slot)):
                decoded = received.like(tuple(part.flatten(0, 1) for part in parts)).dense()
                for segments in decoded.unflatten(0, (-1, len(unsent))):
                    unsent.add_(segments, alpha=1 / self.n)
        else:
            for parts in zip(*by_slot):
                _add(received.like(parts), unsent, 1 / self.n)
        q = self.compressor(unsent, net.keys())  # q_j = C(r_j)
        net.send(q)
        _add(q, unsent, -1.0)  # r_j ← r_j − q_j
        return Means(q, net.receive_each_compressed(), memory)

    def _write_means(self, means: Means, out: Tensor, net: Network) -> None:
        q = means.own
        received = means.others
        others, own = segment_rows(net)
        is_coded = isinstance(received, Codes | WideCodes)  # an attack replaces decoded messages
        own_parts = q.parts() if is_coded else (q.dense(),)
        if len(out) > 1 and is_coded:  # all local workers have the same means, so decode them once
            first = received.like(tuple(part[: self.n - 1] for part in received.parts()))
            self._write_segments(tuple(part[:1] for part in own_parts), first, own[:1], others[: self.n - 1], out[:1])
            out[1:] = out[:1]
        else:
            self._write_segments(own_parts, received, own, others, out)

    def _write_segments(
        self, own_parts: tuple[Tensor, ...], received: Payload, own: Tensor, others: Tensor, out: Tensor
    ) -> None:
        """Decode the local and the received means into `out`. `own` and `others` are the indices of their segments."""
        order = torch.cat((own, others)).argsort()
        parts = [take(torch.cat(both), order) for both in zip(own_parts, received.parts())]
        whole, rest = self._cut(out)
        if len(whole):
            _write(received.like(tuple(part[: len(whole)] for part in parts)), whole)
        if len(whole) < len(order):
            self._unpad(received.like(tuple(part[len(whole) :] for part in parts)).dense(), rest)

    def _keys(self, net: Network, own: Tensor) -> Tensor:
        """Return a random key (m · n,) for each segment of the local workers."""
        keys = net.keys()
        segment_keys = rng.key(0, "segment", keys[:, None], torch.arange(self.n, device=keys.device)).flatten()
        return segment_keys.index_copy_(0, own, keys)

    def _cut(self, x: Tensor) -> tuple[Tensor, Tensor]:
        """Split x (m, d) into two views: the leading segments (k, width) that need no copy, and the remaining columns."""
        m, d = x.shape
        (width,) = self.widths
        adjacent = m == 1 or (d == self.n * width and x.is_contiguous())  # whether no gap lies between the segments
        columns = d // width * width if adjacent else 0
        return x[:, :columns].view(-1, width), x[:, columns:]

    def _pad(self, rest: Tensor, count: int) -> Tensor:
        """Return a copy of the remaining columns from `_cut` as `count` segments, padded with zeros."""
        (width,) = self.widths
        return functional.pad(rest, (0, count // len(rest) * width - rest.shape[1])).reshape(count, width)

    def _unpad(self, segments: Tensor, rest: Tensor) -> None:
        """Write padded segments back into the remaining columns `rest`. This undoes `_pad`."""
        if rest.numel():
            rest.copy_(segments.reshape(len(rest), -1)[:, : rest.shape[1]])


def make_average(layers: list[Layer], n: int, beta: float = 1.0, *, by: str = "ring") -> CompressedAverage:
    """Return a `QuantizedAverage` if it supports these layers, because it is faster, and otherwise a `CompressedAverage`."""
    compressor, size = layers[0]
    if len(layers) == 1 and size > 0 and type(compressor) in QUANTIZERS:
        return QuantizedAverage(layers, n, beta, by=by)
    return CompressedAverage(layers, n, beta, by=by)


def _add(q: Payload, into: Tensor, weight: float) -> None:
    """Add weight · q to `into`, in place.

    On a CPU the decoded values are rounded before they are added, as in `CompressedAverage`. `add_to` does not guarantee that.
    """
    if not into.is_cpu:
        q.add_to(into, weight)
        return
    for rows, *parts in split_for_cache(into, *q.parts()):
        rows.add_(q.like(tuple(parts)).dense(), alpha=weight)


def _write(q: Payload, out: Tensor) -> None:
    if isinstance(q, Codes):
        q.write_to(out)
    else:
        out.copy_(q.dense())
