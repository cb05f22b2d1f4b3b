"""Connects the pairs of gloo's default group. The toolkit sends nothing through this group, but the user's program may.

In a lazy group, a first `isend` or `irecv` blocks until the peer uses the pair too, so a correct program can deadlock. Therefore
all pairs are connected before the program continues, unless the user sets torch's variable or the limit of open files is too low.
"""

import contextlib
import os
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import torch
import torch.distributed as dist

from gossip.network.transports.addresses import interfaces
from gossip.network.transports.deadlines import BackgroundCall
from gossip.network.transports.gloo import ForcedTimeout, connects_lazily, use_pair_first
from gossip.network.transports.preflight import gather_in_store
from gossip.network.transports.sockets import exceeds_file_limit
from gossip.network.transports.watched_store import POLL_INTERVAL
from gossip.network.waits import pause

LAZY_VARIABLE = "TORCH_GLOO_LAZY_INIT"
SMALL_GROUP = 8  # a group of at most this many processes always connects all pairs

_connected_peers: weakref.WeakKeyDictionary[Any, list[int]] = weakref.WeakKeyDictionary()  # by lazy default group


def has_files_for_all_pairs(store: Any, rank: int, size: int) -> bool:
    """Return whether every rank can open enough files to connect all pairs. All ranks must call this.

    That takes three files per process: for the default group, the transport and the store.
    """
    if size <= SMALL_GROUP:
        return True
    lacks_files = exceeds_file_limit(3 * size + 16)
    return not any(gather_in_store(store, "lack of files", rank, size, lacks_files))


@contextlib.contextmanager
def lazy_groups() -> Iterator[bool]:
    """Make gloo groups created in this context connect on first use, and yield whether that was enabled.

    It is not enabled if the user has set TORCH_GLOO_LAZY_INIT, or if gloo does not support it.
    """
    if LAZY_VARIABLE in os.environ or not connects_lazily():
        yield False
        return
    os.environ[LAZY_VARIABLE] = "1"  # `init_process_group` has no argument for it
    try:
        yield True
    finally:
        del os.environ[LAZY_VARIABLE]


def connect_ring(rank: int, size: int) -> None:
    """Connect each rank to the next in a lazy default group, so the user's own sends around the ring do not wait for each other.

    Even ranks begin with the next rank, and odd ranks with the previous one. The wrap-around of an odd ring comes last at rank 0,
    so these waits form no cycle.
    """
    next_rank = (rank + 1) % size
    previous_rank = (rank - 1) % size
    if rank % 2 == 0:
        dist.send(torch.zeros(1, device="cpu"), next_rank)
        dist.recv(torch.zeros(1, device="cpu"), previous_rank)
    else:
        dist.recv(torch.zeros(1, device="cpu"), previous_rank)
        dist.send(torch.zeros(1, device="cpu"), next_rank)
    _connected_peers[dist.group.WORLD] = [next_rank, previous_rank]


def connect_all_pairs(store: Any, failure: Callable[[], str], timeout: float) -> None:
    """Connect this rank to all others in a lazy default group. All ranks must call this.

    gloo could do that when it creates the group. But if a process dies meanwhile, gloo waits for five timeouts, and nothing
    interrupts it. Here another thread connects, and is abandoned in that case.

    Args:
        store: the group's store, which gloo needs for the addresses.
        failure: returns the reason why some rank will not connect, or an empty string.
        timeout: the longest wait for one peer, in seconds.

    Raises:
        RuntimeError: with that reason, or after the timeout.
    """
    rank = dist.get_rank()
    size = dist.get_world_size()
    # Both ranks of a pair give it the same turn, and no rank has two pairs in one turn. So the waits form no cycle.
    peers = sorted(set(range(size)) - {rank}, key=lambda peer: (rank + peer) % size)
    connected: list[int] = []
    given_up = threading.Event()

    # The default arguments keep the group and its store alive if the thread is abandoned.
    def connect_peers(group: Any = dist.group.WORLD, keep_alive: object = store) -> None:
        try:
            for peer in peers:
                if given_up.is_set():
                    break
                use_pair_first(group, peer, len(interfaces()))
                connected.append(peer)
        finally:
            if len(connected) < len(peers):
                ForcedTimeout()(group, connected)

    call = BackgroundCall(connect_peers)
    began = time.monotonic()
    last_progress = began
    count = 0
    try:
        while not call.ended:
            pause(began, POLL_INTERVAL / 2)
            if len(connected) > count:
                count = len(connected)
                last_progress = time.monotonic()
            elif not call.ended and (reason := failure()):
                raise RuntimeError(reason)
            elif time.monotonic() > last_progress + timeout and count < len(peers):
                raise RuntimeError(f"rank {peers[count]} has not connected within {timeout:g} s")
    finally:
        given_up.set()
    call.result()
    _connected_peers[dist.group.WORLD] = peers


def abort_default_group() -> None:
    """End the connections that the toolkit has made in a lazy default group, as the user's own messages may have failed."""
    ForcedTimeout()(dist.group.WORLD, _connected_peers.get(dist.group.WORLD, ()))
