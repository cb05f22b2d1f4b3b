"""Many workers: logistic regression 64-10 on random 4-regular graphs, batch 32, and a graph for studies of consensus."""

import resource
import time
from collections.abc import Iterator
from itertools import pairwise
from statistics import median

import torch
from torch import nn
from torch.nn.functional import cross_entropy

import gossip
import graphs

from .harness import Row, at_most, in_a_process, reported

ALGORITHMS = {
    "D-PSGD": gossip.DPSGD(),
    "CHOCO, signs": gossip.Choco(compressor=gossip.Sign(), gamma=0.3),
}


def measured(name: str, n: int) -> tuple[float, float]:
    """(µs of a worker's step, peak GB) of a few rounds here."""
    torch.set_num_threads(1)
    oracle, generator = gossip.Oracle(nn.Linear(64, 10), cross_entropy), torch.Generator().manual_seed(0)
    inputs, targets = torch.rand(n, 32, 64, generator=generator), torch.randint(10, (n, 32), generator=generator)
    net = gossip.Network(graphs.as_schedule(graphs.random_regular(n, 4)))
    x = oracle.layout.flatten(oracle.model).expand(n, -1).clone()
    algorithm = ALGORITHMS[name]
    rounds = gossip.lockstep(
        algorithm, lambda x, step: oracle(x, inputs, targets)[0], net, algorithm.init(x, net), 10**9
    )
    taken = []
    with torch.no_grad():
        for _ in range(max(4, 20_000 // n)):
            began = time.perf_counter()
            next(rounds)
            taken.append(time.perf_counter() - began)
    return min(taken) / n * 1e6, resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1e6


def held(n: int, d: int) -> tuple[float, float]:
    """(times the models' memory that CHOCO with signs adds at its peak, the gradients included; GB of the models)."""
    x, g = torch.randn(n, d), torch.randn(n, d)
    net, algorithm = gossip.Network(graphs.as_schedule(graphs.ring(n))), ALGORITHMS["CHOCO, signs"]
    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - 2 * x.nbytes / 1024
    rounds = gossip.lockstep(algorithm, lambda x, step: g, net, algorithm.init(x, net), 3)
    with torch.no_grad():
        for _ in rounds:
            pass
    return (resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before) * 1024 / x.nbytes, x.nbytes / 1e9


def compressed_average(n: int, d: int = 7850) -> tuple[float, float]:
    """(Processor seconds of ten timed rounds of DiLoCo with 4 bits; times the models' memory that they add at their peak)."""
    torch.set_num_threads(1)
    cost = gossip.Cost(gossip.work.Constant(0.01), gossip.Links(1e-2, nic=12.5e6))
    algorithm, g = gossip.DiLoCo(compressor=gossip.NearestRounding(bits=4)), torch.randn(n, d)

    def run(workers: int) -> None:
        ring = graphs.ring(workers)
        list(gossip.simulate(lambda *_: g[:workers], algorithm, ring, 10, x0=torch.zeros(d), cost=cost, every=10))

    run(4)
    began, before = time.process_time(), resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    run(n)
    return time.process_time() - began, (resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before) * 1024 / g.nbytes


AVERAGES = {
    "all-reduce": gossip.AllReduce(),
    "all-reduce with 4 bits": gossip.CompressedAllReduce(compressor=gossip.NearestRounding(bits=4)),
}


def time_round(name: str, n: int, d: int = 55_050) -> float:
    """The median processor seconds of a round, with a gradient function that allocates its result."""
    torch.set_num_threads(1)
    targets, times = torch.randn(n, d), []

    def gradient(x: torch.Tensor, *_: object) -> torch.Tensor:
        times.append(time.process_time())
        return x - targets

    list(gossip.simulate(gradient, AVERAGES[name], graphs.ring(n), 20, x0=torch.zeros(d), every=20))
    return median(after - before for before, after in pairwise(times))


def rows() -> Iterator[Row]:
    """The part of the table about many workers."""
    for name in ALGORITHMS:
        (many, gigabytes), (few, _) = (in_a_process(f"scale.measured({name!r}, {n})") for n in (10_000, 1_024))
        detail = f"{many:.3g} against {few:.3g} µs"
        yield at_most(f"a worker's step, {name}, n=10⁴, 4-regular", "n=1,024", many / few, 1.3, detail)
        yield at_most(f"peak GB, {name}, n=10⁴", "1 GB", gigabytes, 4.0)
    times, gigabytes = in_a_process("scale.held(64, 10**6)")
    figure, detail = "peak memory, CHOCO with signs, n=64, d=10⁶", f"of {gigabytes:.2g} GB"
    yield at_most(figure, "the models, with their gradients", times, 4.5, detail)
    (many, times), (few, _) = (in_a_process(f"scale.compressed_average({n})") for n in (500, 50))
    figure = "DiLoCo with 4 bits and a cost, n=500, d=7,850"
    yield at_most(f"time, {figure}", "n=50", many / few, 12, f"{many:.2g} against {few:.2g} s")
    yield at_most(f"peak memory, {figure}", "the models", times, 12)
    for name in AVERAGES:
        many, few = (in_a_process(f"scale.time_round({name!r}, {n})") for n in (500, 50))
        yield reported(f"a round, {name}, n=500, d=55,050", "n=50", many / few, f"{many:.2g} against {few:.2g} s")
    began = time.perf_counter()
    gossip.consensus(torch.randn(100_000, 10), graphs.random_regular(100_000, 4), rounds=20)
    taken = time.perf_counter() - began
    yield at_most("a 4-regular graph of 10⁵ workers and 20 rounds, d=10", "10 s", taken / 10, 1.0, f"{taken:.1f} s")
