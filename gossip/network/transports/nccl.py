"""Moves tensors between accelerators by NCCL, or by the like backend of another vendor.

NCCL only queues a call on the device. Its `wait` blocks the stream and not the host, a call whose peer is missing never ends, and
its timeout ends the process. So it carries nothing but the numbers: `Transport` learns through gloo that the peers are alive and
in step, and the host sees a call completed before any kernel depends on it.
"""

from __future__ import annotations

import logging
import socket
import time
from collections import Counter
from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from gossip.devices import TAKE_OWN_GPU, identity

_SPIN, _PAUSE = 0.002, 0.0001  # seconds: of polling without pauses, and of each pause afterwards


class Nccl:
    """The calls of a transport on a process group of accelerators.

    It uses the given group itself, or the default one for None. Calls of two groups must not be in flight together, whereas
    those of one group, the user's too, run in their order.

    Attributes:
        device: the accelerator of this process.
        links: (peer, whether it receives) of all former transfers. NCCL connects a pair at its first one.
        in_flight: the number of calls that were not awaited yet.
    """

    def __init__(self, group: Any, device: torch.device) -> None:
        self.group, self.device = group, device
        self.links: set[tuple[int, bool]] = set()
        self.in_flight = 0

    def exchange(self, transfers: Sequence[tuple[int, bool, Tensor]]) -> list[dist.Work]:
        """Start a batch of (peer, whether it is received, buffer)."""
        operations = [
            dist.P2POp(dist.irecv if received else dist.isend, buffer, group=self.group, group_peer=peer)
            for peer, received, buffer in transfers
        ]
        self.in_flight += 1
        return dist.batch_isend_irecv(operations)

    def sum_(self, x: Tensor) -> list[Any]:
        """Start to sum a contiguous tensor over all ranks."""
        self.in_flight += 1
        return [dist.all_reduce(x, group=self.group, async_op=True)]

    def broadcast_(self, x: Tensor, source: int) -> list[Any]:
        """Start to overwrite a contiguous tensor with that of a rank."""
        self.in_flight += 1
        return [dist.broadcast(x, group=self.group, group_src=source, async_op=True)]

    def wait(self, works: list[dist.Work], timeout: float) -> None:
        """Block the host until a call has ended; `RuntimeError` after `timeout` seconds."""
        begun = time.monotonic()
        for work in works:
            while not work.is_completed():
                waited = time.monotonic() - begun
                if waited > timeout:
                    raise RuntimeError("NCCL did not complete the transfer.")
                time.sleep(0 if waited < _SPIN else _PAUSE)
            work.wait()
        self.in_flight -= 1

    def abort(self) -> None:
        """End the calls in flight, which would block the device and the end of the process. The group is lost."""
        self.in_flight = 0
        group: Any = self.group or dist.group.WORLD
        if hasattr(group, "abort"):  # older versions of torch leave it to their watchdog
            group.abort()


def backend_of(device: torch.device) -> str | None:
    """The name of the backend that sends straight from such a device, "nccl" for CUDA; None if this torch has none."""
    name = dist.Backend.default_device_backend_map.get(device.type, "gloo")
    return name if name != "gloo" and dist.is_backend_available(name) else None


def obstacle(devices: list[str]) -> str:
    """Why processes with these `claim`s cannot use NCCL; empty if they can.

    >>> obstacle(["a 0", "a 1", "b 0"]), obstacle(["a 0", "a 1", "a 0"]), obstacle(["a 0", ""])
    ('', 'ranks 0 and 2 share a GPU', 'rank 1 has no GPU with NCCL')
    """
    if "" in devices:
        return f"rank {devices.index('')} has no GPU with NCCL"
    ((busiest, users),) = Counter(devices).most_common(1)
    first = devices.index(busiest)
    return f"ranks {first} and {devices.index(busiest, first + 1)} share a GPU" if users > 1 else ""


def claim(device: torch.device) -> str:
    """The identity of a device that NCCL can use, else an empty string."""
    return identity(device) if backend_of(device) else ""


class Unavailable(ValueError):
    """NCCL was asked for, and these processes cannot use it."""


def agreed_backend(wanted: str, device: torch.device, store: dist.Store, rank: int, size: int) -> str:
    """Torch's name of the backend for "auto" or "nccl", the same at every rank. Other names are returned as they are.

    Raises:
        Unavailable: "nccl" is wanted, but not every process has a GPU of its own.
    """
    if wanted not in ("auto", "nccl"):
        return wanted
    store.set(f"device of {rank}", f"={claim(device)}")  # not every store holds empty values
    claims = [each.decode()[1:] for each in store.multi_get([f"device of {other}" for other in range(size)])]
    reason = obstacle(claims)
    if rank == 0 and claims[0] and (users := claims.count(claims[0])) > 1 and _has_idle_gpus(claims):
        text = "%d ranks share the GPU %s while others of this host are idle, so NCCL cannot be used. %s"
        logging.getLogger("gossip").warning(text, users, device, TAKE_OWN_GPU)
    if reason and wanted == "nccl":
        raise Unavailable(
            f"backend=nccl, but {reason}. NCCL needs one GPU for each process. Start at most as many processes as there are "
            "GPUs, or use backend=auto or gloo."
        )
    return "gloo" if reason else str(backend_of(device))


def _has_idle_gpus(claims: list[str]) -> bool:
    """Whether the ranks on this host have claimed fewer GPUs than this process sees."""
    here = {each for each in claims if each.startswith(f"{socket.gethostname()} ")}
    return len(here) < torch.accelerator.device_count()
