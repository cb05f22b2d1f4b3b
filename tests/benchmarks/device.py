"""Kernels, host waits and copied bytes of a wrapped step on the emulated accelerator, in a ring of three."""

import tempfile
from collections.abc import Iterator
from pathlib import Path

import torch

import gossip
import graphs
from tests.support import emulator, values
from tests.support.accelerator import launch_on_accelerator

from .harness import Row, at_most

PARAMETERS = 11_000_000  # a ResNet-18
COMPRESSORS = {"sign": gossip.Sign(), "top-k": gossip.TopK(0.01), "QSGD": gossip.QSGD(), "cast": gossip.Cast()}
COMPRESSORS |= {"signs in blocks": gossip.Sign(bucket=256), "2 bits": gossip.NearestRounding()}
METHODS = {"D-PSGD": gossip.DPSGD()} | {
    f"CHOCO, {name}": gossip.Choco(compressor=compressor, gamma=0.1) for name, compressor in COMPRESSORS.items()
}


def count_steps(rank: int, size: int, store: str, kind: str, backend: str, d: int) -> dict[str, dict[str, int]]:
    """The emulator's counts for the second step of each method, and the bytes of the payloads that it has `received`."""
    transport, found = gossip.connect(rank, size, store, backend), {}
    gradient = torch.randn(d, generator=torch.Generator().manual_seed(rank)).to(kind)
    for name, algorithm in METHODS.items():
        x = torch.nn.Parameter(torch.zeros(d, device=kind))
        optimizer = gossip.wrap(torch.optim.SGD([x], lr=0.1), algorithm, graphs.ring(size), transport=transport)
        x.grad = gradient
        optimizer.step()
        with emulator.counting() as counts:
            optimizer.step()
        found[name] = counts | {"received": optimizer.report()["bits"] // 8 // 2}  # as much as it has sent
    gossip.disconnect()
    return found


def counted(backend: str, d: int = PARAMETERS) -> dict[str, dict[str, int]]:
    """The counts of rank 0."""
    with tempfile.TemporaryDirectory() as folder:
        return values(launch_on_accelerator(count_steps, 3, Path(folder), backend, d))[0]


def rows() -> Iterator[Row]:
    """The part of the table about accelerators."""
    for name, counts in counted("nccl").items():
        yield at_most(f"{name}, 11 M parameters, NCCL: kernels", "a step", counts["kernels"], 150)
        detail = f"{counts['transfers']} of them for the arrival of messages"
        waits = counts["waits"] + counts["transfers"]
        yield at_most(f"{name}, 11 M parameters, NCCL: host waits", "a step", waits, 1, detail)
    for name, counts in counted("gloo").items():
        detail = f"{counts['uploaded'] / 1e6:.2f} MB, {counts['kernels']} kernels, {counts['waits']} host waits"
        ratio = counts["uploaded"] / counts["received"]
        yield at_most(f"{name}, 11 M parameters, gloo: uploads", "received payloads", ratio, 1.1, detail)
