"""Assigns a GPU to each process of a run, and chooses between the NCCL and gloo backends."""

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
        return f"backend: gloo, through CPU memory, because {self.reason}"


def select_device(config: RunConfig) -> None:
    """Set the current device of this process. Raise ValueError if it does not support the config's dtype."""
    device = local_device(config["device"])
    torch.empty(0, device=device)  # initialises a GPU, so that `seeded` includes its generator
    if config["dtype"] == "float64" and widest(device) != torch.float64:
        raise ValueError(
            f"dtype=float64, but device={config['device']} has no float64. Use dtype=float32, or device=cpu."
        )


def devices_of(device: str, processes: int) -> list[torch.device]:
    """Return a device for each child process: round-robin over the GPUs from the current one, unless `device` has an index.

    >>> devices_of("cpu", 2)
    [device(type='cpu'), device(type='cpu')]
    """
    current = local_device(device)
    if current.type == "cpu" or checked_device(device).index is not None:
        return [current] * processes
    return [
        torch.device(current.type, (current.index + rank) % torch.accelerator.device_count())
        for rank in range(processes)
    ]


def backend_for(config: RunConfig, setup: Setup, devices: list[torch.device] | None = None) -> Backend:
    """Choose the backend for processes on `devices`. If they are unknown, it may stay "auto" for `connect` to decide.

    Raises:
        ValueError: backend=nccl, and the devices do not allow it.
    """
    wanted = config["backend"]
    obstacle = ""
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
        return Backend("gloo", "NCCL cannot continue after a worker fails")
    if _has_variable_length(setup.algorithm.get_compressor()):
        return Backend("gloo", "the length of the compressed messages varies")
    return Backend(wanted if devices is None else "nccl", SHARED)


def _has_variable_length(compressor: Any) -> bool:
    """Return whether a built-in compressor sends variable-length messages. The transport detects this for custom ones."""
    if isinstance(compressor, gossip.Threshold | gossip.RangeCoded):
        return True
    return any(map(_has_variable_length, made_of(compressor)))


@contextlib.contextmanager
def reserve_gpus(device: str, processes: int, sweep: Path) -> Iterator[None]:
    """Reserve GPUs for a job of a sweep, so that concurrent jobs on this host are spread over the GPUs.

    Slot s stands for GPU s modulo the number of GPUs. A job locks the first free consecutive slots, one for each of its
    processes, so the next job gets the GPUs of whichever job ends first.
    """
    requested = checked_device(device)
    with contextlib.ExitStack() as stack:
        if requested.type != "cpu" and requested.index is None and (count := torch.accelerator.device_count()) > 1:
            sweep_hash = hashlib.sha256(bytes(sweep.resolve())).hexdigest()[:16]
            slots = Path(tempfile.gettempdir(), f"gossip-gpus-{sweep_hash}")
            for first in itertools.count(0, processes):
                try:
                    for slot in range(first, first + processes):
                        (slots / str(slot)).mkdir(parents=True, exist_ok=True)
                        stack.enter_context(lock.hold(slots / str(slot)))
                except lock.Locked:
                    stack.close()
                else:
                    local_device(torch.device(requested.type, first % count))
                    break
        yield
