"""One neighbour under the live clock: a process group of two, the present exchange, and the state that belongs to the edge."""

import contextlib
import datetime
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any, cast

import torch
import torch.distributed as dist
from torch import Tensor

from gossip.clocks.live.pair import PairNetwork
from gossip.network.transports.links import Channel
from gossip.network.transports.store import CONNECT, Watched

HEADER, BODY, MIX = range(3)  # tags: a header, the data after it, and the last rounds


class Closed(Exception):
    """The connection to a neighbour is closed, or must be closed."""


@contextlib.contextmanager
def closing() -> Iterator[None]:
    """Turn errors of the connection into `Closed`: the neighbour is lost. Other errors do not change."""
    try:
        yield
    except RuntimeError as error:
        raise Closed(str(error)) from error


class Edge:
    """A process group of two, so that the loss of a neighbour closes no other connection; a network of two; memory.

    Attributes:
        open: whether the two workers are connected.
        number: of the latest exchange, counted from 1.
        pending: whether this worker has sent its message of that exchange, and the neighbour's has not arrived.
        begun, step: the time in seconds and the number of own steps when this worker began it.
        sending: whether the own message of the last exchange may still be in the buffer that the next one needs.
        last_sent: the time of the last message to the neighbour.
        restarts: how often the neighbour was restarted.
        memory: leaves of the state that belong to this edge alone, by name.
    """

    def __init__(self, own: int, peer: int, net: PairNetwork, memory: dict[str, Tensor]) -> None:
        self.peer, self.own_rank, self.peer_rank = peer, int(own > peer), int(own < peer)
        self.pair = (min(own, peer), max(own, peer))
        self.net, self._initial = net, memory
        self.memory = {name: leaf.clone() for name, leaf in memory.items()}
        self.restarts = 0
        self.reset()

    def reset(self) -> None:
        """Return to the state before the first message."""
        self._channel: Channel | None = None
        self.open = self.pending = self.sending = False
        self.number = self.step = self.kind = 0
        # Buffers and handles must be kept until a message has left: a dropped handle closes the connection.
        self.works: list[Any] = []  # handles of the own message of the exchange
        self.header: Tensor | None = None  # its header
        self.notes: list[Any] = []  # (header, data, handles) of all other messages
        self.begun = self.last_sent = time.monotonic()
        self.net.forget()
        for name, leaf in self._initial.items():
            self.memory[name].copy_(leaf)

    @property
    def group(self) -> Any:
        """The process group; None until it is connected."""
        return self._channel and self._channel.group

    @property
    def free(self) -> bool:
        """Whether an exchange can begin on this edge."""
        return self.open and not self.pending and not self.sending

    def connect(self, store: Any, restarts: str, timeout: float, dead: Callable[[], bool] | None = None) -> None:
        """Connect to the neighbour in a group of two. Its name contains `restarts`: restarted workers need a new group.

        `dead` tells whether the neighbour has died, so that nobody waits for it. Without `dead`, the wait ends at the timeout.
        """
        store = dist.PrefixStore(f"{self.pair[0]}-{self.pair[1]}/{restarts}", store)
        self.timeout = timeout
        # It polls, as a thread that waits in the store keeps all others from it.
        watched = Watched(store, lambda: "it has died" if dead is not None and dead() else "", timeout)
        with closing():
            self._channel = Channel(watched, self.own_rank, 2, min(timeout, CONNECT), lazy=False)

    def receive(self, buffer: Tensor, tag: int) -> None:
        """Wait for the neighbour's next message of this tag."""
        with closing():
            work = self.group.recv([buffer], self.peer_rank, tag)
            if tag == HEADER:  # short, and awaited by every idle edge, which must not keep looking at its connection
                work.wait(datetime.timedelta(seconds=self.timeout))
            else:
                self.wait([work])

    def send(self, buffer: Tensor, tag: int) -> Any:
        """Start to send a message. Keep its buffer and the returned handle until it has left."""
        self.last_sent = time.monotonic()
        return self.group.send([buffer], self.peer_rank, tag)

    def wait_until_sent(self) -> None:
        """Wait until the own message of the exchange has left."""
        with closing():
            self.wait(self.works)

    def wait(self, works: list[Any]) -> None:
        """Wait for these handles; raises a RuntimeError if the connection ends."""
        cast("Channel", self._channel).wait(works, [(self.peer_rank,)] * len(works), self.timeout)

    def close(self) -> None:
        """Close the connection, which ends the waits at both ends."""
        if (channel := self._channel) is not None:
            channel.hang_up()
            channel.sockets.forget()

    def release(self) -> None:
        """Free the connection and the memory of an edge whose clock has finished, without waiting for garbage collection."""
        self._channel = self.net = cast("Any", None)
        self.open, self.works, self.notes, self.memory, self._initial = False, [], [], {}, {}


def serve(edge: Edge, clock: Any) -> None:
    """The thread of an edge: answer the neighbour until it has ended, also after it was restarted.

    `clock` is the `Live` that owns the edge.
    """
    try:
        with torch.no_grad():
            while not clock.ending:
                try:
                    _connect(edge, clock)
                    while clock.next_message(edge):
                        pass
                    return
                except Closed as closed:
                    with clock.lock:
                        clock.lose(edge, str(closed))
                    edge.close()  # so that the neighbour notices it now
                if not _restarted(edge, clock):
                    return
    except BaseException as error:  # the worker's next call raises it
        clock.fail(error)


def _connect(edge: Edge, clock: Any) -> None:
    """Connect to the neighbour, whose process may have been restarted."""
    edge.restarts = _restarts(edge, clock)
    dead = None if clock.incidents is None else lambda: clock.incidents()[0].count(edge.peer) > edge.restarts
    restarts = (clock.restarts, edge.restarts) if clock.rank < edge.peer else (edge.restarts, clock.restarts)
    name = "{}-{}".format(*restarts)
    if restarts != (0, 0):
        _await_neighbour(edge, clock, name, dead or (lambda: False))
    edge.connect(clock.store, name, clock.timeout, dead)
    clock.opened(edge, restarts)


def _restarts(edge: Edge, clock: Any) -> int:
    """How often the neighbour was restarted so far."""
    key = f"restarts/{edge.peer}"
    return int(clock.store.get(key)) if clock.store.check([key]) else 0


def _restarted(edge: Edge, clock: Any) -> bool:
    """Wait until a lost neighbour is restarted; False if it will not be, or if this worker ends."""
    while edge.peer in clock.returning and not clock.ending:
        if _restarts(edge, clock) > edge.restarts:
            with clock.lock:
                edge.reset()
            return True
        time.sleep(0.05)
    return False


def _await_neighbour(edge: Edge, clock: Any, restarts: str, dead: Callable[[], bool]) -> None:
    """After a restart, wait until the neighbour is ready to connect; raises `Closed` if it has ended."""
    key = f"ready/{edge.pair[0]}-{edge.pair[1]}/{restarts}/"
    clock.store.set(f"{key}{clock.rank}", "")
    deadline = time.monotonic() + clock.timeout
    while not clock.store.check([f"{key}{edge.peer}"]):
        if clock.store.check([f"finished/{edge.peer}"]) or dead() or time.monotonic() > deadline or clock.ending:
            raise Closed("it has ended")
        time.sleep(0.02)


def start_threads(edges: dict[int, Edge], target: Callable[[Edge], None]) -> list[threading.Thread]:
    """Start a thread for each edge."""
    threads = [
        threading.Thread(target=target, args=(edge,), name=f"gossip with {peer}", daemon=True)
        for peer, edge in edges.items()
    ]
    for thread in threads:
        thread.start()
    return threads
