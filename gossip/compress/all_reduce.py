"""An average of compressed rows by a reduce-scatter and an all-gather, which send two compressed rows per worker for any n.

It is the scheme of MuLoCo (Thérien et al. 2025, arXiv 2505.23725), with error feedback in the second step, too.
"""

from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn import functional

from gossip import rng
from gossip.compress.coding import quantize
from gossip.compress.coding.codes import Codes
from gossip.compress.compressor import compress, memory_of
from gossip.compress.difference import QUANTIZERS
from gossip.compress.pieces import Layer, join, slice_layer
from gossip.compress.rounding import mean_of_all, places, segment_rows, take
from gossip.network.block import CACHED
from gossip.network.message import row_bits, spec
from gossip.network.network import Network
from gossip.network.payload import Dense, NotFinite, Payload, refuse_in
from gossip.state import tree
from gossip.state.memory import split_for_cache

FEW_NUMBERS = 1 << 14  # in a slot of all hosted workers: a call to decode so few takes longer than the work


class Memory(NamedTuple):
    """unsent: (m, width) what was not sent of the means of a worker's segment. The others are the compressor's memory of the
    segments for other workers, (m, n − 1, …), of the worker's own, and of its mean."""

    unsent: Tensor
    others: Any
    own: Any
    mean: Any


class Means(NamedTuple):
    """The result of the all-gather. own: the compressed mean of each hosted worker's segment (m rows); others: those that they
    received (m · (n − 1) rows); memory: that of the average afterwards."""

    own: Payload
    others: Payload
    memory: Memory


@dataclass(frozen=True)
class _AllSegments(Payload):
    """A payload of m · n segments as one of m rows, for an all-gather along the graph. `used` is (m, n)."""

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
    """Worker j averages the j-th of n compressed segments, and sends the compressed mean to all.

    A segment has the j-th slice of every layer, so all segments are compressed alike. A worker compresses its own segment too,
    which makes the result independent of how the workers are numbered.

    By "graph", the same messages are passed on along the edges of the network's schedule. Short rows are sent whole to all
    instead, in half the steps. Their mean is then not compressed again.

    Args:
        layers: the compressors of consecutive columns, with their sizes.
        n: the number of workers.
        beta: the share of the second compression's error that is added to the next mean.
        by: "graph", or any other way for direct messages.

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
        self.n, self.beta, self.compressor = n, beta, join(slices)
        self.sizes, self.widths = [size for _, size in layers], [width for _, width in slices]

    def memory(self, x: Tensor) -> Memory:
        """The memory of workers with rows like x (m, …), before their first message."""
        unsent, count = x.new_zeros(len(x), sum(self.widths)), max(1, self.n - 1)
        others = memory_of(self.compressor, unsent[:1].expand(len(x) * count, -1))
        others = tree.map_nodes(lambda _, leaf: leaf.unflatten(0, (len(x), count)), others)
        return Memory(unsent, others, memory_of(self.compressor, unsent), memory_of(self.compressor, unsent))

    def start(self, x: Tensor, net: Network, memory: Memory) -> None:
        """Send each worker its compressed segment of rows (m, d), and subtract from them what was sent."""
        refuse_in(x)  # here, where a row is still a worker
        net.follow_all(self.by)
        segments, (others, own), keys = self._split(x), places(net, x.device), net.keys()
        outgoing, remembered = segments[others], tree.map_nodes(lambda _, leaf: leaf.flatten(0, 1), memory.others)
        each = rng.key(0, "segment", keys[:, None], net.neighbours).flatten()
        q = compress(self.compressor, outgoing.flatten(0, 1), each, remembered)
        gathers = self._gathers(q, net)
        if not gathers:
            net.send_each(q)
        segments[others] = outgoing.sub_(q.dense().unflatten(0, outgoing.shape[:2]))
        own_q = compress(self.compressor, segments[own][:, 0], keys, memory.own)
        kept = own_q.dense()
        segments[own] -= kept[:, None]
        if gathers:
            order = torch.cat(segment_rows(net)).argsort()
            self._send_whole(q.like(tuple(take(torch.cat(both), order) for both in zip(q.parts(), own_q.parts()))), net)
            segments[own] += self.n * self.beta * memory.unsent[:, None]  # of earlier messages that were longer
            memory.unsent.zero_()
        else:
            memory.unsent.mul_(self.beta).add_(kept, alpha=1 / self.n)
        self._merge(segments, x)

    def _gathers(self, segments: Payload, net: Network) -> bool:
        return net.gathers_whole(self.n * row_bits(spec(segments.parts())) // 8)

    def _send_whole(self, segments: Payload, net: Network) -> None:
        net.send_to_all(_AllSegments(segments, self.n), by=self.by, overlap=not net.at_once)

    def start_relay(self, net: Network, memory: Memory) -> None:
        """After `start`, let the all-gather follow in the background; otherwise `finish` does it."""

        def relay() -> Means:  # on copies, as it must leave the state alone
            copies = memory._replace(unsent=memory.unsent.clone(), mean=tree.clone_tensors(memory.mean))
            return self._exchange_means(net, copies)

        net.start_relay(relay)

    def finish(self, out: Tensor, net: Network, memory: Memory) -> None:
        """Write the compressed mean, equal at all workers, into `out` (m, d)."""
        if net.gathers:
            self._merge(mean_of_all(net).view(1, self.n, sum(self.widths)), out)
        else:
            means = net.finish_relay(partial(self._exchange_means, net, memory))
            if means.memory is not memory:
                memory.unsent.copy_(means.memory.unsent)
                tree.map_nodes(lambda _, leaf, new: leaf.copy_(new), memory.mean, means.memory.mean)
            self._write_means(means, out, net)
        net.follow_schedule()

    def _exchange_means(self, net: Network, memory: Memory) -> Means:
        """Average the received segments, and exchange the compressed means."""
        unsent = memory.unsent
        for received in net.receive_each()[0].unbind(1):  # one by one, so that every placement adds in the same order
            unsent.add_(received, alpha=1 / self.n)
        q = compress(self.compressor, unsent, net.keys(), memory.mean)
        net.send(q)
        mean = q.dense()
        unsent.sub_(mean)
        return Means(Dense(mean), Dense(net.receive_each()[0].flatten(0, 1)), memory)

    def _write_means(self, means: Means, out: Tensor, net: Network) -> None:
        mean, (others, own) = means.own.dense(), places(net, out.device)
        segments = mean.new_empty(len(out), self.n, mean.shape[1])
        segments[own], segments[others] = mean[:, None], means.others.dense().unflatten(0, (len(out), -1))
        self._merge(segments, out)

    def _split(self, x: Tensor) -> Tensor:
        """A copy of rows (m, d) as segments (m, n, width), padded with zeros."""
        slices = [
            functional.pad(layer, (0, self.n * width - layer.shape[1])).reshape(len(x), self.n, width)
            for layer, width in zip(x.split(self.sizes, 1), self.widths)
        ]
        return slices[0] if len(slices) == 1 else torch.cat(slices, 2)

    def _merge(self, segments: Tensor, out: Tensor) -> None:
        """Undo `_split`."""
        for layer, slices in zip(out.split(self.sizes, 1), segments.split(self.widths, 2)):
            layer.copy_(slices.flatten(1)[:, : layer.shape[1]])


class QuantizedAverage(CompressedAverage):
    """The same for one layer and one of the `QUANTIZERS`, with the same messages and results.

    Segments are compressed where they lie, and messages are decoded straight into their sums.
    """

    def start(self, x: Tensor, net: Network, memory: Memory) -> None:
        net.follow_all(self.by)
        others, own = segment_rows(net)
        keys = self._keys(net, own)
        whole, rest = self._cut(x)
        each = self.n - len(whole) // len(x)  # padded segments of a worker; they are copied for a few workers at a time
        blocks = list(split_for_cache(rest, keys[len(whole) :].view(len(x), each))) if each else []
        try:
            payloads = [self.compressor(whole, keys[: len(whole)])] if len(whole) else []
            payloads += [self.compressor(self._pad(rows, some.numel()), some.flatten()) for rows, some in blocks]
        except NotFinite:
            refuse_in(x)  # names the worker instead of the segment
            raise
        parts = [torch.cat(part) if len(part) > 1 else part[0] for part in zip(*(q.parts() for q in payloads))]
        if self._gathers(payloads[0], net):
            self._send_whole(payloads[0].like(tuple(parts)), net)
        else:
            outgoing, kept = (payloads[0].like(tuple(take(part, rows) for part in parts)) for rows in (others, own))
            net.send_each(outgoing)
            _add(kept, memory.unsent.mul_(self.beta), 1 / self.n)
        if len(whole):
            _add(payloads.pop(0), whole, -1.0)
        for (rows, _), q in zip(blocks, payloads):
            rows.sub_(q.dense().reshape(len(rows), -1)[:, : rows.shape[1]])

    def _exchange_means(self, net: Network, memory: Memory) -> Means:
        unsent, received = memory.unsent, net.receive_each_compressed()
        # One by one, so that every placement adds in the same order.
        by_slot = [part.unflatten(0, (len(unsent), -1)).transpose(0, 1) for part in received.parts()]
        if unsent.is_cpu and unsent.numel() <= FEW_NUMBERS:
            for parts in zip(*(part.split(CACHED // unsent.nbytes) for part in by_slot)):
                decoded = received.like(tuple(part.flatten(0, 1) for part in parts)).dense()
                for segments in decoded.unflatten(0, (-1, len(unsent))):
                    unsent.add_(segments, alpha=1 / self.n)
        else:
            for parts in zip(*by_slot):
                _add(received.like(parts), unsent, 1 / self.n)
        q = self.compressor(unsent, net.keys())
        net.send(q)
        _add(q, unsent, -1.0)
        return Means(q, net.receive_each_compressed(), memory)

    def _write_means(self, means: Means, out: Tensor, net: Network) -> None:
        q, received, (others, own) = means.own, means.others, segment_rows(net)
        mine = q.parts() if isinstance(received, Codes) else (q.dense(),)  # an attack replaces decoded messages
        if len(out) > 1 and isinstance(received, Codes):  # all hosted workers have received the same
            first = received.like(tuple(part[: self.n - 1] for part in received.parts()))
            self._write_segments(tuple(part[:1] for part in mine), first, own[:1], others[: self.n - 1], out[:1])
            out[1:] = out[:1]
        else:
            self._write_segments(mine, received, own, others, out)

    def _write_segments(
        self, mine: tuple[Tensor, ...], received: Payload, own: Tensor, others: Tensor, out: Tensor
    ) -> None:
        """Decode the parts of the own means and the received ones, which are these segments of `out`."""
        order = torch.cat((own, others)).argsort()
        parts = [take(torch.cat(both), order) for both in zip(mine, received.parts())]
        whole, rest = self._cut(out)
        if len(whole):
            _write(received.like(tuple(part[: len(whole)] for part in parts)), whole)
        if len(whole) < len(order):
            self._unpad(received.like(tuple(part[len(whole) :] for part in parts)).dense(), rest)

    def _keys(self, net: Network, own: Tensor) -> Tensor:
        """(m · n,): a key for each segment."""
        keys = net.keys()
        each = rng.key(0, "segment", keys[:, None], torch.arange(self.n, device=keys.device)).flatten()
        return each.index_copy_(0, own, keys)

    def _cut(self, x: Tensor) -> tuple[Tensor, Tensor]:
        """Views of rows (m, d): the first segments (k, width), as many as need no copy; and the other columns."""
        (m, d), (width,) = x.shape, self.widths
        adjacent = m == 1 or (d == self.n * width and x.is_contiguous())  # whether no gap lies between the segments
        columns = d // width * width if adjacent else 0
        return x[:, :columns].view(-1, width), x[:, columns:]

    def _pad(self, rest: Tensor, count: int) -> Tensor:
        """A copy of the other columns as so many segments, padded with zeros."""
        (width,) = self.widths
        return functional.pad(rest, (0, count // len(rest) * width - rest.shape[1])).reshape(count, width)

    def _unpad(self, segments: Tensor, rest: Tensor) -> None:
        """Undo `_pad`."""
        if rest.numel():
            rest.copy_(segments.reshape(len(rest), -1)[:, : rest.shape[1]])


def make_average(layers: list[Layer], n: int, beta: float = 1.0, *, by: str = "ring") -> CompressedAverage:
    """The fastest average for these layers."""
    compressor, size = layers[0]
    quantized = len(layers) == 1 and size > 0 and type(compressor) in QUANTIZERS
    return (QuantizedAverage if quantized else CompressedAverage)(layers, n, beta, by=by)


def _add(q: Payload, into: Tensor, weight: float) -> None:
    """into += weight · q. On a CPU the decoded numbers are rounded first, as in `CompressedAverage`; `add_to` may not."""
    if not into.is_cpu:
        q.add_to(into, weight)
    elif not (isinstance(q, Codes) and quantize.add(into, [(q, None, weight)])):
        into.add_(q.dense(), alpha=weight)


def _write(q: Payload, out: Tensor) -> None:
    if isinstance(q, Codes):
        q.write_to(out)
    else:
        out.copy_(q.dense())
