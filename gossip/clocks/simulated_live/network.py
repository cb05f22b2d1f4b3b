"""The network of a simulated live run, on which each row sends to one neighbour now, and receives from it later."""

from collections.abc import Sequence
from typing import cast

import torch
from torch import Tensor

from gossip import rng
from gossip.clocks.simulated_live.events import End
from gossip.network.codec import (
    MessageCodec,
    check_buffer_count,
    check_each_part,
    check_none_in_flight,
    refuse_row_count,
)
from gossip.network.message import row_bits, spec
from gossip.network.pair_weight import PAIR_WEIGHT
from gossip.network.payload import Payload, refuse_in
from gossip.network.subset import SubsetNetwork
from graphs import Incompatible, Schedule

Message = tuple[Tensor, ...]  # the tensors (1, …) that one worker has sent, and then those that it has attached


class EndsNetwork(SubsetNetwork):
    """For each of its rows, what a `PairNetwork` is for a real worker: one neighbour with `PAIR_WEIGHT`, and the same keys.

    Args:
        x: the initial models (n, d).

    Attributes:
        form: the codec of the latest message, which decodes all others.
        sent: the messages of the rows after `send`.
        sizes: their bytes, if they vary.
    """

    form: MessageCodec | None = None

    def __init__(self, schedule: Schedule, seed: int, x: Tensor) -> None:
        super().__init__(schedule, seed=seed)
        self._start = x[:1].clone() if super().together(x) else None
        self._ends: Sequence[End] = ()
        self._counters: Sequence[tuple[int, int, int]] = ()
        self._delivered: tuple[Sequence[Message], Sequence[Message]] | None = None
        self.sent: list[Message] | None = None
        self.sizes: list[float] = []

    def enter_ends(self, ends: Sequence[End], numbers: Sequence[int], restarts: Sequence[int]) -> None:
        """Make these ends the rows, in the exchanges with these `numbers`. `restarts` are those of all workers."""
        self.round = numbers[0]
        self.workers = torch.tensor([end.worker for end in ends])
        self._ends = ends
        self._counters = [
            (restarts[min(end[:2])], restarts[max(end[:2])], number) for end, number in zip(ends, numbers)
        ]
        self._draws = 0
        self._attached = ()
        self.sent = None

    def deliver(self, own: Sequence[Message], theirs: Sequence[Message]) -> None:
        """Provide each row's own message and its neighbour's for `receive`."""
        count = len(cast("MessageCodec", self.form).tensors)
        self._delivered = [message[:count] for message in own], [message[:count] for message in theirs]
        self._attached = _join([message[count:] for message in own])
        self._draws = 1 << 32  # apart from those of `send`

    def leave(self) -> None:
        self._ends = ()
        self.round = self._draws = 0
        super().leave()

    def count(self, end: End, bits: int) -> None:
        """Count a message from an end."""
        self._traffic[bits].append(end[:2])

    # -- what an algorithm uses --------------------------------------------------------------------------------------

    @property
    def neighbours(self) -> Tensor:
        """(m, 1) int64: each row's neighbour, or −1 outside an exchange."""
        return torch.tensor([end.peer for end in self._ends] or [-1] * len(self.workers))[:, None]

    @property
    def out_neighbours(self) -> Tensor:
        return self.neighbours

    @property
    def weights(self) -> Tensor:
        return torch.full((len(self.workers), 1), PAIR_WEIGHT, dtype=torch.float64)

    def keys(self, shared: bool = False) -> Tensor:
        self._draws += 1
        peers = self.neighbours[:, 0]
        pair = torch.minimum(self.workers, peers), torch.maximum(self.workers, peers)
        counters = torch.tensor(self._counters).T if self._ends else (0, 0, 0)
        workers = torch.full_like(self.workers, -1) if shared else self.workers
        return rng.key(self.seed, "live", *pair, *counters, self._draws, workers)

    def together(self, x: Tensor) -> bool:
        return self._start is not None and bool((x == self._start).all())

    def common(self, x: Tensor) -> Tensor:
        """Return the workers' common initial model, even after a restart, or zeros if they started from different models."""
        return torch.zeros_like(x) if self._start is None else self._start.expand_as(x).clone()

    def coin(self, p: float) -> bool:
        raise Incompatible(
            "net.coin is not available under the live clock, whose workers have no common rounds. Use clock=lockstep."
        )

    def _send(self, parts: tuple[Tensor | Payload, ...], addressed: bool) -> None:
        check_none_in_flight(self.sent, self.round)
        codec = MessageCodec.from_parts(parts, lambda index, rows: rows)
        tensors = codec.tensors
        m = len(self._ends)
        if any(not tensor.ndim or len(tensor) != m for tensor in tensors):
            refuse_row_count(tensors, m, 1 if addressed else None)
        check_each_part(parts, m, refuse_in)
        specs = spec(tensors)
        if self.form is not None and specs != spec(self.form.tensors):
            raise Incompatible(
                f"A live message has {row_bits(specs) // 8} bytes in parts of other shapes than the one before. The neighbour's "
                "buffer has a fixed length. Use a compressor whose (maximum) message length depends only on the number of "
                "parameters."
            )
        self.form = codec
        bits = [row_bits(specs)] * m
        if (used := codec.used) is not None:
            self.meter.varies = True
            bits = (row_bits(specs[:-1]) + 8 * used).tolist()
        for end, each in zip(self._ends, bits):
            self.count(end, each)
        self.sizes = [each / 8 for each in bits]
        self.sent = split_rows(tensors)

    def take_sent(self) -> list[Message]:
        """Return the message that each row has sent, with what it has attached."""
        if self.sent is None:
            raise Incompatible(
                f"Nothing was sent in exchange {self.round}, but the live clock needs one message in each direction. Use "
                "clock=lockstep."
            )
        if not self._attached:
            return self.sent
        return [message + attached for message, attached in zip(self.sent, split_rows(self._attached))]

    def receive(self, *into: Tensor, scale: float = 1.0) -> None:
        own, theirs = self._pop_delivered()
        for messages, weight in ((own, -PAIR_WEIGHT), (theirs, PAIR_WEIGHT)):
            payloads = self._decode(messages)
            check_buffer_count(len(payloads), len(into))
            for payload, buffer in zip(payloads, into):
                payload.add_to(buffer, weight * scale)

    def receive_each(self, *into: Tensor) -> tuple[Tensor, ...]:
        parts = tuple(payload.dense()[:, None] for payload in self._decode(self._pop_delivered()[1]))
        if not into:
            return parts
        check_buffer_count(len(parts), len(into))
        return tuple(buffer.copy_(part) for buffer, part in zip(into, parts))

    def receive_each_compressed(self) -> Payload:
        payloads = self._decode(self._pop_delivered()[1])
        check_buffer_count(len(payloads), 1)
        return payloads[0]

    def _pop_delivered(self) -> tuple[Sequence[Message], Sequence[Message]]:
        delivered = self._delivered
        self._delivered = None
        if delivered is None:
            raise RuntimeError(
                f"No message has arrived in exchange {self.round}. Receive once, in the algorithm's receive."
            )
        return delivered

    def _decode(self, messages: Sequence[Message]) -> tuple[Payload, ...]:
        return cast("MessageCodec", self.form).with_tensors(_join(messages)).payloads


def split_rows(tensors: Sequence[Tensor]) -> list[Message]:
    """Return a copy of each row of the tensors (m, …). A view would keep all rows in memory while one is in flight."""
    return list(zip(*([row.clone() for row in tensor.split(1)] for tensor in tensors)))


def _join(messages: Sequence[Message]) -> tuple[Tensor, ...]:
    return tuple(map(torch.cat, zip(*messages)))
