"""Exchanges messages with other processes in steps, and checks the received ones. At most two chunks per peer are in flight."""

import math
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import cached_property
from typing import TypeVar, cast

import torch
from torch import Tensor

from gossip.devices import CPU, pins
from gossip.network.message import Message
from gossip.network.meter import Meter
from gossip.network.payload import refuse_in, refuse_non_finite, rows_finite
from gossip.network.staging import WINDOW, Route, Step
from gossip.network.transports.transport import Transport

T = TypeVar("T")
StepHandler = Callable[[Step], None]  # processes the columns of a step


class DamagedMessage(RuntimeError):
    """The checksum of a received message is wrong."""


class Exchange:
    """Runs a network's exchanges with other processes, one at a time.

    A message is transferred in steps of one chunk each. `start` posts the first `WINDOW` steps. `run_steps` then waits for the
    oldest, processes it, and posts the next. For a message with a single step, `receive_messages` can be used instead.

    Args:
        transport: None if all rows are in this process.
        rank: the rank of this process.
        meter: counts the bytes on the wire.
    """

    _is_checked = False  # whether the network has found the message that it is sending to be finite

    def __init__(self, transport: Transport | None, rank: int, meter: Meter) -> None:
        self.transport = transport
        self.rank = rank
        self.meter = meter
        self.round = 0
        self.sequence = 0
        # Whether rows with NaN or infinities may be sent. If so, a step's rows must all arrive before any is used.
        self.allows_nonfinite = False
        self.route: Route | None = None
        # Whether the background thread sends and receives all messages, so that waiting for them does not block the caller.
        self.relays = False
        self._background: Future | None = None
        self._stream: torch.Stream | None = None  # on which the background thread launches its kernels
        self.deferred_checks = DeferredFiniteCheck()

    def begin_round(self, round: int, sequence: int) -> None:
        """Begin a round, whose messages are numbered from `sequence` on."""
        self.round = round
        self.sequence = sequence

    @property
    def _needs_check(self) -> bool:
        return not (self.allows_nonfinite or self._is_checked)

    def start(self, route: Route) -> None:
        """Start the first steps of an exchange."""
        self.route = route
        if self._needs_check and route.own is not None and not route.own.head.buffer.is_cpu:
            self._check_finite_on_device([part for step in route.steps for _, part in step.own])
        for message in route.leaving:
            message.head.write_header(self.round, self.rank, self.sequence)
        for number in range(min(WINDOW, len(route.steps))):
            self._start_step(number)

    def receive_messages(self) -> dict[int, Message]:
        """Wait for an exchange that has a single step, and return the other processes' messages by rank."""
        if self.route is None:  # compressed messages in a single process
            return {}
        incoming = self.route.incoming
        self._finish_step(0)
        self._end_exchange()
        return incoming

    def run_steps(
        self, on_own: StepHandler, on_received: StepHandler, *, wait_first: bool = False, background: bool = False
    ) -> None:
        """Run all steps of the exchange. Each calls `on_own` for the local rows, waits for the peers, and calls `on_received`.

        Args:
            wait_first: call `on_own` only after the wait, because it changes rows that are being sent without a copy.
            background: whether this runs in a background thread, whose waiting time is not counted.
        """
        steps = cast("Route", self.route).steps
        wait_first = wait_first or self.allows_nonfinite
        for number, step in enumerate(steps):
            if wait_first:
                self._finish_step(number, background)
                on_own(step)
            else:
                on_own(step)  # while the chunks of the others are on their way
                self._finish_step(number, background)
            on_received(step)
            # This must come last, because the step that is `WINDOW` later receives into the buffers of this one.
            self._start_step(number + WINDOW)
        self._end_exchange()

    def run_steps_in_background(
        self, on_own: StepHandler, on_received: StepHandler, device: torch.device = CPU
    ) -> None:
        """Call `run_steps` in the background thread, on the caller's stream on `device`. Call `wait` to wait for it."""
        self._background = self.submit(lambda: self.run_steps(on_own, on_received, background=True), device)

    def submit(self, work: Callable[[], T], device: torch.device) -> Future[T]:
        """Run `work` in the background thread, with the caller's inference mode and stream on `device`. Return its future."""
        stream = None if device.type == "cpu" else torch.accelerator.current_stream(device)
        self._stream = stream
        inference = torch.is_inference_mode_enabled()

        def call() -> T:
            if stream is not None:
                torch.accelerator.set_stream(stream)
            with torch.inference_mode(inference), torch.no_grad():
                return work()

        return self.pool.submit(call)

    @property
    def in_background(self) -> bool:
        """Whether the current exchange was handed to the background thread, and `wait` has not been called yet."""
        return self._background is not None

    def wait(self) -> None:
        """Wait until the background thread has finished the exchange."""
        future = cast("Future", self._background)
        self._background = None
        self.result(future)

    def result(self, future: Future[T]) -> T:
        """Wait for the work of the last `submit`, and return its result. The caller may have changed its stream since then."""
        cast("Transport", self.transport).wait(future, self.round)
        if self._stream is not None:
            torch.accelerator.current_stream(self._stream.device).wait_stream(self._stream)
        return future.result()

    def check_finite(self, rows: Tensor) -> None:
        """Raise `NotFinite` if a row contains NaN or an infinity.

        On an accelerator with all workers in this process, the check is deferred, and the error comes some rounds later.
        """
        if self.transport is None and not rows.is_cpu and (rows.is_meta or pins(rows.device)):
            self.deferred_checks.check(rows)
        else:
            refuse_in(rows)

    def _check_finite_on_device(self, parts: list[Tensor]) -> None:
        """Apply `check_finite` to all parts of a message on an accelerator, with at most one host synchronization."""
        parts = [part for part in parts if part.is_floating_point() and part.numel()]
        if self.transport is None or not math.isfinite(sum(part.sum(dtype=torch.float32) for part in parts)):
            for part in parts:
                self.check_finite(part)

    def _start_step(self, number: int) -> None:
        route = self.route
        if route is None or number >= len(route.steps):  # the exchange may have been abandoned meanwhile
            return
        step = route.steps[number]
        if self._needs_check:
            for _, part in step.own:  # checking now is cheap, because sending reads the same memory
                if part.is_cpu:
                    self.check_finite(part)
        if step.batch is not None:
            if route.checked:
                self._write_checksums(route, number)
            cast("Transport", self.transport).start(step.batch, self.round)
            self.meter.wire_bytes += step.sent

    def _finish_step(self, number: int, background: bool = False) -> None:
        route = cast("Route", self.route)
        if route.steps[number].batch is None:
            return
        on_header = self._check_header if number == 0 else None
        cast("Transport", self.transport).finish(background or self.relays, on_header)
        if route.checked:
            self._verify_checksums(route, number)

    def _check_header(self, peer: int) -> None:
        cast("Route", self.route).incoming[peer].head.check_header(self.round, peer, self.sequence)

    def _write_checksums(self, route: Route, number: int) -> None:
        for message in route.leaving:
            if number < message.steps:
                message.write_checksum(number)

    def _verify_checksums(self, route: Route, number: int) -> None:
        for peer, message in route.incoming.items():
            if number < message.steps and not message.checksum_matches(number):
                raise DamagedMessage(
                    f"A message from rank {peer} in round {self.round} was changed on its way, as the checksum of its chunk "
                    f"{number} is wrong. It was not used. Check the memory and the network of both hosts."
                )

    def _end_exchange(self) -> None:
        self.route = None
        self.count_exchange()

    def count_exchange(self) -> None:
        """Advance the sequence number. A process must also count the exchanges in which it has no peer, to stay in step."""
        if self.transport is not None:
            self.sequence += 1

    @cached_property
    def pool(self) -> ThreadPoolExecutor:
        """The single-thread executor that runs exchanges in the background."""
        return ThreadPoolExecutor(1, "gossip")


class DeferredFiniteCheck:
    """Checks that rows on an accelerator are finite without synchronizing: the host reads each result some rounds later.

    It is for rows that stay in this process. They are mixed before the result is known, so a run stops some rounds late.
    """

    def __init__(self) -> None:
        self._results: deque[tuple[Tensor, torch.Event]] = deque()  # with the event after which each may be read

    def check(self, rows: Tensor) -> None:
        """Start to check rows (m, …). Raise `NotFinite` if an earlier check has meanwhile found a row that is not finite."""
        while self._results and self._results[0][1].query():
            self._read_oldest()
        if pins(rows.device) and rows.is_floating_point():  # not on the meta device, which has no values
            finite = torch.empty(len(rows), dtype=torch.bool, device=CPU, pin_memory=True)
            finite.copy_(rows_finite(rows), non_blocking=True)
            event = torch.accelerator.current_stream(rows.device).record_event()
            self._results.append((finite, event))

    def settle(self) -> None:
        """Wait for all pending checks, and raise `NotFinite` if one fails. Call this before the models are read."""
        while self._results:
            self._results[0][1].synchronize()
            self._read_oldest()

    def _read_oldest(self) -> None:
        refuse_non_finite(self._results.popleft()[0])
