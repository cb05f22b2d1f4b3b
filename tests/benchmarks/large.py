"""Models of real size: peak memory of rank 0 in model sizes, and seconds, for AdamW on 4 ranks. Linux only."""

import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import torch
from torch import nn

import gossip
import graphs
from tests.support import launch, values

from .harness import Row, at_most, reported

RANKS, WIDTH, LAYERS = 4, 2048, 12  # 50 M parameters
METHODS = {  # algorithm, options of wrap, goal for the memory
    "DDP": (None, {}, None),
    "D-PSGD": (gossip.DPSGD(), {}, 4.5),
    "D-PSGD, bfloat16": (gossip.DPSGD(message_dtype="bfloat16"), {}, None),
    "CHOCO, top 1 %": (gossip.Choco(compressor=gossip.TopK(0.01)), {}, 7),
    "AD-PSGD": (gossip.DPSGD(), {"clock": "live"}, 7.5),
    "DiLoCo": (gossip.DiLoCo(), {"local_steps": 2}, 7),
    "DiLoCo, int8": (gossip.DiLoCo(message_dtype="int8"), {"local_steps": 2}, None),
    "SparseLoCo": (gossip.SparseLoCo(), {"local_steps": 2}, 7),
}


def resident(key: str) -> int:
    """Bytes of this process: VmRSS now, or VmHWM at their peak."""
    return 1024 * int(Path("/proc/self/status").read_text().partition(f"{key}:")[2].split()[0])


def watched(size: int) -> Callable[[], tuple[float, float]]:
    """A function that tells the peak memory, in units of `size`, and the seconds that were added since this call."""
    Path("/proc/self/clear_refs").write_text("5")
    before, began = resident("VmRSS"), time.perf_counter()
    return lambda: ((resident("VmHWM") - before) / size, time.perf_counter() - began)


def worker(
    rank: int, n: int, store: str, name: str, layers: int, folder: Path | None
) -> dict[str, tuple[float, float]]:
    """Memory and seconds of a step; with a folder, of each way to save and to load."""
    transport, (algorithm, options, _) = gossip.connect(rank, n, store), METHODS[name]
    small = nn.Linear(8, 8)  # so that what the first step imports is not counted
    small(torch.ones(8)).sum().backward()
    torch.optim.AdamW(small.parameters()).step()
    since_start = watched(size := 4 * layers * WIDTH * (WIDTH + 1))
    model: nn.Module = nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(layers)))
    optimizer = torch.optim.AdamW(model.named_parameters(), lr=1e-5, fused=True)
    began = time.perf_counter()
    if algorithm is None:
        model = nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)
    else:
        optimizer = gossip.wrap(optimizer, algorithm, graphs.ring(n), transport=transport, **options)
    found = {"wrap": (since_start()[0], time.perf_counter() - began)}
    torch.manual_seed(rank)
    for step in range(1 if folder else 6):
        began = time.perf_counter() if step == 2 else began
        optimizer.zero_grad()
        model(torch.randn(2, WIDTH)).square().mean().backward()
        optimizer.step()
    found["step"] = since_start()[0], (time.perf_counter() - began) / 4
    if "clock" in options:
        optimizer.finish(rounds=0)
    calls = {
        "save": gossip.save,
        "load": gossip.load,
        "save, sharded": lambda *args: gossip.save(*args, sharded=True, keep=0),
        "save, in the background": lambda *args: gossip.save(*args, sharded=True, background=True, keep=0),
    }
    for what, call in calls.items() if folder else ():
        transport.barrier()
        since = watched(size)
        call(folder / "run.pt", optimizer)
        found[what] = since()
    gossip.disconnect()
    return found


def measured(name: str, layers: int = LAYERS, n: int = RANKS, saves: bool = False) -> dict[str, tuple[float, float]]:
    """What rank 0 finds, in new processes."""
    with tempfile.TemporaryDirectory() as folder:
        return values(launch(worker, n, Path(folder), name, layers, Path(folder) if saves else None, timeout=900))[0]


def rows() -> Iterator[Row]:
    seconds = {}
    for name, (*_, goal) in METHODS.items():
        found = measured(name)
        memory, seconds[name] = found["step"]
        row = f"memory, {name}", "a model of 50 M parameters", round(memory, 1)
        detail = f"{seconds[name]:.2f} s a step, {found['wrap'][1]:.1f} s to start"
        yield reported(*row, detail) if goal is None else at_most(*row, goal, detail)
    yield at_most("step of DiLoCo, 2 local steps", "DDP", seconds["DiLoCo"] / seconds["DDP"], 1)
    yield at_most("step of AD-PSGD", "D-PSGD", seconds["AD-PSGD"] / seconds["D-PSGD"], 1.3)
    for n, layers in ((RANKS, LAYERS), (2 * RANKS, LAYERS // 4)):
        for what, (memory, took) in measured("D-PSGD", layers, n, saves=True).items():
            if what not in ("wrap", "step"):
                against = f"a model of {layers * WIDTH**2 / 1e6:.0f} M parameters"
                yield at_most(f"memory added by {what}, {n} ranks", against, memory, 4, f"{took:.1f} s")
