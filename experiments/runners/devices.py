"""Which GPU each process of a run takes, and whether its messages go through NCCL or gloo."""

import contextlib
import hashlib
import itertools
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import torch

import gossip
from experiments.record import lock
from experiments.run_config import RunConfig
from experiments.runners.setup import Setup
from gossip.compress.compressor import made_of
from gossip.devices import checked_device, local_device, widest
from gossip.network.transports.nccl import backend_of

SHARED = "not every process has a GPU of its own"


class Backend(NamedTuple):
    """The backend for `gossip.connect`, and the reason if it is gloo."""

    name: str
    reason: str = ""

    def __str__(self) -> str:
        if self.name == "nccl":
            return "backend: nccl, as each process has its own GPU"
        return f"backend: gloo, through main memory, as {self.reason}"


def select_device(config: RunConfig) -> None:
    """Make the device of this process the current one, and refuse a dtype that it lacks."""
    device = local_device(config["device"])
    if config["dtype"] == "float64" and widest(device) != torch.float64:
        raise ValueError(
            f"dtype=float64, but device={config['device']} has no float64. Use dtype=float32, or device=cpu."
        )


def devices_of(device: str, processes: int) -> list[torch.device]:
    """The devices of the processes that this one starts: the GPUs in turn, from its own on, unless `device` names one.

    >>> devices_of("cpu", 2)
    [device(type='cpu'), device(type='cpu')]
    """
    own = local_device(device)
    if own.type == "cpu" or checked_device(device).index is not None:
        return [own] * processes
    return [torch.device(own.type, (own.index + rank) % torch.accelerator.device_count()) for rank in range(processes)]


def backend_for(config: RunConfig, setup: Setup, devices: list[torch.device] | None = None) -> Backend:
    """The backend of a run whose processes have these devices. Without them it may stay "auto", for `connect` to decide.

    Raises:
        ValueError: backend=nccl, and the devices do not allow it.
    """
    wanted, obstacle = config["backend"], ""
    if wanted == "gloo":
        return Backend("gloo", "backend=gloo is set")
    if backend_of(torch.device(config["device"])) is None:
        obstacle = f"this torch has no NCCL for device={config['device']}"
    elif devices is not None and len(set(devices)) < len(devices):
        obstacle = SHARED
    if obstacle and wanted == "nccl":
        raise ValueError(
            f"backend=nccl, but {obstacle}. NCCL needs one GPU for each process. Use device=cuda launch=blocks with as many "
            "launch.processes as there are GPUs, or backend=auto."
        )
    if obstacle:
        return Backend("gloo", obstacle)
    if setup.clock == "live" or setup.faults is not None:
        return Backend("gloo", "NCCL cannot go on without a lost worker")
    if _has_variable_length(setup.algorithm.get_compressor()):
        return Backend("gloo", "the length of these messages varies")
    return Backend(wanted if devices is None else "nccl", SHARED)


def _has_variable_length(compressor: Any) -> bool:
    """Whether a built-in compressor has messages of variable length. The transport notices it for all others."""
    return isinstance(compressor, gossip.Threshold | gossip.RangeCoded) or any(
        map(_has_variable_length, made_of(compressor))
    )


@contextlib.contextmanager
def reserve_gpus(device: str, processes: int, sweep: Path, number: int) -> Iterator[None]:
    """Move job `number` of a sweep to other GPUs than those of the jobs that run beside it on this host.

    Slot s stands for GPU s modulo their number. A job holds the first free ones in a row, one for each of its processes, so
    the next job gets the GPUs of whichever one ends first.
    """
    kind = checked_device(device)
    with contextlib.ExitStack() as stack:
        if kind.type != "cpu" and kind.index is None and (count := torch.accelerator.device_count()) > 1:
            slots = Path(
                tempfile.gettempdir(), f"gossip-gpus-{hashlib.sha256(bytes(sweep.resolve())).hexdigest()[:16]}"
            )
            for first in itertools.count(
                0 if lock.fcntl else number * processes, processes
            ):  # without locks, all seem free
                try:
                    for slot in range(first, first + processes):
                        (slots / str(slot)).mkdir(parents=True, exist_ok=True)
                        stack.enter_context(lock.hold(slots / str(slot)))
                except lock.Locked:
                    stack.close()
                else:
                    local_device(torch.device(kind.type, first % count))
                    break
        yield
