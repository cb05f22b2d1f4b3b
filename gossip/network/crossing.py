"""Exchanges messages with other processes in steps, and checks the received ones. At most two chunks per peer are in flight."""

import math
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import cached_property
from typing import Any, TypeVar, cast

import torch
from torch import Tensor

from gossip.devices import CPU, pins
from gossip.network.late import Late
from gossip.network.message import Message
from gossip.network.meter import Meter
from gossip.network.payload import refuse_in
from gossip.network.staging import WINDOW, Route, Step
from gossip.network.transports.transport import Transport

T = TypeVar("T")
Use = Callable[[Step], Any]  # processes the columns of a step


class DamagedMessage(RuntimeError):
    """The checksum of a received message is wrong."""


class Crossing:
    """The exchanges of a network with other processes, one after another.

    Args:
        transport: None if all rows are in this process.
        rank: this process.
        meter: counts the bytes on the wire.
    """

    def __init__(self, transport: Transport | None, rank: int, meter: Meter) -> None:
        self.transport, self.rank, self.meter = transport, rank, meter
        self.round = self.sequence = 0
        self.tolerant = False  # whether rows that are not finite may be sent; then all rows arrive before any is used
        self.route: Route | None = None
        self.relays = False  # whether the thread sends and receives all messages, so that their waits block no caller
        self._background: Future | None = None
        self.late = Late()

    def begin(self, round: int, sequence: int) -> None:
        """Begin a round, whose messages are numbered from `sequence` on."""
        self.round, self.sequence = round, sequence

    def depart(self, route: Route) -> None:
        """Start the first steps of an exchange."""
        self.route = route
        if not self.tolerant and route.own is not None and not route.own.lead.buffer.is_cpu:
            self._refuse_at_once([part for step in route.steps for _, part in step.own])
        for message in route.leaving:
            message.lead.seal(self.round, self.rank, self.sequence)
        for number in range(min(WINDOW, len(route.steps))):
            self._start(number)

    def arrive(self) -> dict[int, Message]:
        """The messages of the other processes, of an exchange of one step."""
        if self.route is None:  # compressed messages in a single process
            return {}
        incoming = self.route.incoming
        self._finish(0)
        self._end()
        return incoming

    def cross(self, own: Use, others: Use, *, first_wait: bool = False, background: bool = False) -> None:
        """Do all steps. In each, process the columns of the hosted rows, then wait for those of the others and process them.

        Args:
            first_wait: process the hosted rows after the wait, because they are sent without a copy and this changes them.
            background: whether a background thread does it, so that its waits are not counted.
        """
        steps, first_wait = cast("Route", self.route).steps, first_wait or self.tolerant
        for number, step in enumerate(steps):
            if first_wait:
                self._finish(number, background)
            own(step)
            if not first_wait:
                self._finish(number, background)
            others(step)
            self._start(number + WINDOW)
        self._end()

    def cross_in_background(self, own: Use, others: Use, device: torch.device = CPU) -> None:
        """Do the same in a thread, whose kernels join the caller's stream on the device; `wait` waits for it."""
        self._background = self.submit(lambda: self.cross(own, others, background=True), device)

    def submit(self, work: Callable[[], T], device: torch.device) -> Future[T]:
        """Call `work` in the thread, in the caller's inference mode, and on the caller's stream on the device."""
        stream = None if device.type == "cpu" else torch.accelerator.current_stream(device)
        inference = torch.is_inference_mode_enabled()

        def call() -> T:
            if stream is not None:
                torch.accelerator.set_stream(stream)
            with torch.inference_mode(inference), torch.no_grad():
                return work()

        return self.pool.submit(call)

    @property
    def in_background(self) -> bool:
        """Whether a thread does this exchange, and `wait` has not been called."""
        return self._background is not None

    def wait(self) -> None:
        """Wait for the thread."""
        future, self._background = cast("Future", self._background), None
        cast("Transport", self.transport).wait(future, self.round)

    def refuse(self, rows: Tensor) -> None:
        """Refuse rows that are not finite. On an accelerator with all rows in this process, the error comes some rounds later."""
        if self.transport is None and not rows.is_cpu and (rows.is_meta or pins(rows.device)):
            self.late.check(rows)
        else:
            refuse_in(rows)

    def _refuse_at_once(self, parts: list[Tensor]) -> None:
        """`refuse` for all parts of a message on an accelerator, with at most one wait of the host."""
        parts = [part for part in parts if part.is_floating_point() and part.numel()]
        if self.transport is None or not math.isfinite(sum(part.sum(dtype=torch.float32) for part in parts)):
            for part in parts:
                self.refuse(part)

    def _start(self, number: int) -> None:
        route = self.route
        if route is None or number >= len(route.steps):  # the exchange may have been abandoned meanwhile
            return
        step = route.steps[number]
        if not self.tolerant:
            for _, part in step.own:  # now, as sending reads it in any case
                if part.is_cpu:
                    self.refuse(part)
        if step.batch is not None:
            if route.checked:
                self._sign(route, number)
            cast("Transport", self.transport).start(step.batch, self.round)
            self.meter.wire_bytes += step.sent

    def _finish(self, number: int, background: bool = False) -> None:
        route = cast("Route", self.route)
        if route.steps[number].batch is None:
            return
        cast("Transport", self.transport).finish(background or self.relays, None if number else self._check_header)
        if route.checked:
            self._refuse_changed(route, number)

    def _check_header(self, q: int) -> None:
        cast("Route", self.route).incoming[q].lead.check(self.round, q, self.sequence)

    def _sign(self, route: Route, number: int) -> None:
        for message in route.leaving:
            if number < message.steps:
                message.sign(number)

    def _refuse_changed(self, route: Route, number: int) -> None:
        for q, message in route.incoming.items():
            if number < message.steps and not message.intact(number):
                raise DamagedMessage(
                    f"A message from rank {q} in round {self.round} was changed on its way, as the checksum of its chunk "
                    f"{number} is wrong. It was not used. Look at the memory and the network of both hosts."
                )

    def _end(self) -> None:
        self.route = None
        self.sequence += self.transport is not None

    @cached_property
    def pool(self) -> ThreadPoolExecutor:
        """The thread of exchanges in the background."""
        return ThreadPoolExecutor(1, "gossip")
