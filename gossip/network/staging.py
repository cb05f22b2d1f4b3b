"""The send and receive buffers of a network, and the steps in which its messages are sent."""

import math
from dataclasses import dataclass, replace
from functools import cached_property
from typing import NamedTuple, cast

import torch
from torch import Tensor

from gossip.devices import CPU, pins
from gossip.network.message import Message, Piece, Spec, cut, row_bits, spec
from gossip.network.routing import Addressed, Plan
from gossip.network.transports.transport import FIRST, Batch, Transport

WINDOW = 2  # chunks of a large message in flight at the same time
DIRECT = 8  # NCCL's chunks are so many times as large: they only limit the memory, and need not fit a cache


class Memory(NamedTuple):
    """Where buffers are allocated."""

    device: torch.device
    pinned: bool = False


class Step(NamedTuple):
    """One step of an exchange: at most one chunk to and from each other process. The first step also has the leads."""

    batch: Batch | None
    sent: int  # bytes
    own: list[tuple[Piece, Tensor]]  # columns of the hosted rows
    others: list[tuple[int, Piece, Tensor]]  # received columns, with their process


@dataclass
class Route:
    """The buffers and the steps of a message with given dtypes and shapes, for a given W."""

    own: Message | None  # the sent rows, which the receiving step needs
    fills: list[tuple[Tensor | None, Message]]  # the rows (None: all) to copy into each message
    incoming: dict[int, Message]
    outgoing: dict[int, Message]
    steps: list[Step]
    checked: bool  # whether messages have checksums

    @cached_property
    def leaving(self) -> list[Message]:
        """The sent messages; one to several processes is listed once."""
        return list({id(message): message for message in self.outgoing.values()}.values())

    @cached_property
    def bits(self) -> int:
        """The bits of one worker's plain rows."""
        return row_bits(cast("Message", self.own).specs)


class Staging:
    """Persistent buffers of one network, and the routes that use them.

    The hosted rows stay on their device. Messages to and from other processes are there too if NCCL carries them, and in main
    memory if gloo does.

    Args:
        transport: None if all rows are in this process.
        chunk: bytes of a chunk of a large tensor; infinite if all rows are in this process.
        checked: whether messages have checksums.

    Attributes:
        background: whether the caller computes while a message is in flight.
    """

    def __init__(self, transport: Transport | None, chunk: float, checked: bool = False) -> None:
        self.transport, self.limit, self.checked = transport, chunk, checked
        self.background = False
        self._direct = not getattr(transport, "staged", True) and not checked
        self._messages: dict[tuple, Message] = {}
        self._sums: dict[tuple, tuple[Tensor, ...]] = {}

    def is_direct(self, device: torch.device) -> bool:
        """Whether NCCL sends rows straight from this device."""
        return self._direct and device.type != "cpu"

    def _limit(self, device: torch.device) -> float:
        """Bytes of a chunk of plain rows. Under NCCL no thread may start later chunks, so an overlapped message is whole."""
        if not self.is_direct(device):
            return self.limit
        return math.inf if self.background else DIRECT * self.limit

    def _wire(self, device: torch.device, varies: bool = False) -> Memory:
        """Where the messages of rows on a device are while they travel."""
        if self.is_direct(device):
            if not varies:
                return Memory(device)
            cast("Transport", self.transport).note_staging(
                "their length varies, and NCCL would send them at full capacity"
            )
        return Memory(CPU, pins(device))

    def rows(
        self, plan: Plan, specs: tuple[Spec, ...], m: int, device: torch.device, payload: bool, varies: bool = False
    ) -> Route:
        """The route of one message to all neighbours. Only plain rows may be cut into chunks, and are kept."""
        key = specs, device, "payload" if payload else "rows"
        if key not in plan.routes:
            limit, wire = math.inf if payload else self._limit(device), self._wire(device, varies)
            all_rows = tuple(range(m))
            own = None if payload else self._message("own", 0, specs, m, Memory(device), limit)
            fills: list[tuple[Tensor | None, Message]] = [] if own is None else [(None, own)]
            messages = {all_rows: own} if own is not None and wire.device == device else {}
            outgoing = {}
            for q, rows in plan.sends.items():
                selected = tuple(rows.tolist())
                if selected not in messages:
                    messages[selected] = self._message("out", len(messages), specs, len(rows), wire, limit)
                    fills.append((None if selected == all_rows else rows, messages[selected]))
                outgoing[q] = messages[selected]
            if payload and wire.device == CPU:  # there its numbers can be checked once more without a wait
                own = messages.get(all_rows)
            plan.routes[key] = self._along(own, fills, outgoing, self._incoming(plan, specs, wire, limit))
        return plan.routes[key]

    def addressed(
        self,
        plan: Plan,
        specs: tuple[Spec, ...],
        places: Addressed,
        device: torch.device,
        payload: bool,
        varies: bool = False,
    ) -> Route:
        """The route of a message that differs by neighbour, from rows (m · K, …)."""
        key = specs, device, "addressed payload" if payload else "addressed"
        if key not in plan.routes:
            limit, wire = math.inf if payload else self._limit(device), self._wire(device, varies)
            inside, _ = places.inside
            own = None if payload else self._message("own", 1, specs, len(inside), Memory(device), limit)
            fills: list[tuple[Tensor | None, Message]] = [] if own is None else [(inside, own)]
            outgoing, incoming = {}, {}
            for slot, (q, rows) in enumerate(places.out.items()):
                outgoing[q] = self._message("addressed", slot, specs, len(rows), wire, limit)
                fills.append((rows, outgoing[q]))
            for slot, (q, rows) in enumerate(places.into.items()):
                incoming[q] = self._message("in", slot, specs, len(rows), wire, limit, WINDOW)
            plan.routes[key] = self._along(own, fills, outgoing, incoming)
        return plan.routes[key]

    def in_place(self, plan: Plan, rows: tuple[Tensor, ...]) -> Route | None:
        """The route of the only hosted row, whose large parts are not copied on their device; None if that is impossible."""
        key = tuple([(r.dtype, r.shape, r.is_cpu) for r in rows])
        large, addresses, route = plan.routes.get(key, (True, None, None))
        now = [r.data_ptr() for r in rows if r.is_contiguous()] if large else []
        if now != addresses:
            specs, device = spec(rows), rows[0].device
            limit, wire = self._limit(device), self._wire(device)
            large = bool(cut(specs, 1, limit)[1])
            if any(shape[:1] != (1,) for _, shape, _ in key):  # which `send` refuses
                route = None
            elif not large:
                route = self.rows(plan, specs, 1, device, payload=False)
            elif len(now) == len(rows):
                own = Message(specs, 1, limit, device=device, over=rows, checked=self.checked)
                out = own if wire.device == device else self._message("out", 0, specs, 1, wire, limit)
                incoming = self._incoming(plan, specs, wire, limit)
                route = self._along(own, [] if out is own else [(None, out)], dict.fromkeys(plan.sends, out), incoming)
            else:
                route = None
            plan.routes[key] = large, now if large else [], route
        return route

    def narrowed(self, route: Route) -> Route:
        """The same route, which sends only the used part of the leads if the transport allows it."""
        transport, (step,) = cast("Transport", self.transport), route.steps
        for message in route.incoming.values():
            message.lead.varies = True
        if not transport.stretches:
            return route
        out = {q: [m.lead.buffer[: m.lead.length]] for q, m in route.outgoing.items()}
        batch = transport.prepare(out, {q: m.buffers(0) for q, m in route.incoming.items()})
        return replace(route, steps=[step._replace(batch=batch, sent=sum(b.numel() for (b,) in out.values()))])

    def private(self, slot: int, x: Tensor) -> Tensor:
        """A copy of rows in a persistent buffer."""
        (copy,) = self._message("private", slot, ((x.dtype, tuple(x.shape[1:])),), len(x), Memory(x.device)).lead.parts
        return copy.copy_(x)

    def sums(self, specs: tuple[Spec, ...], like: tuple[Tensor, ...]) -> tuple[Tensor, ...]:
        """Persistent buffers of zeros, one like each of these tensors, but of at least 32 bits."""
        if specs not in self._sums:
            self._sums[specs] = tuple(
                p.new_empty(p.shape, dtype=torch.promote_types(p.dtype, torch.float32)) for p in like
            )
        for total in self._sums[specs]:
            total.zero_()
        return self._sums[specs]

    @property
    def nbytes(self) -> int:
        """Bytes of all buffers."""
        sums = sum(total.nbytes for totals in self._sums.values() for total in totals)
        messages = list(self._messages.values())  # a relay may add one meanwhile
        return sums + sum(message.nbytes for message in messages)

    def _incoming(self, plan: Plan, specs: tuple[Spec, ...], wire: Memory, limit: float) -> dict[int, Message]:
        return {
            q: self._message("in", slot, specs, block.shape[1], wire, limit, WINDOW)
            for slot, (q, block) in enumerate(plan.remote.items())
        }

    def _along(
        self,
        own: Message | None,
        fills: list[tuple[Tensor | None, Message]],
        outgoing: dict[int, Message],
        incoming: dict[int, Message],
    ) -> Route:
        """The route in which step s sends and receives chunk s of every message."""
        steps = []
        exchanged = max((m.steps for m in (*outgoing.values(), *incoming.values())), default=0)
        for s in range(max(1, exchanged, own.steps if own is not None else 0)):
            out, into = ({q: m.buffers(s) for q, m in side.items() if s < m.steps} for side in (outgoing, incoming))
            batch = cast("Transport", self.transport).prepare(out, into, s == 0) if s < exchanged else None
            sent = sum(b.numel() for buffers in out.values() for b in buffers)
            others = [(q, *place) for q, m in incoming.items() for place in m.at(s)]
            steps.append(Step(batch, sent, own.at(s) if own is not None else [], others))
        return Route(own, fills, incoming, outgoing, steps, self.checked)

    def _message(
        self,
        kind: str,
        slot: int,
        specs: tuple[Spec, ...],
        rows: int,
        memory: Memory,
        limit: float = math.inf,
        rooms: int | None = None,
    ) -> Message:
        """Persistent buffers, numbered by slot and not by peer, so that schedules with many peers need few."""
        key = kind, slot, specs, rows, limit, memory
        if key not in self._messages:
            room = FIRST if kind == "in" else 0
            self._messages[key] = Message(
                specs, rows, limit, rooms, memory.device, room=room, checked=self.checked, pinned=memory.pinned
            )
        return self._messages[key]


def addressed_rows(route: Route, places: Addressed, rows: int) -> tuple[Tensor, ...]:
    """The rows (m · K, …) of a message that differs by neighbour, copied together from its send buffers."""
    own = cast("Message", route.own).read()
    rows_of_all = tuple(part.new_zeros(rows, *part.shape[1:]) for part in own)
    for where, parts in [(places.inside[0], own)] + [(places.out[q], m.read()) for q, m in route.outgoing.items()]:
        for into, part in zip(rows_of_all, parts):
            into[where] = part.to(into.device)
    return rows_of_all
