"""One of four workers is killed and restarted every 30 s: the steps per second that worker 0 keeps, beside DDP and torchft.

Each worker is a new interpreter under `torchrun --max-restarts`. A step sleeps 0.1 s, as if an accelerator computed. DDP saves
every 10 steps. torchft is measured if it is installed.
"""

import contextlib
import importlib.util
import os
import signal
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import gossip
from gossip.cost.model import all_reduce_seconds, gossip_seconds
from gossip.membership import store
from gossip.membership.handover import LARGEST_SLICE
from gossip.network.transport import FIRST, TIMEOUT
from tests.support import until
from tests.support.elastic import torchrun

from .harness import Row, at_least, reported

WORKERS, PERIOD, KILLS = 4, 30.0, 2


def rates(system: str) -> tuple[float, float]:
    """Steps per second without and with kills."""
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        server = store.serve("127.0.0.1:0")
        address = f"tcp://127.0.0.1:{server.port}"
        if system == "torchft":  # the settings of its README
            from torchft.coordination import LighthouseServer

            lighthouse = LighthouseServer("127.0.0.1:0", min_replicas=1, join_timeout_ms=10_000, quorum_tick_ms=100)
            stack.callback(lighthouse.shutdown)
            address = f"http://127.0.0.1:{lighthouse.address().rpartition(':')[2]}"
        hosts = [(0, WORKERS)] if system == "ddp" else [(0, WORKERS - 1), (WORKERS - 1, 1)]
        for first, count in hosts:
            words = [
                "--run-path",
                str(Path(__file__).with_name("elastic_worker.py")),
                system,
                address,
                str(first),
                str(WORKERS),
            ]
            stack.enter_context(torchrun(count, words, folder / "log"))

        def progress(worker: int) -> list[int]:
            """The process id and the step."""
            file = folder / f"worker-{worker}"
            return [int(word) for word in file.read_text().split()] if file.exists() else [0, 0]

        def period(kill: bool) -> tuple[int, float]:
            began, first, victim = time.monotonic(), progress(0)[1], progress(WORKERS - 1)[0]
            if kill:
                os.kill(victim, signal.SIGKILL)
            time.sleep(PERIOD if kill else PERIOD / 3)
            steps, seconds = progress(0)[1] - first, time.monotonic() - began
            if kill and progress(WORKERS - 1)[0] == victim:
                raise RuntimeError(f"{system}: the worker was not back in time\n{(folder / 'log').read_text()[-3000:]}")
            return steps, seconds

        until(lambda: all(progress(worker)[1] > 10 for worker in range(WORKERS)), 300)
        calm, disturbed = period(False), [period(True) for _ in range(KILLS)]
        return calm[0] / calm[1], sum(steps for steps, _ in disturbed) / sum(seconds for _, seconds in disturbed)


def modelled(n: int, model_bytes: float, latency: float, bandwidth: float) -> tuple[float, float]:
    """Seconds of a loss and of a join for D-PSGD with Adam. It counts the network only, not the CPU time of the store."""
    small = all_reduce_seconds(n, 0, latency, bandwidth) / 2  # a ring all-gather
    mesh = 3 * (n - 1) * 3 * 2 * latency  # 3 gloo groups; for each peer, two requests to the store and a connection
    loss = mesh + 2 * small
    sent, size, slices = 0, FIRST, 0
    while sent < 3 * model_bytes:
        sent, slices = sent + size, slices + 1
        size = min(2 * size, LARGEST_SLICE) if size / bandwidth < TIMEOUT / 16 else size // 2
    transfer = gossip.Links(latency, bandwidth).message(0, 1, 3 * model_bytes)
    return loss, loss + (3 + 2 * slices) * small + transfer


def modelled_rows() -> Iterator[Row]:
    for name, latency, bandwidth in (("datacenter", 2e-5, 3.125e9), ("lan", 1e-4, 125e6), ("wan", 1e-2, 12.5e6)):
        exchange = gossip_seconds(1, 2e8, latency, bandwidth)
        for event, seconds in zip(("loss", "join"), modelled(1000, 2e8, latency, bandwidth)):
            figure = f"a {event} by the cost model, n = 1,000, 200 MB, {name}"
            yield reported(figure, "a one-peer exchange", seconds / exchange, f"{seconds:.3g} against {exchange:.3g} s")


def rows() -> Iterator[Row]:
    """The part of the table about workers that come and go."""
    yield from modelled_rows()
    for system in ("lockstep", "live", "ddp", *["torchft"] * bool(importlib.util.find_spec("torchft"))):
        calm, disturbed = rates(system)
        row = f"steps per second with a kill every 30 s, {system}", "without kills", disturbed / calm
        detail = f"{disturbed:.2f} against {calm:.2f}"
        yield at_least(*row, 0.9, detail) if system in ("lockstep", "live") else reported(*row, detail)
