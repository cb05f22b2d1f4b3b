"""Runs a network's collectives with `by="graph"`: counts their messages in the meter, and forwards them between processes."""

import math
from collections.abc import Callable
from functools import cached_property, partial
from typing import TypeVar, cast

import numpy as np
import torch
from torch import Tensor

from gossip.devices import CPU, download
from gossip.network.exchange import Exchange
from gossip.network.message import Spec, row_bits, spec
from gossip.network.paths import Messages, Paths, paths_of
from gossip.network.placement import Placement
from gossip.network.routing import Collective, Edges, Hop
from gossip.network.transports.forwarding import Forwarder
from gossip.network.transports.transport import Transport
from graphs import Schedule

T = TypeVar("T")
Parts = tuple[Tensor, ...]
Count = Callable[[Edges, int], None]  # the signature of `Meter.record`


class AlongGraph:
    """Sums, all-gathers and all-to-alls that send only along the edges of a schedule.

    The meter counts the steps among workers, including the data that a worker forwards for others. Processes run the same
    collective on the process graph, in which two processes are neighbours if any of their workers are. Messages go through CPU
    memory, so with `thread=True` a background thread can run all steps, even under NCCL. Otherwise they run immediately.
    """

    def __init__(self, schedule: Schedule, placement: Placement, exchange: Exchange) -> None:
        self.placement = placement
        self._exchange = exchange
        self.paths = paths_of(schedule)
        self._edges: dict[tuple, Edges] = {}  # cached, because the meter counts a repeated `Edges` object at no cost

    @cached_property
    def _forwarder(self) -> Forwarder:
        self.paths.refuse_parts()
        owner = self.placement.owner.numpy()
        processes = len(self.placement.blocks)
        process_paths = Paths(processes, owner[self.paths.source], owner[self.paths.target])
        return Forwarder(cast("Transport", self._exchange.transport), process_paths)

    def sum_edges(self, d: int, itemsize: int) -> Edges:
        """Return the messages that the local workers send in an all-reduce of d elements. Their sizes are in elements."""
        collective = Collective("graph", False, d * itemsize, self.paths)
        return self._cached_edges((d, itemsize), lambda: self._make_edges(self.paths.sum(d, itemsize), collective))

    def start_sum(self, x: Tensor, thread: bool) -> Callable[[], Tensor]:
        """Start to sum a contiguous tensor over all processes, in place. The returned function waits for it."""
        buffer = x.detach() if x.is_cpu else download(x.detach())
        finish = self._start(partial(self._forwarder.sum_, buffer.view(-1)), thread, x.device)

        def wait() -> Tensor:
            finish()
            if not x.is_cpu:
                x.detach().copy_(buffer)
            return x

        return wait

    def start_message(
        self, parts: Parts, used: Tensor | None, count: Count, thread: bool, hop: Hop | None = None, each: bool = False
    ) -> Callable[[], dict[int, Parts]]:
        """Start to send rows to all workers. The returned function waits for the other processes' rows, and returns them by rank.

        For messages of variable length, the lengths are sent first, and the meter counts the messages after they have arrived.

        Args:
            parts: tensors (m, …), which are received in the order of the sender's rows. With `each`, they have shape
                (m · (n − 1), …), with a row for each other worker, and are received in the order of (sender, receiver).
            used: the number of used bytes in each row of the last part, or None if all are used.
            hop: the hop of a compressed average that the messages belong to, for the cost model. None for an all-gather.
        """
        specs = spec(parts)
        lengths = None if used is None else self._arrange_lengths(used.cpu(), each)
        if lengths is None:
            count(self._fixed_edges(row_bits(specs), hop, each), row_bits(specs))
        finish = None
        if not self.placement.alone:
            packed = self._pack_all(parts, used, each)
            finish = self._start(partial(self._deliver, packed, specs, lengths, each), thread, parts[0].device)

        def wait() -> dict[int, Parts]:
            received = {}
            all_lengths = None
            if finish is not None:
                received, all_lengths = finish()
            elif lengths is not None:
                all_lengths = self._sort_by_worker([lengths])
            if all_lengths is not None:
                count(self._varying_edges(specs, all_lengths, hop, each), 1)
            return received

        return wait

    def _start(self, work: Callable[[int, bool], T], thread: bool, device: torch.device) -> Callable[[], T]:
        """Run `work(round, background)` now or in the background thread, and return a function that waits for its result."""
        exchange = self._exchange
        transport = self._forwarder.transport
        round = self._exchange.round
        if device.type != "cpu":
            transport.note_staging("averages with by='graph' are passed on in main memory")
        if not thread:
            result = work(round, exchange.relays)
            return lambda: result
        future = exchange.submit(partial(work, round, True), CPU)

        def wait() -> T:
            if not future.done():  # a relay always finds it done, because the relay runs later in the same thread
                transport.wait(future, round)
            return future.result()

        return wait

    # -- bytes between processes -------------------------------------------------------------------------------------

    def _pack_all(self, parts: Parts, used: Tensor | None, each: bool) -> dict[int, Tensor]:
        """Pack the message into one byte tensor per receiving process. Without `each`, all share one, keyed by this rank."""
        placement = self.placement
        parts = tuple(part.detach().cpu() for part in parts)
        used = None if used is None else used.cpu()
        if not each:
            return {placement.rank: _pack(parts, used)}
        senders, places = placement.rows.sort()
        packed = {}
        for peer, block in enumerate(placement.blocks):
            if peer != placement.rank:
                receivers = torch.tensor(sorted(block))
                slots = receivers - (receivers > senders[:, None]).long()
                rows = (places[:, None] * (placement.n - 1) + slots).flatten()
                packed[peer] = _pack(tuple(part[rows] for part in parts), None if used is None else used[rows])
        return packed

    def _deliver(
        self,
        packed: dict[int, Tensor],
        specs: tuple[Spec, ...],
        lengths: Tensor | None,
        each: bool,
        round: int,
        background: bool,
    ) -> tuple[dict[int, Parts], Tensor | None]:
        """Run all forwarding steps. Return the received parts by rank, and the lengths (n, …) of all workers if they vary."""
        forwarder = self._forwarder
        blocks = self.placement.blocks
        rank = self.placement.rank
        counts = np.array([len(block) for block in blocks])
        owner = self.placement.owner.numpy()
        rows = np.outer(counts, counts) if each else counts
        sizes = rows * (row_bits(specs if lengths is None else specs[:-1]) // 8)
        if lengths is not None:
            gathered = forwarder.gather(_pack((lengths,), None), counts * lengths[0].nbytes, round, background)
            length_specs = spec((lengths,))
            lengths = self._sort_by_worker(
                [_unpack(data, length_specs, m, None)[0] for data, m in zip(gathered, counts.tolist())]
            )
            if each:
                np.add.at(sizes, np.ix_(owner, owner), lengths.numpy())
            else:
                np.add.at(sizes, owner, lengths.reshape(len(owner), -1).sum(1).numpy())
        if each:
            arrived = forwarder.scatter(packed, sizes, round, background)
        else:
            arrived = dict(enumerate(forwarder.gather(packed[rank], sizes, round, background)))
            del arrived[rank]
        received = {}
        for peer, data in arrived.items():
            used = None
            if lengths is not None and each:
                used = lengths[sorted(blocks[peer])][:, sorted(blocks[rank])].flatten()
            elif lengths is not None:
                used = lengths[list(blocks[peer])]
            received[peer] = _unpack(data, specs, int(rows[peer, rank] if each else rows[peer]), used)
        return received, lengths

    def _arrange_lengths(self, used: Tensor, each: bool) -> Tensor:
        """Return the message lengths with one row per local worker. With `each`, the shape is (m, n), indexed by receiver."""
        if not each:
            return used.long()
        is_other = torch.arange(self.placement.n) != self.placement.rows[:, None]
        return torch.zeros(is_other.shape, dtype=torch.int64).masked_scatter_(is_other, used.long())

    def _sort_by_worker(self, per_process: list[Tensor]) -> Tensor:
        """Concatenate the rows of all processes, and sort them by worker id."""
        workers = torch.tensor([worker for block in self.placement.blocks for worker in block])
        return torch.cat(per_process)[workers.argsort()]

    # -- the meter ---------------------------------------------------------------------------------------------------

    def _fixed_edges(self, bits: int, hop: Hop | None, each: bool) -> Edges:
        """Return the messages that the local workers send if all rows have the same length. Their sizes are in rows."""
        plan = self.paths.scatter if each else self.paths.gather
        collective = Collective("graph", not each, bits / 8, self.paths)
        return self._cached_edges(
            (bits, hop, each), lambda: self._make_edges(plan(np.ones(self.paths.n)), collective, hop)
        )

    def _varying_edges(self, specs: tuple[Spec, ...], lengths: Tensor, hop: Hop | None, each: bool) -> Edges:
        """Return the messages that the local workers send, given all workers' `lengths` (n, …). Their sizes are in bits."""
        n = self.paths.n
        fixed = row_bits(specs[:-1])
        total = 8 * lengths.reshape(n, -1).sum(1).double()
        if each:
            steps = self.paths.scatter(fixed + 8 * lengths.numpy())
            mean = fixed + total / (n - 1)
        else:
            steps = self.paths.gather(fixed + total.numpy())
            mean = fixed + total
        return self._make_edges(steps, Collective("graph", not each, mean[self.placement.rows] / 8, self.paths), hop)

    def _make_edges(self, steps: list[Messages], collective: Collective, hop: Hop | None = None) -> Edges:
        messages = np.concatenate([np.stack(step) for step in steps], 1).astype(np.int64)
        is_local = self.placement.owner.numpy()[messages[0]] == self.placement.rank
        source, target, size = torch.from_numpy(messages[:, is_local])
        return Edges(source, target, size, collective=collective, relayed=hop is not None and hop.second, hop=hop)

    def _cached_edges(self, key: tuple, make: Callable[[], Edges]) -> Edges:
        if key not in self._edges:
            if len(self._edges) > 64:
                self._edges.clear()
            self._edges[key] = make()
        return self._edges[key]


def _pack(parts: Parts, used: Tensor | None) -> Tensor:
    """Concatenate the bytes of all parts into one tensor, and leave out the unused bytes of the last part."""
    if used is not None:
        parts = *parts[:-1], parts[-1][torch.arange(parts[-1].shape[-1], device=CPU) < used[..., None]]
    flat = [part.reshape(-1).contiguous().view(torch.uint8) for part in parts if part.numel()]
    return torch.cat(flat) if flat else torch.empty(0, dtype=torch.uint8, device=CPU)


def _unpack(data: Tensor, specs: tuple[Spec, ...], rows: int, used: Tensor | None) -> Parts:
    """Undo `_pack`: rebuild the parts, with `rows` rows each, from the bytes in `data`."""
    parts = []
    start = 0
    fixed_specs = specs if used is None else specs[:-1]
    for dtype, shape in fixed_specs:
        stop = start + rows * math.prod(shape) * dtype.itemsize
        parts.append(torch.empty(rows, *shape, dtype=dtype, device=CPU))
        if stop > start:
            parts[-1].view(-1).view(torch.uint8).copy_(data[start:stop])
        start = stop
    if used is not None:
        last = data.new_zeros(rows, *specs[-1][1])
        parts.append(last.masked_scatter_(torch.arange(last.shape[-1], device=CPU) < used[..., None], data[start:]))
    return tuple(parts)
