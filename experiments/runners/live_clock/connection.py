"""A TCP connection between a live worker and the coordinator. Sending never blocks, and nothing is unpickled.

A message is a dict of plain values with a `kind`, followed by a body of any size, such as a file. On the wire both are blocks,
each preceded by its length: one block for the dict, any number for the body, and an empty one.
"""

import contextlib
import io
import socket
import struct
import threading
from collections import deque
from collections.abc import Callable, Iterator
from typing import IO, Any, NamedTuple, cast

from gossip import PeerError
from gossip.network.serialization import decode, encode
from gossip.network.transports.sockets import Sockets, pack_address

BLOCK = 1 << 20  # the maximum size of a block in bytes
_LENGTH = struct.Struct("!I")

Message = dict[str, Any]
WriteBody = Callable[[IO[bytes]], object]


class ConnectionLost(PeerError):
    """The other end has closed the connection, has been silent for too long, or has sent something unreadable."""


class _Outgoing(NamedTuple):
    message: Message
    write_body: WriteBody | None = None
    size: int = 0


class Connection:
    """One end of a connection, with a thread that sends and one that receives. Call `start` to start them.

    Args:
        sock: a connected socket.
        timeout: the seconds without a received byte after which the connection counts as lost. An idle end sends heartbeats. Use
            None for processes on one host: their launcher sees them exit, and they may be paused for any time.
        on_message: called by the receiving thread with each message and the blocks of its body.
        on_error: called once, with `ConnectionLost` or with an error from `on_message` or from writing a body. It is not called
            after `close`.
    """

    def __init__(
        self,
        sock: socket.socket,
        timeout: float | None,
        on_message: Callable[[Message, Iterator[bytearray]], None],
        on_error: Callable[[Exception], None],
    ) -> None:
        sock.settimeout(timeout)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._socket = sock
        self._timeout = timeout
        self._on_message = on_message
        self._on_error = on_error
        self._hidden_from_forks = Sockets()  # a DataLoader's process must not keep the connection of a dead worker open
        self._hidden_from_forks.add(pack_address(sock.getsockname()))
        self._changed = threading.Condition()
        self._urgent: deque[_Outgoing] = deque()
        self._bulk: deque[_Outgoing] = deque()
        self._sending: _Outgoing | None = None
        self._closed = False
        self._threads = [
            threading.Thread(target=self._run_and_report_error, args=(loop,), name="gossip record", daemon=True)
            for loop in (self._receive_all, self._send_all)
        ]

    def start(self) -> None:
        """Start the sending and the receiving thread."""
        for thread in self._threads:
            thread.start()

    def send(self, message: Message, write_body: WriteBody | None = None) -> None:
        """Queue a message, ahead of those of `send_bulk`. The sending thread calls `write_body` with a stream."""
        with self._changed:
            self._urgent.append(_Outgoing(message, write_body))
            self._changed.notify_all()

    def send_bulk(self, message: Message, write_body: WriteBody | None = None, size: int = 0) -> None:
        """Queue a low-priority message, which those of `send` overtake. It holds `size` bytes of memory until it is sent."""
        with self._changed:
            self._bulk.append(_Outgoing(message, write_body, size))
            self._changed.notify_all()

    @property
    def queued_bytes(self) -> int:
        """The total size of the bulk messages that are still waiting to be sent."""
        with self._changed:
            return sum(each.size for each in self._bulk)

    def flush(self, seconds: float | None = None) -> None:
        """Wait until all messages are sent or the connection is lost. Drop bulk messages still queued after `seconds`."""
        with self._changed:
            self._changed.wait_for(lambda: self._closed or not (self._urgent or self._bulk or self._sending), seconds)
            self._bulk.clear()

    def close(self) -> None:
        """Close the connection, and wait for its threads."""
        self._shut_down()
        for thread in self._threads:
            if thread.is_alive():
                thread.join(10.0)
        self._hidden_from_forks.forget()
        self._socket.close()

    def _shut_down(self) -> bool:
        """Wake both threads, so that they end. Returns whether the connection was open."""
        with self._changed:
            was_open = not self._closed
            self._closed = True
            self._changed.notify_all()
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        return was_open

    def _run_and_report_error(self, loop: Callable[[], None]) -> None:
        try:
            loop()
        except Exception as error:
            if self._shut_down():
                self._on_error(error)

    def _send_all(self) -> None:
        heartbeat_seconds = None if self._timeout is None else self._timeout / 8
        while True:
            with self._changed:
                self._sending = None
                self._changed.notify_all()
                self._changed.wait_for(lambda: self._closed or self._urgent or self._bulk, heartbeat_seconds)
                if self._closed:
                    return
                waiting = self._urgent or self._bulk
                self._sending = waiting.popleft() if waiting else _Outgoing({"kind": "heartbeat"})
            try:
                self._send_message(self._sending)
            except ConnectionLost:
                # The receiving thread reports the loss, after the messages that have arrived, which may give the reason.
                self._threads[0].join(5.0)
                raise

    def _send_message(self, outgoing: _Outgoing) -> None:
        self._send_block(memoryview(encode(outgoing.message)))
        if outgoing.write_body is not None:
            outgoing.write_body(cast("IO[bytes]", _BodyWriter(self._send_block)))
        self._send_block(memoryview(b""))

    def _send_block(self, block: memoryview) -> None:
        rest = memoryview(_LENGTH.pack(len(block)) + block)
        with _raise_connection_lost():
            while rest:  # not `sendall`, whose timeout would also end a slow transfer that makes progress
                rest = rest[self._socket.send(rest) :]

    def _receive_all(self) -> None:
        while True:
            with _raise_connection_lost():
                message = decode(self._receive_block())
            body = iter(self._receive_block, b"")
            if message["kind"] != "heartbeat":
                self._on_message(message, body)
            for _ in body:  # discard the blocks that the handler has not read
                pass

    def _receive_block(self) -> bytearray:
        (length,) = _LENGTH.unpack(receive_exactly(self._socket, _LENGTH.size))
        if length > BLOCK:
            raise ConnectionLost(f"the peer announced a block of {length} bytes, but the limit is {BLOCK}")
        return receive_exactly(self._socket, length)


class _BodyWriter(io.RawIOBase):
    """A stream that sends what is written to it in blocks."""

    def __init__(self, send_block: Callable[[memoryview], None]) -> None:
        self._send_block = send_block
        self._position = 0

    def write(self, data: Any) -> int:
        view = memoryview(data).cast("B")
        for start in range(0, len(view), BLOCK):
            self._send_block(view[start : start + BLOCK])
        self._position += len(view)
        return len(view)

    def tell(self) -> int:
        return self._position


def receive_exactly(sock: socket.socket, length: int) -> bytearray:
    """Receive exactly `length` bytes from a socket. Raise `ConnectionLost` if they do not arrive."""
    data = bytearray(length)
    rest = memoryview(data)
    with _raise_connection_lost():
        while rest:
            count = sock.recv_into(rest)
            if count == 0:
                raise ConnectionLost("it closed the connection")
            rest = rest[count:]
    return data


@contextlib.contextmanager
def _raise_connection_lost() -> Iterator[None]:
    """Convert network errors into `ConnectionLost`, to tell them from disk errors, which are also OSErrors."""
    try:
        yield
    except TimeoutError as error:
        raise ConnectionLost("it did not answer within launch.timeout") from error
    except (OSError, ValueError) as error:
        raise ConnectionLost(str(error)) from error
