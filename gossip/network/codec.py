"""The parts of one message, plain rows and payloads in any mixture: checked, converted to the sent tensors, and back."""

from collections.abc import Callable
from typing import NamedTuple, NoReturn, cast

import torch
from torch import Tensor

from gossip.network.message import Message
from gossip.network.payload import Dense, Payload
from gossip.network.staging import Route

_PLAIN_TYPES = (Tensor, Dense)


class MessageCodec(NamedTuple):
    """The parts of one message, which turn into the `tensors` to send, and `decode` received messages of the same form.

    Attributes:
        payloads: the parts; plain rows are a `Dense`.
        order: in which they are sent; one of variable length is the last.
        plain: whether all parts are plain rows.
    """

    payloads: tuple[Payload, ...]
    order: tuple[int, ...]
    plain: bool

    @classmethod
    def from_parts(
        cls, parts: tuple[Tensor | Payload, ...], copy_rows: Callable[[int, Tensor], Tensor]
    ) -> "MessageCodec":
        """The codec of a message. In a mixture, plain rows are copied by `copy_rows(number, rows)`, as they may change."""
        if not parts:
            raise ValueError("A message without parts was sent. It needs at least one tensor or payload. Pass one.")
        plain = all(isinstance(part, _PLAIN_TYPES) for part in parts)
        for number, part in enumerate(parts):
            if isinstance(part, Tensor) and part.layout != torch.strided:
                raise TypeError(
                    f"Part {number} of a message has layout {part.layout}. Parts are dense tensors or payloads. Send "
                    "its to_dense(), or what a compressor such as gossip.TopK makes of it."
                )
        payloads = []
        for number, part in enumerate(parts):
            if isinstance(part, Payload):
                payloads.append(part)
            elif plain:
                payloads.append(Dense(part))
            else:
                payloads.append(Dense(copy_rows(number, part)))
        if plain:
            return cls(tuple(payloads), tuple(range(len(payloads))), plain=True)
        varies = [i for i, payload in enumerate(payloads) if payload.used is not None]
        if len(varies) > 1:
            raise ValueError(
                f"One message has {len(varies)} payloads of variable length. It can have at most one, which is sent last. "
                "Send the others in a form of fixed length."
            )
        fixed = [i for i in range(len(payloads)) if i not in varies]
        return cls(tuple(payloads), (*fixed, *varies), plain=False)

    @property
    def tensors(self) -> tuple[Tensor, ...]:
        """All tensors, in the order in which they are sent."""
        return tuple(tensor for i in self.order for tensor in self.payloads[i].parts())

    @property
    def used(self) -> Tensor | None:
        """(rows,) the number of used bytes of the last tensor, in main memory; None in a message of fixed length."""
        used = self.payloads[self.order[-1]].used
        return None if used is None else used.cpu()

    def with_tensors(self, tensors: tuple[Tensor, ...]) -> "MessageCodec":
        """The same parts with other tensors."""
        payloads, start = list(self.payloads), 0
        for i in self.order:
            stop = start + len(payloads[i].parts())
            payloads[i] = payloads[i].like(tensors[start:stop])
            start = stop
        return self._replace(payloads=tuple(payloads))

    def decode(self, message: Message, device: torch.device | None = None) -> "MessageCodec":
        """The parts of a received message. It is copied to the device as it came, and decoded there."""
        tensors = message.head.parts_on(device)
        received = self.with_tensors(tensors)
        if self.used is None:
            return received
        last = message.head.unpack(cast("Tensor", received.used), tensors[-1])
        return self.with_tensors((*tensors[:-1], last))


class PendingMessage(NamedTuple):
    """A message between `send` and `receive`.

    Attributes:
        codec: its payloads; None for plain rows, which are in the route.
        route: None if the message stays in this process without a copy.
        addressed: whether it differs by neighbour.
        versions: the version counters of rows that are sent without a copy.
    """

    codec: MessageCodec | None
    route: Route | None
    addressed: bool
    device: torch.device
    versions: tuple[int, ...] | None = None

    def check_unchanged(self) -> None:
        """Refuse rows without a copy that have changed since `send`."""
        if self.versions is None or self.codec is None:
            return
        if tensor_versions(self.codec.tensors) != self.versions:
            raise RuntimeError(
                "An algorithm with lends=True changed rows between send and receive. They are not copied, so the neighbours "
                "would receive the changed ones. Set lends=False, or change them after net.receive."
            )


def tensor_versions(tensors: tuple[Tensor, ...]) -> tuple[int, ...]:
    """torch's count of the writes to each tensor; 0 in inference mode, which has none."""
    return tuple(0 if t.is_inference() else t._version for t in tensors)


def check_none_in_flight(sent: object, round: int) -> None:
    """Refuse a second message while `sent` is in flight."""
    if sent is not None:
        raise RuntimeError(
            f"A second message was sent in round {round} before the first was received. A round has one message in "
            "flight. Send several tensors as one message, net.send(x, y)."
        )


def check_buffer_count(sent: int, given: int) -> None:
    """Refuse a number of buffers other than that of the message's parts."""
    if sent != given:
        raise ValueError(
            f"A message of {sent} parts is received into {given} buffers. Each part needs one. Pass {sent}."
        )


def refuse_row_count(tensors: tuple[Tensor, ...], m: int, width: int | None) -> NoReturn:
    """Raise the error for parts whose first axis is not the m hosted workers, or their m · width slots."""
    slots = "" if width is None else f" with {width} slots each"
    raise ValueError(
        f"The parts of a message have {[len(t) if t.ndim else 0 for t in tensors]} rows, but this process hosts {m} "
        f"workers{slots}. The first axis is the hosted workers. Send one row for each{slots and ' slot'}."
    )


def check_each_part(parts: tuple[Tensor | Payload, ...], m: int, check: Callable[[Tensor], None]) -> None:
    """Call `check` with each tensor, in which all values of a worker are one row."""
    for part in parts:
        rows = part.x if isinstance(part, Dense) else part  # compressors check their own rows
        if isinstance(rows, Tensor):
            check(rows.reshape(m, -1))
