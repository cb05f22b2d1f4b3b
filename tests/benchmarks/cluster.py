"""How sockets, the time to the first step and the pause after a kill grow with n, beside DDP with restarts and torchft.

All workers are forked after the libraries are imported, and train a small model whose step sleeps 0.1 s. So DDP's restart, in
which all workers are replaced at once, is faster than under torchrun. torchft is measured if it is installed.

`python -m tests.benchmarks.cluster` prints the tables of the manual; numbers after it replace the sizes.
"""

import contextlib
import gc
import importlib.util
import itertools
import math
import multiprocessing
import os
import sys
import tempfile
import textwrap
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

import psutil
import torch
import torch.distributed as dist

import gossip
import graphs

from .elastic_worker import STEP, WIDTH, Torchft, serving
from .harness import Row, at_most, markdown, reported

SIZES, LARGE = (8, 32, 96), 1000
TICK = 1e-3  # seconds of CPU time, below which it is not measured
LIMIT = 120  # seconds of any wait
LATENCIES = {"20 µs": 2e-5, "0.1 ms": 1e-4, "10 ms": 1e-2}
PRELOADED = ["torch._dynamo", "scipy.sparse.csgraph", "tests.benchmarks.elastic_worker", "psutil", "torchft"]
FORMULA = "w + u + 6 L s"
SYSTEMS = {"gossip": "D-PSGD on a ring", "loaders": "the same with loader processes", "ddp": "DDP with restarts"}
SYSTEMS |= {"torchft": "torchft"} if importlib.util.find_spec("torchft") else {}


class Measured(NamedTuple):
    """One system at one size. Times are in seconds."""

    sockets: float  # of the worker that has most, before or after the kill
    start: float  # from the first fork until all have stepped together
    pause: float  # from the kill until all survivors have
    worker_cpu: float  # of one worker in the pause
    store_cpu: float


def _work(system: str, rank: int, n: int, address: str, folder: str, together) -> None:
    """Train until killed. After each step, `together[rank]` is the number of workers that took part in it."""
    gc.freeze()
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    os.dup2(os.open(f"{folder}/log", os.O_CREAT | os.O_WRONLY | os.O_APPEND), 2)
    torch.set_num_threads(1)
    torch.manual_seed(0)
    module = model = torch.nn.Linear(WIDTH, WIDTH)
    optimizer = sgd = torch.optim.SGD(model.parameters(), lr=0.01)
    if system == "ddp":
        host, port = address.removeprefix("tcp://").split(":")
        dist.init_process_group("gloo", store=dist.TCPStore(host, int(port)), rank=rank, world_size=n)
        model = torch.nn.parallel.DistributedDataParallel(model)
    elif system == "torchft":
        timeout = max(5, n // 3)  # in which its gloo group must connect all workers
        optimizer = Torchft(sgd, rank, address, module.load_state_dict, module.state_dict, timeout)
    else:
        os.environ["TORCH_GLOO_LAZY_INIT"] = "1"  # this loop sends nothing through the default group
        gossip.connect(rank, n, address, elastic=True, min_workers=n)
        optimizer = gossip.wrap(sgd, gossip.DPSGD(), graphs.ring(n), on_loss="continue")
        optimizer.consensus_distance()  # so that the connections of metrics count
    batches = itertools.count()
    if system == "loaders":
        batches = torch.utils.data.DataLoader(range(10**6), None, num_workers=1, multiprocessing_context="fork")
    for _ in batches:
        optimizer.zero_grad()
        time.sleep(STEP)
        model(torch.randn(4, WIDTH)).square().mean().backward()
        optimizer.step()
        if system == "torchft":
            together[rank] = optimizer.members
        else:
            together[rank] = n if system == "ddp" else len(optimizer.members)


def _sockets(pid: int) -> int:
    count = 0
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(OSError):  # closed meanwhile
            count += os.readlink(descriptor).startswith("socket:")
    return count


def _kill(workers: Sequence) -> None:
    """Kill workers, each with its loader."""
    own = {worker.pid for worker in workers if worker.is_alive()}
    loaders = [process for process in psutil.process_iter(["ppid"]) if process.info["ppid"] in own]
    for process in [*workers, *loaders]:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.kill()
    for worker in workers:
        worker.join(LIMIT)


def _cpu(workers: Sequence) -> tuple[float, float]:
    """The CPU seconds so far of a worker on average, and of the store, which has the other threads of this process."""
    times = [sum(psutil.Process(worker.pid).cpu_times()[:2]) for worker in workers]
    return fmean(times), time.process_time() - time.thread_time()


def measure(system: str, n: int) -> Measured:
    """Start n workers and kill one. Raises TimeoutError if they do not step within `LIMIT`."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(PRELOADED)
    (idle := context.Process(target=int)).start()  # returns when the server has imported them
    idle.join()
    with contextlib.ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory())

        def fork():
            address, together = stack.enter_context(serving(system, n - 1)), context.RawArray("i", n)
            workers = [context.Process(target=_work, args=(system, r, n, address, folder, together)) for r in range(n)]
            stack.callback(lambda: _kill([worker for worker in workers if worker.pid]))
            for worker in workers:
                worker.start()
            return workers, together

        def await_step(together, count: int) -> float:
            deadline = time.monotonic() + LIMIT
            while together[:count] != [count] * count:
                if time.monotonic() > deadline:
                    raise TimeoutError(f"{system}, n={n}: no step\n{Path(folder, 'log').read_text()[-1000:]}")
                time.sleep(0.01)
            return time.monotonic()

        began = time.monotonic()
        workers, together = fork()
        start = await_step(together, n) - began
        time.sleep(5 * STEP)
        sockets, before = max(_sockets(worker.pid) for worker in workers), _cpu(workers[:-1])
        _kill(workers[-1:])
        killed = time.monotonic()
        if system == "ddp":
            _kill(workers)
            (workers, together), before = fork(), (0.0, before[1])
        else:
            workers = workers[:-1]
        pause, after = await_step(together, len(workers)) - killed, _cpu(workers)
        sockets = max(sockets, *(_sockets(worker.pid) for worker in workers))
        return Measured(sockets, start, pause, after[0] - before[0], after[1] - before[1])


def measure_all(sizes: Sequence[int]) -> dict[tuple[str, int], Measured]:
    """(system, n) → its figures. A rival that does not step gets NaN."""
    found = {}
    for n, system in itertools.product(sizes, SYSTEMS):
        try:
            found[system, n] = measure(system, n)
        except TimeoutError as error:
            if system in ("gossip", "loaders"):
                raise
            print(error, file=sys.stderr)
            found[system, n] = Measured(*[math.nan] * 5)
    return found


def estimate(found: dict[tuple[str, int], Measured], sizes: Sequence[int]) -> tuple[dict[str, float], str]:
    """Latency L → the pause at n = `LARGE` if each worker has a core of its own; and the terms of `FORMULA`.

    A worker computes for w seconds, and the one store for u. Each of the s sockets takes three round trips, one after the other:
    two requests to the store, and the connection. Each term follows the power of n that it has between the two largest sizes.
    The latency of the recovery's collectives is left out.
    """
    small, large = sizes[-2:]
    pairs = zip(found["gossip", small], found["gossip", large])
    s, _, _, w, u = (
        b * (LARGE / large) ** max(0, math.log(max(b, TICK) / max(a, TICK), large / small)) for a, b in pairs
    )
    terms = f"w = {w:.2g} CPU seconds at a worker, u = {u:.2g} at the store, and s = {s:.0f} sockets"
    return {name: w + u + 6 * latency * s for name, latency in LATENCIES.items()}, terms


def rows() -> Iterator[Row]:
    """The part of the table about large runs of real processes."""
    found = measure_all(SIZES)
    for n, rival in itertools.product(SIZES, [system for system in ("ddp", "torchft") if system in SYSTEMS]):
        names = ("sockets of a worker", "seconds to the first step", "seconds of pause after a kill")
        for name, own, other in zip(names, found["gossip", n], found[rival, n]):
            yield reported(f"{name}, n = {n}", SYSTEMS[rival], own / other, f"{own:.3g} against {other:.3g}")
    yield at_most(f"sockets of a worker, n = {SIZES[-1]}", "one socket", found["gossip", SIZES[-1]].sockets, 40)
    yield at_most(f"pause with loader processes, n = {SIZES[0]}", "one second", found["loaders", SIZES[0]].pause, 3)
    pauses, terms = estimate(found, SIZES)
    for name, pause in pauses.items():
        yield reported(f"estimated pause, n = {LARGE:,}, L = {name}", "one second", pause, f"{FORMULA}; {terms}")


def tables(sizes: Sequence[int]) -> str:
    """The measurements and the estimate in Markdown."""
    found = measure_all(sizes)
    lines = [
        [SYSTEMS[system], str(n), f"{each.sockets:.0f}", f"{each.start:.1f}", f"{each.pause:.1f}"]
        for (system, n), each in found.items()
    ]
    pauses, terms = estimate(found, sizes)
    estimated = ", ".join(f"{pause:.1f} s at L = {name}" for name, pause in pauses.items())
    table = markdown(["system", "n", "sockets", "first step, s", "pause after a kill, s"], lines)
    text = f"Extrapolated to n = {LARGE:,}, a recovery takes {terms}. With a core for each worker and a latency L, "
    return f"{table}\n\n" + textwrap.fill(f"{text}we estimate the pause as {FORMULA}: {estimated}.", 120)


if __name__ == "__main__":
    print(tables([int(word) for word in sys.argv[1:]] or SIZES))
