"""The messages between two live workers, as point-to-point operations of two gloo groups: one for models, and one for notes.

gloo sends nothing until it hears that the receive is posted, and on a slow link that notice waits behind the models. So the
receives of the next *frames* are posted in advance, and a frame holds a whole message unless that is large. The rest of a
large message follows in pieces, whose arrival shows that the link is alive. Their receives are also posted in advance if the
receiver has an `Inbox` for them. Otherwise they wait for a round trip.

With libuv, each posted operation occupies a thread until it completes. There, a receive is posted only for a frame that is
awaited, as one after the last message would keep its thread and its group for ever, and a message has fewer pieces.
"""

from __future__ import annotations

import contextlib
import datetime
import itertools
import queue
import struct
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple, cast

import torch
import torch.distributed as dist
from torch import Tensor

from gossip.clocks.live import liveness
from gossip.clocks.live._inbox import INBOXES, Inbox, list_tags
from gossip.clocks.live.rules import EAGER_BYTES, FRAME_BYTES
from gossip.network.transports.channels import Channel
from gossip.network.transports.gloo import NEVER, _make_devices, uses_libuv
from gossip.network.transports.waiter import CHECK_INTERVAL, GRACE, start_waiting
from gossip.network.transports.watched_store import CONNECT_TIMEOUT, WatchedStore

MODELS, NOTES = range(2)  # the lanes
MAX_PIECES = 128
MAX_LIBUV_PIECES = 8
LARGE_BYTES = EAGER_BYTES  # see `_split`
TICKS_PER_CHECK = 20  # A check of a connection lists all sockets, so a wait makes few while notes still arrive.
_FRAME_TAG, _PIECE_TAG = range(2)
# The bytes in the frame and after it, the length of their pieces, the length that the sender wants for those that it receives,
# the inbox of the pieces, and the number of messages that the sender has received in each lane.
_PREFIX = struct.Struct("=7q")
_NO_INBOX = -1


class Silence(RuntimeError):
    """Nothing has arrived for the timeout."""


class _Posted(NamedTuple):
    """A message's handles. They hold its buffers, and must be kept until it has left: a dropped one closes the connection."""

    number: int
    first: list[dist.Work]  # the frame and the first piece, which wait for as long as the neighbour pauses
    later: list[dist.Work]  # the other pieces, which the neighbour is ready for once those have left


class _Lane:
    """One gloo group, whose messages arrive in order."""

    def __init__(self, channel: Channel) -> None:
        self.channel = channel
        self.sent = self.received = self.received_bytes = 0
        self.posted: deque[_Posted] = deque()  # the messages that are not known to have left
        self.has_left = 0  # the number of messages that are known to have left
        self.borrows_until = 0  # the number of the last message that is sent from the caller's memory
        self.has_been_read = 0  # the number of messages that the neighbour is known to have read
        # The frames take turns, like the inboxes. A handle is None if its receive is not posted.
        self.frames = list(torch.empty(INBOXES, _PREFIX.size + FRAME_BYTES, dtype=torch.uint8, device="cpu"))
        self.frame_handles: list[dist.Work | None] = [None] * INBOXES
        self.inboxes: list[Inbox] = []
        self.peer_capacity = 0  # the bytes of each of the neighbour's inboxes
        self.last_in_inbox = [0] * INBOXES  # the number of the last message that was sent to each of them
        self.inbox = _NO_INBOX  # that of the pieces after the last frame
        self.unread = memoryview(b"")  # the part of the last frame that the caller has not taken
        self.rest = self.piece = 0  # the bytes that follow that frame, and the length of their pieces


class Link:
    """Two lanes to a neighbour. Any thread may send, without waiting. One thread receives from each lane.

    Args:
        store: a store that only the two workers use.
        rank: 0 for one of them, and 1 for the other.
        timeout: the longest wait for the neighbour to connect.
        failure: returns why the neighbour will not connect, or an empty string.
        message_bytes: the largest length of the run's usual messages, which sizes the inboxes.
    """

    def __init__(
        self, store: dist.Store, rank: int, timeout: float, failure: Callable[[], str], message_bytes: int = 0
    ) -> None:
        self._peer = 1 - rank
        self._piece_seconds = liveness.compute_heartbeat_interval(timeout)
        self._tick = min(CHECK_INTERVAL, self._piece_seconds)
        # gloo's wait for a half transferred message ends only at its own timeout, and keeps the buffer until then.
        self._piece_timeout = min(NEVER, datetime.timedelta(seconds=max(600, 5 * timeout)))
        self._lock = threading.Lock()  # guards the sending side of the lanes
        self._wanted_piece = self._piece_for_peer = FRAME_BYTES
        self._is_closed = self._has_sent_last_note = False
        self._receives_notes = True
        self._uses_libuv = uses_libuv()
        self._lanes: list[_Lane] = []
        devices = []
        with contextlib.suppress(AttributeError, TypeError):  # as in `make_group`
            devices = _make_devices(lazy=False)
        has_inboxes = (
            FRAME_BYTES // 2 < message_bytes <= EAGER_BYTES and not self._uses_libuv
        )  # a frame also has a header
        capacity = message_bytes if has_inboxes else 0
        store.set(f"inbox/{rank}", str(capacity))  # gloo would abort the process for a message that does not fit
        for name in ("models", "notes"):
            begun = time.monotonic()
            # The store is polled, because a thread that blocks in it would keep the other threads from using it.
            watched = WatchedStore(dist.PrefixStore(name, store), failure, timeout)
            self._lanes.append(
                _Lane(Channel(watched, rank, 2, min(timeout, CONNECT_TIMEOUT), lazy=False, shared=devices))
            )
            self._connect_seconds = time.monotonic() - begun  # for the second lane, a few round trips
        models = self._lanes[MODELS]
        models.peer_capacity = int(store.get(f"inbox/{self._peer}"))
        if has_inboxes:
            models.inboxes = [Inbox(models.channel.group, self._peer, number, capacity) for number in range(INBOXES)]
        for lane, turn in itertools.product(self._lanes, range(INBOXES)):
            self._expect_frame(lane, turn)
        self._heard_at = time.monotonic()

    def is_silent(self, seconds: float) -> bool:
        """Return whether nothing has arrived for these seconds, and for longer than a heartbeat can take."""
        heartbeat_seconds = 1.5 * self._piece_seconds + 2 * self._connect_seconds
        return time.monotonic() - self._heard_at > max(seconds, heartbeat_seconds)

    def count_received(self, index: int) -> int:
        """Return the number of bytes that have arrived in a lane."""
        return self._lanes[index].received_bytes

    # -- sending -----------------------------------------------------------------------------------------------------

    def send(self, index: int, *parts: Tensor) -> None:
        """Start to send contiguous vectors, which must not change until `has_sent`. Only `receive` reports a failure."""
        with self._lock:
            if self._is_closed or (index == NOTES and self._has_sent_last_note):
                return
            if index == NOTES and not parts:
                self._has_sent_last_note = True
            try:
                self._post(self._lanes[index], list(parts))
            except RuntimeError:  # the connection has ended
                pass
            except BaseException:  # After Ctrl-C, the neighbour would take the next pieces for those of this message.
                self.close()
                raise

    def end_notes(self) -> None:
        """Send an empty note, after which there are no others."""
        self.send(NOTES)

    def _post(self, lane: _Lane, parts: list[Tensor]) -> None:
        """Post a frame with the parts that fit, the next part in pieces, and any further ones as another message."""
        inside = []
        size = 0
        while parts and size + parts[0].nbytes <= FRAME_BYTES:
            size += parts[0].nbytes
            inside.append(_view_bytes(parts.pop(0)))
        rest = parts[0].nbytes if parts else 0
        piece = max(self._piece_for_peer, -(-rest // (MAX_LIBUV_PIECES if self._uses_libuv else MAX_PIECES)))
        inbox = lane.sent % INBOXES
        if 0 < rest <= lane.peer_capacity and lane.last_in_inbox[inbox] <= lane.has_been_read:
            lane.last_in_inbox[inbox] = lane.sent + 1
            piece -= piece % FRAME_BYTES
        else:
            inbox = _NO_INBOX
        prefix = _PREFIX.pack(size, rest, piece, self._wanted_piece, inbox, *(each.received for each in self._lanes))
        frame = torch.frombuffer(bytearray().join([prefix, *inside]), dtype=torch.uint8)
        lane.sent += 1
        posted = _Posted(lane.sent, [], [])
        lane.posted.append(posted)
        group = lane.channel.group
        posted.first.append(group.send([frame], self._peer, _FRAME_TAG))
        if not parts:
            return
        lane.borrows_until = lane.sent
        tags = itertools.repeat(_PIECE_TAG) if inbox == _NO_INBOX else list_tags(inbox, rest, piece)
        for position, (buffer, tag) in enumerate(zip(_split(parts[0], piece), tags)):
            handles = posted.later if position else posted.first
            handles.append(group.send([buffer], self._peer, tag))
        if len(parts) > 1:
            self._post(lane, parts[1:])

    @property
    def has_sent(self) -> bool:
        """Whether the vectors of all messages in the lane of models may be changed."""
        lane = self._lanes[MODELS]
        return lane.has_left >= lane.borrows_until

    def wait_until_sent(self, timeout: Callable[[], float]) -> None:
        """Wait until all messages in the lane of models have left. It raises as `receive` does."""
        lane = self._lanes[MODELS]
        with self._lock:
            messages = list(lane.posted)
            lane.posted.clear()  # a handle can be awaited only once
        for message in messages:
            for handles, limit in ((message.first, NEVER), (message.later, self._piece_timeout)):
                for _ in self._wait_each(lane, handles, limit, timeout):
                    pass
            self._forget_until(lane, message.number)

    def _forget_until(self, lane: _Lane, count: int) -> None:
        """Free the first `count` messages of a lane, which have left."""
        with self._lock:
            lane.has_left = max(lane.has_left, count)
            while lane.posted and lane.posted[0].number <= count:
                lane.posted.popleft()

    # -- receiving ---------------------------------------------------------------------------------------------------

    def receive(self, index: int, buffer: Tensor, timeout: Callable[[], float]) -> None:
        """Wait for the next vector of a lane, which must have the length of the contiguous vector `buffer`.

        Raises:
            Silence: nothing has arrived in either lane for `timeout()` seconds.
            RuntimeError: the connection or the notes have ended, or the vector has another length.
        """
        lane = self._lanes[index]
        if not (lane.unread or lane.rest):
            self._receive_frame(lane, timeout)
        size = buffer.nbytes
        if len(lane.unread) >= size:
            _view_bytes(buffer)[:] = lane.unread[:size]
            lane.unread = lane.unread[size:]
        elif not lane.unread and lane.rest == size:
            self._receive_pieces(lane, buffer, timeout)
        else:
            raise RuntimeError(f"expected {size:,} bytes, but it has sent {len(lane.unread) or lane.rest:,}")
        if not (lane.unread or lane.rest):
            # Not earlier: a notice to a neighbour that has ended would reset the connection, and lose the pieces on their way.
            self._expect_frame(lane, lane.received % INBOXES)
            lane.received += 1

    def _expect_frame(self, lane: _Lane, turn: int) -> None:
        if not self._uses_libuv:
            with contextlib.suppress(RuntimeError):  # the neighbour may end as soon as it has sent its last message
                lane.frame_handles[turn] = lane.channel.group.recv([lane.frames[turn]], self._peer, _FRAME_TAG)

    def _receive_frame(self, lane: _Lane, timeout: Callable[[], float]) -> None:
        turn = lane.received % INBOXES
        handle = lane.frame_handles[turn]
        lane.frame_handles[turn] = None
        if handle is None:
            handle = lane.channel.group.recv([lane.frames[turn]], self._peer, _FRAME_TAG)
        for _ in self._wait_each(lane, [handle], NEVER, timeout):
            pass
        frame = _view_bytes(lane.frames[turn])
        size, rest, piece, wanted, inbox, *received = _PREFIX.unpack_from(frame)
        if not size and not rest:
            raise RuntimeError("it has sent its last note")
        if not 0 <= size <= FRAME_BYTES or not 0 <= rest <= MAX_PIECES * piece or min(piece, wanted) < FRAME_BYTES:
            raise RuntimeError("it has sent an invalid frame")
        if not _NO_INBOX <= inbox < len(lane.inboxes):
            raise RuntimeError("it has sent a frame for an unknown inbox")
        lane.inbox = inbox
        lane.unread = frame[_PREFIX.size : _PREFIX.size + size]
        lane.rest = rest
        lane.piece = piece
        lane.received_bytes += size
        self._heard_at = time.monotonic()
        self._piece_for_peer = wanted
        for each, count in zip(self._lanes, received):
            self._forget_until(each, count)
            each.has_been_read = max(each.has_been_read, count)

    def _receive_pieces(self, lane: _Lane, buffer: Tensor, timeout: Callable[[], float]) -> None:
        begun = time.perf_counter()
        pieces = _split(buffer, lane.piece)
        inbox = None if lane.inbox == _NO_INBOX else lane.inboxes[lane.inbox]
        if inbox is None:
            handles = [lane.channel.group.recv([piece], self._peer, _PIECE_TAG) for piece in pieces]
        else:
            handles = inbox.take(lane.rest, lane.piece)
        for _, piece in zip(self._wait_each(lane, handles, self._piece_timeout, timeout), pieces):
            lane.received_bytes += piece.nbytes
            self._heard_at = time.monotonic()
        wanted = int(lane.rest * self._piece_seconds / (time.perf_counter() - begun))
        if inbox is not None:
            wanted = min(wanted, 2 * lane.piece)  # pieces that came before this call make the link look faster
            _view_bytes(buffer)[:] = _view_bytes(inbox.memory)[: lane.rest]
            inbox.post(lane.rest, lane.piece)
        self._wanted_piece = max(FRAME_BYTES, wanted)
        lane.rest = 0

    def stop_receiving_notes(self) -> None:
        """End the wait of `receive` for a note."""
        self._receives_notes = False

    # -- waiting -----------------------------------------------------------------------------------------------------

    def _wait_each(
        self, lane: _Lane, handles: list[dist.Work], limit: datetime.timedelta, timeout: Callable[[], float]
    ) -> Iterator[None]:
        """Yield once as each operation completes. gloo gives up on one after `limit`."""
        if not handles:
            return
        reports = start_waiting(handles, limit, keep_alive=lane.channel.group, cancel=lane.channel.abort_connections)
        for _ in handles:
            if (failure := self._await_report(lane, reports, timeout)) is not None:
                raise RuntimeError(failure)
            yield

    def _await_report(
        self, lane: _Lane, reports: queue.SimpleQueue[str | None], timeout: Callable[[], float]
    ) -> str | None:
        """Return None when the next operation has completed, or else the reason why it will not.

        Silence is counted in ticks instead of seconds, so that a pause of this process is not blamed on the neighbour.
        """
        heard = -1
        silent_ticks = 0
        for tick in itertools.count(1):
            with contextlib.suppress(queue.Empty):
                return reports.get(timeout=self._tick)
            if lane is self._lanes[NOTES] and not self._receives_notes:
                return "no more notes are wanted"
            is_suspect = self._is_closed or not self._receives_notes or tick % TICKS_PER_CHECK == 0
            if is_suspect and (failure := lane.channel._find_failure((self._peer,))):
                with contextlib.suppress(queue.Empty):  # the message may have arrived just before
                    return reports.get(timeout=GRACE)
                return failure
            now_heard = sum(each.received_bytes for each in self._lanes)
            silent_ticks = silent_ticks + 1 if now_heard == heard else 0
            heard = now_heard
            if silent_ticks * self._tick >= timeout():
                break
        raise Silence

    def close(self) -> None:
        """Close the connections, which ends the waits at both ends."""
        self._is_closed = True
        for lane in self._lanes:
            lane.channel.abort_connections()
            lane.channel.sockets.forget()


def _view_bytes(buffer: Tensor) -> memoryview:
    """Return the bytes of a contiguous vector in main memory, without a copy."""
    return memoryview(cast("Any", buffer.view(torch.uint8).numpy()))


def _split(buffer: Tensor, piece: int) -> tuple[Tensor, ...]:
    """Return the bytes of a vector in pieces.

    The wait for the first piece to leave has no limit, and if it was half sent, its buffer is never freed. So that of a large
    vector is a single byte, which cannot be half sent.
    """
    data = buffer.view(torch.uint8)
    if buffer.nbytes > LARGE_BYTES:
        return data[:1], *data[1:].split(piece)
    return (data,) if buffer.nbytes <= piece else data.split(piece)
