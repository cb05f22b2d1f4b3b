"""All that the transports assume about gloo beyond torch's documented interface. `test_gloo.py` tests each assumption.

`connects_lazily` checks the first three in each process. If one fails, all pairs connect at the start, as is torch's default.

1. `ProcessGroupGloo._Options` takes devices with `lazy_init`, and such a group is made without its peers.
2. A group sets its address for interface i under the key "i/rank" of its store, and reads those of its peers there.
3. That value contains the `sockaddr` at which the group listens, by which `Sockets` recognises its connections.

The others hold for both kinds of group, so connecting at the start would be no remedy:

4. A pair has one connection for each interface, and consecutive tags use different ones.
5. When a connection ends, gloo closes its socket and refuses further operations on the pair.
6. A wait that times out closes all connections of its group at the interface of its tag.
7. A message may be shorter than the buffer that receives it.

The last three do not hold for gloo's libuv transport. Where torch uses that, `libuv.py` provides them.
"""

import contextlib
import datetime
import functools
import os
import sys
from collections.abc import Collection, Iterable, Sequence
from typing import Any

import torch
import torch.distributed as dist

from gossip.network.transports.addresses import interfaces
from gossip.network.transports.sockets import Sockets

_FIRST_USE = (1 << 31) - 1  # this tag and the few below it are reserved for connecting pairs
UNUSED_TAG = _FIRST_USE - 64
NEVER = datetime.timedelta(days=20)  # a practically infinite timeout, whose milliseconds fit into 32 bits


def uses_libuv() -> bool:
    """Return whether gloo uses its libuv transport, as it does on macOS and Windows."""
    return sys.platform != "linux" or os.environ.get("GLOO_DEVICE_TRANSPORT") == "UV"


def _make_devices(lazy: bool) -> list[Any]:
    """Return a device for each network interface. Each has a port, and a thread that wakes a hundred times a second."""
    gloo: Any = dist.ProcessGroupGloo
    return [
        gloo.create_device(interface=name, lazy_init=lazy) if name else gloo.create_default_device(lazy_init=lazy)
        for name in interfaces()
    ]


def make_group(store: Any, rank: int, size: int, timeout: float, lazy: bool, devices: Sequence[Any] = ()) -> Any:
    """Create a gloo group that torch does not register, so that the names and numbers of the user's groups do not change."""
    gloo: Any = dist.ProcessGroupGloo
    limit = datetime.timedelta(seconds=timeout)
    try:
        # A group follows TORCH_GLOO_LAZY_INIT unless it is given explicit devices.
        options = gloo._Options()
        options._devices = list(devices) or _make_devices(lazy)
        options._timeout = limit
        options._threads = 2 * len(options._devices)
    except (AttributeError, TypeError) as error:
        if lazy:
            raise RuntimeError(f"This torch has no options for a lazy gloo group: {error}") from error
        return gloo(store, rank, size, limit)
    return gloo(store, rank, size, options)


def address_keys(ranks: Iterable[int]) -> list[str]:
    """Return the store keys under which the given ranks of a gloo group publish their addresses."""
    return [f"{interface}/{rank}" for rank in ranks for interface in range(len(interfaces()))]


def published_addresses(store: Any, ranks: Iterable[int]) -> list[bytes]:
    """Return the addresses that the given ranks have published in a group's store, or [] if gloo has used other keys."""
    keys = address_keys(ranks)
    return store.multi_get(keys) if store.check(keys) else []


@functools.cache
def connects_lazily() -> bool:
    """Return whether gloo can connect pairs on first use. On macOS and Windows, and with TLS, it connects all at the start.

    The answer must be the same in all processes, so nothing here depends on time or on the network.
    """
    if uses_libuv() or not hasattr(dist, "HashStore"):
        return False
    store = dist.HashStore()
    sockets = Sockets()
    try:
        group = make_group(store, 0, 2, 0.1, lazy=True)  # a group that is not lazy would time out waiting for rank 1
        for address in published_addresses(store, [0]):
            sockets.add(address)
        sockets.find_listener()
        del group  # it had to stay alive until here, so that its listener could be found
    except RuntimeError:
        return False
    return True


def use_pair_first(group: Any, peer: int, interfaces: int) -> None:
    """Connect to a peer in a lazy group by sending one message each way. This blocks until the peer does the same."""
    for tag in range(_FIRST_USE, _FIRST_USE - interfaces, -1):  # gloo chooses the interface by the tag
        # Both are posted before either is awaited, as the peer does the same in the same order.
        receive = group.recv([torch.zeros(1, device="cpu")], peer, tag)
        send = group.send([torch.zeros(1, device="cpu")], peer, tag)
        receive.wait()
        send.wait()


class ForcedTimeout:
    """Makes gloo close a group's connections, by letting a wait on them time out.

    It must not be called while a pair is still connecting, which would abort the process. Shutting down the sockets is not
    enough: gloo leaves a message unread if its handle was dropped, as after a failed exchange, and a lazy group with unread data
    blocks forever when it is freed.
    """

    def __init__(self) -> None:
        # Keep references to everything that a call needs, because it may happen during interpreter exit.
        self._buffer = torch.empty(1, device="cpu")
        self._tags = [UNUSED_TAG - interface for interface in range(len(interfaces()))]
        self._moment = datetime.timedelta(milliseconds=1)
        self._owner_pid = os.getpid()
        self._getpid = os.getpid
        self._suppress = contextlib.suppress(RuntimeError)

    def __call__(self, group: Any, peers: Collection[int]) -> None:
        if self._getpid() != self._owner_pid:  # a forked child, which has none of gloo's threads
            return
        for peer in peers:
            for tag in self._tags:
                with self._suppress:
                    group.recv([self._buffer], peer, tag).wait(self._moment)
