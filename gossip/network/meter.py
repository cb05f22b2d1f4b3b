"""Counts sent messages and bits per directed edge of workers, which are the same in every placement, and the sent bytes."""

from collections.abc import Callable, Sequence
from functools import lru_cache

import numpy as np
import torch
from torch import Tensor

from gossip.network.collectives import Transfers, plan_gather, plan_sum
from gossip.network.routing import Collective, Edges


class Meter:
    """Counts the messages and bits that the workers in this process send.

    `bits` counts the data of messages per edge of *workers*, also if both are in the same process. `wire_bytes` counts the bytes
    between processes, with headers and padding, so it depends on the placement.

    Attributes:
        log: None, or a list to which `record` appends its arguments.
        varies: whether a message of variable length has been sent, whose size depends on the numbers in it.
        ids: the worker id of each of the n rows; they differ from 0…n − 1 once workers are absent.
        observer: None, or a function that `record` calls with the edges of each message.
    """

    observer: Callable[[Edges], None] | None = None

    def __init__(self, n: int) -> None:
        self.n = n
        self.ids: Sequence[int] = range(n)
        self.wire_bytes = 0
        self.varies = False
        self.log: list[tuple[Edges, int, int]] | None = None
        self._pending: dict[int, list] = {}  # id of Edges → [Edges, messages, bits]: O(1) per round
        self._codes = torch.empty(0, dtype=torch.int64)  # source · n + target, sorted
        self._counts = torch.empty(2, 0, dtype=torch.int64)  # messages, bits

    def record(self, edges: Edges, bits: int, messages: int = 1) -> None:
        """Count `messages` messages with bits · edges.size[e] bits in total on each edge e."""
        if self.log is not None:
            self.log.append((edges, bits, messages))
        if self.observer is not None:
            self.observer(edges)
        self.add(edges, bits, messages)

    def add(self, edges: Edges, bits: int, messages: int) -> None:
        """Change the counts as `record` does, but tell neither `log` nor `observer`. Negative numbers undo a `record`."""
        entry = self._pending.setdefault(id(edges), [edges, 0, 0])
        entry[1] += messages
        entry[2] += bits
        if len(self._pending) > 256:  # a schedule that never repeats
            self._flush_pending()

    def _flush_pending(self) -> None:
        pending, self._pending = self._pending, {}
        codes, counts = [], []
        for edges, messages, bits in pending.values():
            code = edges.src * self.n + edges.dst
            count = torch.stack((torch.full_like(edges.size, messages), edges.size * bits))
            if torch.equal(code, self._codes):  # as on a fixed graph, which thus needs no sorting
                self._counts = self._counts + count
            elif not len(self._codes) and (code[1:] > code[:-1]).all():
                self._codes, self._counts = code, count.long()
            else:
                codes.append(code)
                counts.append(count)
        if not codes:
            return
        codes, counts = [self._codes, *codes], [self._counts, *counts]
        self._codes, position = torch.cat(codes).unique(return_inverse=True)
        self._counts = torch.zeros(2, len(self._codes), dtype=torch.int64).index_add_(1, position, torch.cat(counts, 1))

    @property
    def edges(self) -> dict[tuple[int, int], tuple[int, int]]:
        """(source, target) → (messages, bits) for every edge that was used."""
        self._flush_pending()
        counts = zip(self._codes.tolist(), *self._counts.tolist())
        return {divmod(code, self.n): (messages, bits) for code, messages, bits in counts if messages or bits}

    def _sum_per_worker(self, which: int) -> Tensor:
        self._flush_pending()
        return torch.zeros(self.n, dtype=torch.int64).index_add_(0, self._codes // self.n, self._counts[which])

    @property
    def messages(self) -> Tensor:
        """(n,) int64: messages sent by each worker that this process hosts (0 for the others)."""
        return self._sum_per_worker(0)

    @property
    def bits(self) -> Tensor:
        """(n,) int64: bits sent by each worker that this process hosts (0 for the others)."""
        return self._sum_per_worker(1)

    def continue_from(self, former: "Meter", ids: Sequence[int]) -> None:
        """Start with the counts of the meter before a change of members, for the workers `ids`.

        What a worker has sent to workers that are gone stays in its totals, on the edge to itself.
        """
        former._flush_pending()
        row_of = {worker: row for row, worker in enumerate(ids)}
        rows = torch.tensor([row_of.get(worker, -1) for worker in former.ids])
        source, target = rows[former._codes // former.n], rows[former._codes % former.n]
        codes = source * self.n + torch.where(target < 0, source, target)
        kept = source >= 0
        self.ids, self.wire_bytes = ids, former.wire_bytes
        self._codes, self._counts = codes[kept], former._counts[:, kept]

    def state_dict(self) -> dict[str, Tensor]:
        """The counts per edge, for a checkpoint."""
        self._flush_pending()
        return {"codes": self._codes, "counts": self._counts}

    def load_state_dict(self, state: dict[str, Tensor], owned: Tensor) -> None:
        """Take over the counts of the edges that leave the workers `owned`."""
        kept = torch.isin(state["codes"] // self.n, owned)
        self._pending, self._codes, self._counts = {}, state["codes"][kept], state["counts"][:, kept]


def server_edges(workers: Tensor, n: int, d: int) -> Edges:
    """The messages if worker 0, as a parameter server, gathers d numbers from all others and sends as many back.

    >>> edges = server_edges(torch.arange(4), 4, 8)
    >>> list(zip(edges.src.tolist(), edges.dst.tolist()))
    [(0, 1), (0, 2), (0, 3), (1, 0), (2, 0), (3, 0)]
    """
    others, serves = workers[workers > 0], bool((workers == 0).any())
    target = torch.arange(1, n) if serves else others[:0]
    source, target = torch.cat((torch.zeros_like(target), others)), torch.cat((target, torch.zeros_like(others)))
    return Edges(source, target, torch.full_like(source, d), served=True)


def ring_edges(workers: Tensor, n: int, d: int) -> Edges:
    """The messages of a ring all-reduce of d numbers. Each worker sends two times all chunks but one: 2 (n − 1)/n · d numbers.

    >>> ring_edges(torch.arange(4), 4, 8).size.tolist()
    [12, 12, 12, 12]
    """
    chunks = d // n + (torch.arange(n) < d % n)
    sizes = 2 * d - chunks[(workers + 1) % n] - chunks[(workers + 2) % n]
    return Edges(workers, (workers + 1) % n, sizes, summed=d)


@lru_cache(maxsize=16)  # the meter adds up equal objects at no cost
def sum_edges(workers: tuple[int, ...], n: int, d: int, itemsize: int, by: str) -> Edges:
    """The messages of a sum of d numbers by "doubling" or "direct", in numbers. An edge is listed once for each message.

    >>> edges = sum_edges((0,), 4, 8, 4, "doubling")
    >>> edges.dst.tolist(), edges.size.tolist()
    ([1, 2], [8, 8])
    """
    return Edges(
        *_transfers_from(workers, plan_sum(by, n, d, itemsize)), collective=Collective(by, False, d * itemsize)
    )


def gather_edges(workers: Tensor, n: int, bits: Tensor, by: str) -> Edges:
    """The messages of an all-gather of (m,) bits. Each worker counts its own n − 1 times, also where others pass it on.

    >>> gather_edges(torch.tensor([0]), 4, torch.tensor([8]), "doubling").size.tolist()
    [8, 16]
    """
    collective = Collective(by, True, bits.double() / 8)
    if by == "ring":
        return Edges(workers, (workers + 1) % n, (n - 1) * bits, collective=collective)
    source, target, count = _transfers_from(workers.tolist(), plan_gather(by, n))
    own = torch.zeros(n, dtype=torch.int64).index_copy_(0, workers, bits)
    return Edges(source, target, count * own[source], collective=collective)


def _transfers_from(workers: Sequence[int], steps: Sequence[Transfers]) -> tuple[Tensor, Tensor, Tensor]:
    """Source, target and number of entries of the transfers that leave these workers."""
    transfers = np.concatenate([np.stack((s.source, s.target, s.stop - s.start)) for s in steps], 1)
    source, target, size = torch.from_numpy(transfers[:, np.isin(transfers[0], workers)])
    return source, target, size
