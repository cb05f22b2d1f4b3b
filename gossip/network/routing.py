"""The W of a round, compiled for a placement: the rows to send to each process, and the blocks of W that mix the rows."""

from dataclasses import dataclass, replace
from functools import cached_property, lru_cache
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from gossip.network.block import Block
from gossip.network.paths import Paths
from gossip.network.placement import Placement
from graphs import Schedule


class Collective(NamedTuple):
    """An all-gather if `gathers`, else an average; `bytes`: of the message of each hosted worker, one number or (m,).

    `paths`: those that it takes by "graph".
    """

    by: str
    gathers: bool
    bytes: Any
    paths: Paths | None = None


class Hop(NamedTuple):
    """One of the two hops of a compressed average, see `Network.follow_all`. `capacity`: the most bytes of one segment."""

    by: str
    capacity: int
    second: bool


@dataclass
class Edges:
    """Directed edges for the meter: edge e has `size[e]` units of a message.

    The other fields tell a timeline what all workers do. served: they send to worker 0, and it sends back. W: they send along
    this matrix. collective: they take its steps. relayed: they send as soon as the message before has arrived.
    hop: they are part of a compressed average. summed: they average so many numbers along a ring.
    """

    src: Tensor
    dst: Tensor
    size: Tensor
    served: bool = False
    W: Tensor | None = None
    collective: Collective | None = None
    relayed: bool = False
    hop: Hop | None = None
    summed: int | None = None


class Slots(NamedTuple):
    """Neighbours in slots, (m, K): slot k of hosted worker i is flat place i · K + k.

    neighbours, weights: (m, K) the workers that send to each hosted one, ascending, −1 for none; and their weights in W.
    places: process (None is this one) → (flat places, the rows of its message for them).
    """

    neighbours: Tensor
    weights: Tensor
    places: dict[int | None, tuple[Tensor, Tensor]]


class Addressed(NamedTuple):
    """Flat places of messages that differ by neighbour: of all out-edges (`leaves`); inside this process (from, to); to (`out`)
    and from (`into`) each other process."""

    leaves: Tensor
    inside: tuple[Tensor, Tensor]
    out: dict[int, Tensor]
    into: dict[int, Tensor]


class RoutingPlan:
    """The messages and sums of one process in a round with mixing matrix W.

    Attributes:
        local: the block of W − I among hosted rows.
        remote: for each process that sends to this one, the block of its rows, in the order of its message.
        sends: for each process that receives some, the hosted rows to send.
        edges: the directed edges from hosted workers, for the meter.
        out_edges, in_edges: (2, E) worker ids of the edges from and to hosted workers, sorted by (source, target).
        degree: the largest in-degree of a hosted worker.
        m: the number of hosted rows; `idle`: whether it is one, without neighbours.
        routes: the compiled routes, by the dtypes and shapes of messages.
    """

    def __init__(self, W: Tensor, placement: Placement) -> None:
        n, rank, owner = placement.n, placement.rank, placement.owner
        self.W = W  # while it exists, no other matrix has its id, which is the plan's key
        self.routes: dict[tuple, Any] = {}
        self._slots: dict[int, Slots] = {}
        self._hop_edges: dict[Hop, Edges] = {}
        self._n, self._owner, self._rank = n, owner, rank
        # NumPy, as torch takes three times as long for operations on few numbers
        receiver, sender, weight, own = _entries(W, n)
        rows, host = placement.rows.numpy(), owner.numpy()
        m = self.m = len(rows)
        position = np.full(n, -1)
        position[rows] = np.arange(m)
        self._position = torch.from_numpy(position)
        to_here, from_here = host[receiver] == rank, host[sender] == rank
        here = to_here & from_here
        self.local = _make_block(
            np.concatenate((np.arange(m), position[receiver[here]])),
            np.concatenate((np.arange(m), position[sender[here]])),
            np.concatenate((own[rows], weight[here])),
            (m, m),
        )
        self.remote: dict[int, Block] = {}
        self.sends: dict[int, Tensor] = {}
        self._senders: dict[int, Tensor] = {}  # process → the workers whose rows it sends to this one, ascending
        peers = []
        if not placement.alone:
            peers = np.union1d(host[sender[to_here]], host[receiver[from_here]]).tolist()
        for peer in peers:
            if peer == rank:
                continue
            incoming = to_here & (host[sender] == peer)
            if incoming.any():
                senders, src = np.unique(sender[incoming], return_inverse=True)
                self._senders[peer] = torch.from_numpy(senders)
                self.remote[peer] = _make_block(position[receiver[incoming]], src, weight[incoming], (m, len(senders)))
            outgoing = from_here & (host[receiver] == peer)
            if outgoing.any():
                self.sends[peer] = torch.from_numpy(position[np.unique(sender[outgoing])])
        self.idle = m == 1 and not self.sends and not self.remote
        self.out_edges, out_weights = _sort_edges(sender, receiver, weight, from_here)
        if placement.alone:
            self.in_edges, self._in_weights = self.out_edges, out_weights
        else:
            self.in_edges, self._in_weights = _sort_edges(sender, receiver, weight, to_here)
        self.edges = Edges(self.out_edges[0], self.out_edges[1], torch.ones_like(self.out_edges[0]), W=W)

    @cached_property
    def relayed_edges(self) -> Edges:
        """`edges` for the messages of a relay."""
        return replace(self.edges, relayed=True)

    def hop_edges(self, hop: Hop) -> Edges:
        """`edges` for a hop of a compressed average."""
        if hop not in self._hop_edges:
            if len(self._hop_edges) > 64:
                self._hop_edges.clear()
            self._hop_edges[hop] = replace(self.edges, relayed=hop.second, hop=hop)
        return self._hop_edges[hop]

    @cached_property
    def degree(self) -> int:
        counts = torch.bincount(self._position[self.in_edges[1]], minlength=1)
        return int(counts.max())

    @cached_property
    def _by_row(self) -> tuple[Tensor, Tensor]:
        """The in-edges in the order of (receiver's row, sender), and the slot of each."""
        source, row = self.in_edges[0], self._position[self.in_edges[1]]
        order = (row * self._n + source).argsort()
        count = torch.bincount(row, minlength=self.m)
        return order, torch.arange(len(order)) - (count.cumsum(0) - count)[row[order]]

    def slots(self, K: int) -> Slots:
        """The hosted workers' neighbours in K slots, at least `degree`."""
        if K not in self._slots:
            order, slot = self._by_row
            source, row = self.in_edges[0][order], self._position[self.in_edges[1][order]]
            neighbours = torch.full((self.m, K), -1)
            weights = torch.zeros(self.m, K, dtype=torch.float64)
            neighbours[row, slot], weights[row, slot] = source, self._in_weights[order].double()
            place = row * K + slot
            sender_process = self._owner[source]
            places = {}
            mine = sender_process == self._rank
            if mine.any():
                places[None] = place[mine], self._position[source[mine]]
            for peer, senders in self._senders.items():
                theirs = sender_process == peer
                places[peer] = place[theirs], torch.searchsorted(senders, source[theirs])
            self._slots[K] = Slots(neighbours, weights, places)
        return self._slots[K]

    @cached_property
    def directed(self) -> bool:
        """Whether an edge of W has no reverse, at any worker."""
        receiver, sender, _, _ = _entries(self.W, self._n)
        return not np.array_equal(receiver * self._n + sender, np.sort(sender * self._n + receiver))

    @cached_property
    def out_degree(self) -> int:
        """The largest out-degree of all workers, hosted or not."""
        return int(np.bincount(_entries(self.W, self._n)[1], minlength=1).max())

    @cached_property
    def _out_places(self) -> tuple[Tensor, Tensor]:
        """The sender's row and the slot of each out-edge."""
        source = self.out_edges[0].contiguous()
        return self._position[source], torch.arange(len(source)) - torch.searchsorted(source, source)

    def out_slots(self, K: int) -> Tensor:
        """(m, K): the workers to which each hosted one sends, ascending, then −1."""
        if K not in self._out_slots:
            self._out_slots[K] = torch.full((self.m, K), -1).index_put_(self._out_places, self.out_edges[1])
        return self._out_slots[K]

    @cached_property
    def _out_slots(self) -> dict[int, Tensor]:
        return {}

    def addressed(self, K_out: int, K: int) -> Addressed:
        """The flat places of messages that differ by neighbour: in (m, K_out, …) when sent, and in (m, K, …) when received."""
        if (K_out, K) not in self._addressed:
            self._addressed[K_out, K] = self._compute_addressed(K_out, K)
        return self._addressed[K_out, K]

    @cached_property
    def _addressed(self) -> dict[tuple[int, int], Addressed]:
        return {}

    def _compute_addressed(self, K_out: int, K: int) -> Addressed:
        owner, target = self._owner, self.out_edges[1]
        row, out_slot = self._out_places
        leaves = row * K_out + out_slot
        order, slot = self._by_row
        arrives = torch.empty_like(order)
        arrives[order] = self._position[self.in_edges[1][order]] * K + slot
        to_process, from_process = owner[target], owner[self.in_edges[0]]
        # both in the order of (source, target)
        inside = leaves[to_process == self._rank], arrives[from_process == self._rank]
        out = {peer: leaves[to_process == peer] for peer in self.sends}
        into = {peer: arrives[from_process == peer] for peer in self._senders}
        return Addressed(leaves, inside, out, into)


@lru_cache(maxsize=4)
def everyone(n: int) -> Tensor:
    """W = 11ᵀ/n, the same object at every call, so that the network compiles it once."""
    return torch.full((n, n), 1 / n, dtype=torch.float64)


def _entries(W: Tensor, n: int) -> tuple[np.ndarray, np.ndarray, np.ndarray, np.ndarray]:
    """Receivers, senders and weights of the edges of W, sorted by (receiver, sender), and the diagonal of W − I."""
    coo = (W if W.layout == torch.sparse_coo else W.to_sparse_coo()).coalesce()
    (receiver, sender), weight = coo.indices().numpy(), coo.values().double().numpy()
    own = np.full(n, -1.0)
    diagonal = receiver == sender
    own[receiver[diagonal]] += weight[diagonal]
    keep = (weight != 0) & ~diagonal
    return receiver[keep], sender[keep], weight[keep], own


def _make_block(dst: np.ndarray, src: np.ndarray, weight: np.ndarray, shape: tuple[int, int]) -> Block:
    return Block(torch.from_numpy(dst), torch.from_numpy(src), torch.from_numpy(weight), shape)


def _sort_edges(
    sender: np.ndarray, receiver: np.ndarray, weight: np.ndarray, mask: np.ndarray
) -> tuple[Tensor, Tensor]:
    """(2, E) edges of a mask in the order of (source, target), and their weights."""
    sender, receiver = sender[mask], receiver[mask]
    order = sender.argsort(kind="stable")  # the receivers ascend already
    return torch.from_numpy(np.array((sender[order], receiver[order]))), torch.from_numpy(weight[mask][order])


def out_degree(schedule: Schedule) -> int:
    """The largest number of neighbours to which a worker sends in a round.

    >>> import graphs
    >>> out_degree(graphs.as_schedule(graphs.ring(5, directed=True)))
    1
    """
    senders = (_entries(schedule(k), schedule.n)[1] for k in schedule.rounds)
    return max((int(np.bincount(each, minlength=1).max()) for each in senders), default=0)


def in_degree(schedule: Schedule) -> int:
    """The largest number of neighbours that send to a worker in a round: K of the slots.

    >>> import graphs
    >>> in_degree(graphs.as_schedule(graphs.star(5))), in_degree(graphs.one_peer_exponential(8))
    (4, 1)
    """
    return max(
        (int(np.bincount(_entries(schedule(k), schedule.n)[0], minlength=1).max()) for k in schedule.rounds),
        default=0,
    )
