"""Brings the warnings of the ranks that torchrun has started to rank 0, which prints and records them."""

import contextlib
import logging
import threading
from collections.abc import Callable, Iterator

import gossip
from experiments.record.diagnostics.warning_capture import Caught, listen, print_unless_logging_does, relay


class Outbox:
    """The warnings of this rank that rank 0 does not have yet. At rank 0 it stays empty."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._waiting: list[Caught] = []
        self._send: Callable[[Caught], None] | None = None

    def put(self, warning: Caught) -> None:
        """Send or hold a warning. One about the network is printed here, because it may never reach rank 0."""
        if warning.logger.startswith("gossip.network") and not warning.is_printed:
            print_unless_logging_does(logging.getLogger(warning.logger), warning.text)
            warning = warning._replace(is_printed=True)
        with self._lock:
            if self._send is None:
                self._waiting.append(warning)
            else:
                self._send(warning)

    def deliver(self, transport: gossip.Transport) -> None:
        """Pass the warnings of all ranks to rank 0. Every rank must call this."""
        items = [list(warning) for warning in self._waiting]
        received = transport.gather(items, "share the warnings")
        with self._lock:
            del self._waiting[: len(items)]
        if transport.rank == 0:
            for fields in (fields for items in received for fields in items):
                relay(Caught(*fields))

    def send_with(self, send: Callable[[Caught], None]) -> None:
        """Call `send` with the waiting warnings, and with each later one."""
        with self._lock:
            self._send = send
            while self._waiting:
                send(self._waiting.pop(0))

    @contextlib.contextmanager
    def collect(self) -> Iterator[None]:
        """Collect this rank's warnings. Print those that a failure keeps from rank 0."""
        try:
            with listen(self.put, prints=False):
                yield
        finally:
            for warning in self._waiting:
                if not warning.is_printed:
                    print_unless_logging_does(logging.getLogger(warning.logger), warning.text)
