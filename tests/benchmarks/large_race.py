"""Seconds of a step with 10.6 M parameters between 4 hosts at 1 Gbit/s and at 100 Mbit/s, measured and simulated.

make bench only=large_race, or for a quick trial: python -m tests.benchmarks.large_race --width 32 --runs 1 --sleep 0.01

The hosts are network namespaces. A sleep stands in for a GPU's forward and backward pass; fused AdamW and the exchange are
real. A table in Markdown goes to standard error. Skipped without namespaces.

A GPU with 8 TFLOP/s would need half of the sleep of 250 ms for 16,384 tokens. The sleep is doubled because two hosts share each
core, which also doubles the time of their work on the CPU. Two thirds of it are spread over the backward pass, so that DDP can
send its gradient buckets during it.
"""

import argparse
import gc
import os
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from statistics import median
from types import SimpleNamespace
from typing import NamedTuple

import torch

import gossip
import graphs
from tests import netlab
from tests.support import launch, values

from .harness import Row, at_most, markdown, reported
from .methods import DDP, POWERSGD_HOOK, Method, distribute
from .transformer import Transformer, count_parameters

HOSTS, WIDTH, LAYERS, RUNS = 4, 384, 6, 3
# A GPU at 8 TFLOP/s takes 0.13 s for 16,384 tokens. Two hosts share a core, which doubles their processor time, so the
# sleep is doubled too.
SLEEP = 0.25
LINKS = {"1 Gbit/s": 1000, "100 Mbit/s": 100}
LATENCY, TCP_PAYLOAD = 1e-4, 1448 / 1514  # seconds, as in `cost=lan`; the share of an Ethernet frame

CHOCO = gossip.Choco(compressor=gossip.Sign(bucket=256), gamma=0.5)
ALONE = Method("no communication")
OVERLAPPED = Method("CHOCO, block signs, ring, overlap", CHOCO, overlap=True)
METHODS = [
    DDP,
    POWERSGD_HOOK,
    Method("`PowerSGD`, rank 4", gossip.PowerSGD(rank=4)),
    Method("DiLoCo, 4 bits, 6 local steps, overlap", gossip.DiLoCo(compressor=gossip.NearestRounding(bits=4)), 6, True),
    Method("SparseLoCo, 6 local steps", gossip.SparseLoCo(), 6),
    Method("CHOCO, block signs, ring", CHOCO),
    OVERLAPPED,
]


class Workload(NamedTuple):
    width: int
    layers: int
    sleep: float


def time_steps(method: Method, workload: Workload, transport: gossip.Transport) -> float:
    """The mean seconds of a step at this host, over whole rounds after a warm-up."""
    model = Transformer(workload.width, workload.layers, transport.rank, workload.sleep)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)
    if method.name != ALONE.name:
        model, optimizer = distribute(method, model, optimizer, transport)
    # DDP builds its buckets in the second step, and the hook compresses from the third. A step of DDP takes up to 6 s.
    warmup, timed = (2, 2) if method.name == DDP.name else (max(3, method.local_steps), max(6, 2 * method.local_steps))

    def take_steps(count: int) -> float:
        began = time.perf_counter()
        for _ in range(count):
            optimizer.zero_grad()
            model().backward()
            optimizer.step()
        return (time.perf_counter() - began) / count

    transport.barrier()
    take_steps(warmup)
    seconds = take_steps(timed)
    if isinstance(optimizer, gossip.GossipOptimizer):
        optimizer.finish()
    return seconds


def run_host(rank: int, n: int, store: str, hosts: netlab.Hosts, workload: Workload) -> dict[str, float]:
    """One run of every method on a host."""
    hosts.enter(rank)
    transport, seconds = gossip.connect(rank, n, store, device="cpu"), {}
    for method in (ALONE, *METHODS):
        seconds[method.name] = time_steps(method, workload, transport)
        gc.collect()  # frees the method's state before the next one is timed
    transport.barrier()
    gossip.disconnect()
    return seconds


def race(mbit: int, workload: Workload, runs: int) -> dict[str, list[float]]:
    """For each method, the seconds of a step at the slowest host in each run. Every run has new processes."""
    seconds: dict[str, list[float]] = {method.name: [] for method in (ALONE, *METHODS)}
    with netlab.bridged(HOSTS, f"{mbit}mbit") as hosts, tempfile.TemporaryDirectory() as folder:
        for _ in range(runs):
            by_host = values(launch(run_host, HOSTS, Path(folder), hosts, workload, timeout=600))
            for name, times in seconds.items():
                times.append(max(host[name] for host in by_host))
    return seconds


def equivalent_algorithm(method: Method) -> gossip.Algorithm:
    """The algorithm of this package that is simulated for a method."""
    if method.algorithm is not None:
        return method.algorithm
    return gossip.PowerSGD(rank=method.powersgd_rank) if method.powersgd_rank else gossip.AllReduce()


def simulate_step(method: Method, model: Transformer, cost: gossip.Cost) -> float:
    """The simulated seconds of a step. All rounds take equally long, so one is enough."""
    layout = gossip.Layout.of(model)
    x0 = layout.flatten(model)
    task = SimpleNamespace(layout=layout, gradient=lambda x, *_: x0.expand_as(x).clone())
    options = {"x0": x0, "cost": cost, "local_steps": method.local_steps, "overlap": method.overlap}
    (record,) = gossip.simulate(task, equivalent_algorithm(method), graphs.ring(HOSTS), 1, **options)
    return record.seconds / method.local_steps


def measure_processing(model: Transformer) -> dict[gossip.Algorithm, float]:
    """`Cost.processing` of each algorithm for a host that shares its core with others."""
    hosts_per_core = max(1.0, HOSTS / len(os.sched_getaffinity(0)))
    return {
        algorithm: hosts_per_core * gossip.measure_processing(algorithm, graphs.ring(HOSTS), model)
        for algorithm in dict.fromkeys(map(equivalent_algorithm, METHODS))
    }


def with_range(seconds: list[float]) -> str:
    return f"{1e3 * median(seconds):.0f} ({1e3 * min(seconds):.0f}–{1e3 * max(seconds):.0f})"


def rows(width: int = WIDTH, layers: int = LAYERS, sleep: float = SLEEP, runs: int = RUNS) -> Iterator[Row]:
    """The part of the table about the race with a large model."""
    if (reason := netlab.unavailable()) is not None:
        print(f"large_race: skipped, {reason}", file=sys.stderr)
        return
    torch.set_num_threads(1)  # as on the hosts
    model = Transformer(width, layers, worker=0)
    processing = measure_processing(model)
    cells = {method.name: [method.name] for method in (ALONE, *METHODS)}
    for link, mbit in LINKS.items():
        seconds = race(mbit, Workload(width, layers, sleep), runs)
        alone = median(seconds[ALONE.name])
        links = gossip.Links(LATENCY, nic=TCP_PAYLOAD * mbit * 1e6 / 8)
        cells[ALONE.name] += [with_range(seconds[ALONE.name]), ""]
        for method in METHODS:
            cost = gossip.Cost(gossip.work.Constant(alone), links, processing=processing[equivalent_algorithm(method)])
            measured, simulated = median(seconds[method.name]), simulate_step(method, model, cost)
            cells[method.name] += [with_range(seconds[method.name]), f"{1e3 * simulated:.0f}"]
            name = f"{link}, {method.name.replace('`', '')}"
            row = name, "a step without communication", measured / alone
            yield at_most(*row, 1.2) if method is OVERLAPPED and mbit == 1000 else reported(*row)
            detail = f"{1e3 * simulated:.0f} ms against {1e3 * measured:.0f} ms"
            yield at_most(name, "relative error of simulated seconds", abs(simulated / measured - 1), 0.2, detail)
    columns = ["method", *(name for link in LINKS for name in (f"{link}, measured", "simulated"))]
    print(
        f"\n{markdown(columns, list(cells.values()))}\n\nMilliseconds of a step: median and range of {runs} runs, with "
        f"{count_parameters(width, layers):,} parameters and a sleep of {1e3 * sleep:.0f} ms.\n",
        file=sys.stderr,
        flush=True,
    )


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--width", type=int, default=WIDTH)
    parser.add_argument("--layers", type=int, default=LAYERS)
    parser.add_argument("--sleep", type=float, default=SLEEP)
    parser.add_argument("--runs", type=int, default=RUNS)
    list(rows(**vars(parser.parse_args())))
