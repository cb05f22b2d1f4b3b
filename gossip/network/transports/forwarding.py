"""Runs the steps of `gossip.network.paths` between processes, in CPU memory. Each process talks only to its neighbours."""

from collections.abc import Callable
from functools import cached_property

import numpy as np
import torch
from torch import Tensor

from gossip.devices import CPU
from gossip.network.paths import Level, Paths
from gossip.network.transports.transport import Transport

ByPeer = dict[int, list[int]]  # peer → the roots of the items in the message to or from it


class Forwarder:
    """Runs one process's part of the collectives along `paths`, which connect the ranks of a transport.

    All methods return when this process has its result. For their argument `background`, see `Transport.finish`.
    """

    def __init__(self, transport: Transport, paths: Paths) -> None:
        self.transport = transport
        self.paths = paths
        self.rank = transport.rank

    def gather(self, own: Tensor, sizes: np.ndarray, round: int, background: bool) -> list[Tensor]:
        """Gather the byte tensor `own` from every process, and return the tensors by rank. `sizes` (n,) are their lengths."""
        items = {self.rank: own}
        for children, parents in self._outwards:
            outgoing = {peer: [items[root] for root in roots] for peer, roots in children.items()}
            incoming = {peer: sizes[roots].tolist() for peer, roots in parents.items()}
            for peer, pieces in self._exchange(outgoing, incoming, round, background).items():
                items.update(zip(parents[peer], pieces))
        return [items[root] for root in range(self.paths.n)]

    def scatter(self, own: dict[int, Tensor], sizes: np.ndarray, round: int, background: bool) -> dict[int, Tensor]:
        """Send `own[q]` to each other process q, and return the received bytes by rank. p sends `sizes[p, q]` bytes to q."""
        items = {(self.rank, peer): item for peer, item in own.items()}
        below = self._receivers
        for children, parents in self._outwards:
            outgoing = {
                peer: [items.pop((root, receiver)) for root in roots for receiver in below(root, peer)]
                for peer, roots in children.items()
            }
            pairs = {
                peer: [(root, receiver) for root in roots for receiver in below(root, self.rank)]
                for peer, roots in parents.items()
            }
            incoming = {peer: [int(sizes[pair]) for pair in peer_pairs] for peer, peer_pairs in pairs.items()}
            for peer, pieces in self._exchange(outgoing, incoming, round, background).items():
                items.update(zip(pairs[peer], pieces))
        return {root: item for (root, _), item in items.items()}

    def sum_(self, flat: Tensor, round: int, background: bool) -> None:
        """Sum a contiguous vector (d,) over all processes, in place. The result is bitwise identical in all of them."""
        if not len(flat):
            return
        if self.paths.sends_whole(flat.nbytes, adds=True):
            vectors = self.gather(flat.view(torch.uint8).clone(), np.full(self.paths.n, flat.nbytes), round, background)
            flat.zero_()
            for item in vectors:
                flat.add_(item.view(flat.dtype))
            return
        segments = flat.tensor_split(self.paths.cuts(len(flat))[1:-1].tolist())
        for children, parents in reversed(self._inwards):
            self._pass_segments(segments, parents, children, Tensor.add_, round, background)
        for children, parents in self._outwards:
            self._pass_segments(segments, children, parents, Tensor.copy_, round, background)

    def _pass_segments(
        self,
        segments: tuple[Tensor, ...],
        sent: ByPeer,
        received: ByPeer,
        apply: Callable[[Tensor, Tensor], Tensor],
        round: int,
        background: bool,
    ) -> None:
        outgoing = {peer: [segments[root].view(torch.uint8) for root in roots] for peer, roots in sent.items()}
        incoming = {peer: [segments[root].nbytes for root in roots] for peer, roots in received.items()}
        for peer, pieces in self._exchange(outgoing, incoming, round, background).items():
            for root, piece in zip(received[peer], pieces):
                if len(piece):
                    apply(segments[root], piece.view(segments[root].dtype))

    def _exchange(
        self, outgoing: dict[int, list[Tensor]], incoming: dict[int, list[int]], round: int, background: bool
    ) -> dict[int, tuple[Tensor, ...]]:
        """Run one step: send each peer's `outgoing` pieces as one message, and return received pieces of the `incoming` sizes."""
        sent = {peer: pieces[0] if len(pieces) == 1 else torch.cat(pieces) for peer, pieces in outgoing.items()}
        received = {peer: torch.empty(sum(sizes), dtype=torch.uint8, device=CPU) for peer, sizes in incoming.items()}
        sides = [{peer: [message] for peer, message in side.items() if len(message)} for side in (sent, received)]
        self.transport.start(self.transport.prepare(sides[0], sides[1], headers=False), round)
        self.transport.finish(background)
        return {peer: message.split(incoming[peer]) for peer, message in received.items()}

    @cached_property
    def _outwards(self) -> list[tuple[ByPeer, ByPeer]]:
        return [self._find_neighbours(level) for level in self.paths.outwards.levels]

    @cached_property
    def _inwards(self) -> list[tuple[ByPeer, ByPeer]]:
        return [self._find_neighbours(level) for level in self.paths.inwards.levels]

    def _find_neighbours(self, level: Level) -> tuple[ByPeer, ByPeer]:
        """Return this process's children and its parents at a level. Each maps a peer to the roots of the trees they share."""
        sides = []
        for here, there in ((level.parent, level.child), (level.child, level.parent)):
            (edges,) = np.nonzero(here == self.rank)
            sides.append({int(there[edge]): level.root[level.edge == edge].tolist() for edge in edges})
        return sides[0], sides[1]

    def _receivers(self, root: int, top: int) -> list[int]:
        """Return the processes in the subtree of `top` in the tree of `root`, including `top` itself."""
        found = [top]
        for process in found:  # a breadth-first search: the list grows during the loop
            found += self._children[root].get(process, ())
        return found

    @cached_property
    def _children(self) -> list[ByPeer]:
        """For each root, a dict that maps each process to its children in that root's tree."""
        trees: list[ByPeer] = [{} for _ in range(self.paths.n)]
        for root, parents in enumerate(self.paths.outwards.parent.tolist()):
            for child, parent in enumerate(parents):
                if child != root:
                    trees[root].setdefault(parent, []).append(child)
        return trees
