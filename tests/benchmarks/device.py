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
from .transformer import block_shapes

PARAMETERS = 11_000_000  # a ResNet-18
COMPRESSORS = {"sign": gossip.Sign(), "top-k": gossip.TopK(0.01), "QSGD": gossip.QSGD(), "cast": gossip.Cast()}
COMPRESSORS |= {"signs in blocks": gossip.Sign(bucket=256), "2 bits": gossip.NearestRounding()}
METHODS = {"D-PSGD": gossip.DPSGD()} | {
    f"CHOCO, {name}": gossip.Choco(compressor=compressor, gamma=0.1) for name, compressor in COMPRESSORS.items()
}

# name → (algorithm, local steps); the second step of each is counted
AVERAGES = {
    "AllReduce": (gossip.AllReduce(), 1),
    "AllReduce by doubling": (gossip.AllReduce(by="doubling"), 1),
    "PowerSGD": (gossip.PowerSGD(), 1),
    "2-bit DiLoCo": (gossip.DiLoCo(compressor=gossip.NearestRounding()), 1),
    "DiLoCo, local step": (gossip.DiLoCo(), 500),
}


def count_waits(rank: int, size: int, store: str, kind: str) -> dict[str, int]:
    """How often the host waits in a step of each method that averages over all workers."""
    transport, found = gossip.connect(rank, size, store, "nccl"), {}
    for name, (algorithm, local_steps) in AVERAGES.items():
        x = torch.nn.Parameter(torch.zeros(512, 512, device=kind))
        sgd = torch.optim.SGD([x], lr=0.1)
        optimizer = gossip.wrap(sgd, algorithm, graphs.complete(size), transport=transport, local_steps=local_steps)
        x.grad = torch.randn(x.shape, generator=torch.Generator().manual_seed(rank)).to(kind)
        optimizer.step()
        with emulator.counting() as counts:
            optimizer.step()
        found[name] = counts["waits"] + counts["transfers"]
    gossip.disconnect()
    return found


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


def count_powersgd(rank: int, size: int, store: str, kind: str, width: int) -> int:
    """The kernels that PowerSGD adds to a step on the 148 tensors of GPT-2, whose sides are scaled from 768 to `width`."""
    transport = gossip.connect(rank, size, store, "nccl")
    embeddings = [(50257 * width // 768, width), (1024 * width // 768, width)]
    shapes = [*embeddings, *block_shapes(width) * 12, (width,), (width,)]
    parameters = [torch.nn.Parameter(torch.zeros(shape, device=kind)) for shape in shapes]
    for p in parameters:
        p.grad = torch.randn(p.shape).to(kind)
    sgd = torch.optim.SGD(parameters, lr=0.1)
    with emulator.counting() as plain:
        sgd.step()
    optimizer = gossip.wrap(sgd, gossip.PowerSGD(rank=4), graphs.complete(size), transport=transport)
    optimizer.step()
    with emulator.counting() as counts:
        optimizer.step()
    gossip.disconnect()
    return counts["kernels"] - plain["kernels"]


def counted_powersgd(width: int = 24) -> int:
    """The count of rank 0 among two. It does not depend on the width."""
    with tempfile.TemporaryDirectory() as folder:
        return values(launch_on_accelerator(count_powersgd, 2, Path(folder), width, devices=2))[0]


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
    yield at_most("PowerSGD, GPT-2's 148 tensors, NCCL: added kernels", "a step", counted_powersgd(), 300)
    with tempfile.TemporaryDirectory() as folder:
        waits = values(launch_on_accelerator(count_waits, 8, Path(folder), devices=8))[0]
    detail = ", ".join(f"{name}: {count}" for name, count in waits.items())
    yield at_most("DiLoCo, 8 ranks, NCCL: host waits", "a local step", waits["DiLoCo, local step"], 0, detail)
