"""The message buffers that the edges of a live worker share, so that its memory does not grow with its degree."""

import time
from collections.abc import Callable
from typing import NamedTuple

from gossip.clocks.live.pair import PairBuffers, PairNetwork
from gossip.clocks.live.rules import SMALL, seconds_until_turn


class _Loan(NamedTuple):
    buffers: PairBuffers
    to_answer: bool
    since: float


class BufferPool:
    """Lends buffers to the network of an edge for one exchange. Call its methods under the clock's lock.

    One set of buffers serves the exchange that this worker has begun, and one serves its answers in turn. An exchange that has
    its buffers at both ends needs nothing else, and its beginner has them from the start. So waits for buffers form no cycle.
    An overdue exchange, as with a paused neighbour, keeps its buffers, and the other edges get a new set.

    Args:
        first: the buffers of a trial message; None for a worker without neighbours.

    Attributes:
        message_bytes: the largest length of a message.
        is_small: whether a set is so small that no exchange waits for one.
    """

    def __init__(self, first: PairBuffers | None) -> None:
        self.message_bytes = 0 if first is None else first.incoming.nbytes
        self.is_small = first is None or first.nbytes + first.slots.nbytes <= SMALL
        self._allocate: Callable[[], PairBuffers] = PairBuffers if first is None else first.make_allocator()
        self._spare = [] if first is None else [first]
        self._loans: dict[PairNetwork, _Loan] = {}

    def seconds_until_free(self, to_answer: bool, patience: float) -> float:
        """Return how long a new exchange must wait at most, if an exchange is overdue after `patience` seconds."""
        starts = [loan.since for loan in self._loans.values() if loan.to_answer == to_answer]
        return 0.0 if self.is_small else seconds_until_turn(starts, time.monotonic(), patience)

    def lend(self, net: PairNetwork, to_answer: bool) -> PairBuffers:
        """Give `net` a set of buffers unless it has one, and return the set."""
        if net not in self._loans:
            buffers = self._spare.pop() if self._spare else self._allocate()
            self._loans[net] = _Loan(buffers, to_answer, time.monotonic())
            net.use_buffers(buffers)
        return self._loans[net].buffers

    def has_lent(self, net: PairNetwork) -> bool:
        return net in self._loans

    def take_back(self, net: PairNetwork, reusable: bool = True) -> None:
        """End the loan to `net`, if it has one. Buffers that a connection may still use are not `reusable`."""
        loan = self._loans.pop(net, None)
        if loan is None:
            return
        net.use_buffers(PairBuffers())
        if reusable and (self.is_small or len(self._spare) < 2):
            self._spare.append(loan.buffers)

    def free_spare(self) -> None:
        self._spare.clear()
