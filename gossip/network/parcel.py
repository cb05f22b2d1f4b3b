"""The parts of one message, plain rows and payloads in any mixture: converted to the tensors that are sent, and back."""

from collections.abc import Callable
from typing import NamedTuple, cast

import torch
from torch import Tensor

from gossip.network.message import Message
from gossip.network.payload import Dense, Payload
from gossip.network.staging import Route

_ROWS = (Tensor, Dense)


class Parcel(NamedTuple):
    """The parts of one message.

    payloads: the parts; plain rows are a `Dense`. order: in which they are sent; one of variable length is the last.
    plain: whether all parts are plain rows.
    """

    payloads: tuple[Payload, ...]
    order: tuple[int, ...]
    plain: bool

    @classmethod
    def of(cls, parts: tuple[Tensor | Payload, ...], private: Callable[[int, Tensor], Tensor]) -> "Parcel":
        """The parcel of a message. In a mixture, plain rows are copied by `private(number, rows)`, as they may change."""
        if not parts:
            raise ValueError("A message without parts was sent. It needs at least one tensor or payload. Pass one.")
        plain = all(isinstance(part, _ROWS) for part in parts)
        for number, part in enumerate(parts):
            if isinstance(part, Tensor) and part.layout != torch.strided:
                raise TypeError(
                    f"Part {number} of a message has layout {part.layout}. Parts are dense tensors or payloads. Send "
                    "its to_dense(), or what a compressor such as gossip.TopK makes of it."
                )
        payloads = tuple(
            part if isinstance(part, Payload) else Dense(part if plain else private(number, part))
            for number, part in enumerate(parts)
        )
        if plain:
            return cls(payloads, tuple(range(len(payloads))), True)
        varies = [i for i, payload in enumerate(payloads) if payload.used is not None]
        if len(varies) > 1:
            raise ValueError(
                f"One message has {len(varies)} payloads of variable length. It can have at most one, which is sent last. "
                "Send the others in a form of fixed length."
            )
        return cls(payloads, tuple(i for i in range(len(payloads)) if i not in varies) + tuple(varies), False)

    @property
    def tensors(self) -> tuple[Tensor, ...]:
        """All tensors, in the order in which they are sent."""
        return tuple(tensor for i in self.order for tensor in self.payloads[i].parts())

    @property
    def used(self) -> Tensor | None:
        """(rows,) the number of used bytes of the last tensor, in main memory; None in a message of fixed length."""
        used = self.payloads[self.order[-1]].used
        return None if used is None else used.cpu()

    def like(self, tensors: tuple[Tensor, ...]) -> "Parcel":
        """The same parts with other tensors."""
        payloads, start = list(self.payloads), 0
        for i in self.order:
            stop = start + len(payloads[i].parts())
            payloads[i] = payloads[i].like(tensors[start:stop])
            start = stop
        return self._replace(payloads=tuple(payloads))

    def read(self, message: Message, device: torch.device | None = None) -> "Parcel":
        """The parcel in a received message. It is copied to the device as it came, and decoded there."""
        tensors = message.lead.parts_on(device)
        received = self.like(tensors)
        if self.used is None:
            return received
        return self.like((*tensors[:-1], message.lead.spread(cast("Tensor", received.used), tensors[-1])))


class Sent(NamedTuple):
    """A message between `send` and `receive`.

    parcel: its payloads; None for plain rows, which are in the route. addressed: whether it differs by neighbour. versions: the
    version counters of rows that are sent without a copy.
    """

    parcel: Parcel | None
    route: Route | None
    addressed: bool
    device: torch.device
    versions: tuple[int, ...] | None = None

    def refuse_changed(self) -> None:
        """Refuse rows without a copy that have changed since `send`."""
        if self.versions is not None and self.parcel is not None and versions(self.parcel.tensors) != self.versions:
            raise RuntimeError(
                "An algorithm with lends=True changed rows between send and receive. They are not copied, so the neighbours "
                "would receive the changed ones. Set lends=False, or change them after net.receive."
            )


def versions(tensors: tuple[Tensor, ...]) -> tuple[int, ...]:
    """torch's count of the writes to each tensor; 0 in inference mode, which has none."""
    return tuple(0 if t.is_inference() else t._version for t in tensors)
