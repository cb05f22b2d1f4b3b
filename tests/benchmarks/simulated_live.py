"""What the simulated live clock predicts against what real workers do between hosts, for AD-PSGD and live CHOCO-SGD.

The hosts are network namespaces with slow links, and steps sleep, so that the processors do not limit. The workers have digits
of three classes each, and stop when they know that all together have taken their steps. Nothing is calibrated.
It needs idle cores. A message must take less than a quarter of a second, or the link emulator drops packets.

The models are tested when that total is really reached. A worker stops later, just after a message, when its model is unusually
good.

`python -m tests.benchmarks.simulated_live [--seeds 5] [--only TEXT]` prints the rows of the manual's table.
"""

import argparse
import multiprocessing
import sys
import tempfile
import time
from collections.abc import Iterator
from statistics import fmean, stdev
from typing import NamedTuple

import torch

import gossip
from experiments.config.options import make_config
from experiments.runners.building import Setup, build
from tests import netlab

from .harness import Row

ROUNDS, STEP_SECONDS, SEEDS = 200, 0.05, 5
PAYLOAD = 8948 / 9000  # of a packet of the link emulator, without the headers of IP and TCP
DATA = "partition=by_label partition.classes_per_worker=3 batch=16 optimizer.lr=0.1"
METHODS = {"AD-PSGD": "algorithm=adpsgd", "CHOCO-SGD": "algorithm=choco compressor=topk compressor.ratio=0.1"}


class Scenario(NamedTuple):
    """A graph, the Mbit/s of each host, the latency in ms, how many times slower worker 0 is, and the MLP's width."""

    topology: str
    n: int
    rate: float
    latency: float = 0.0
    straggler: float = 1.0
    hidden: int = 128
    methods: tuple[str, ...] = tuple(METHODS)


SCENARIOS = {
    "ring of 4": Scenario("ring", 4, 2),
    "star of 6": Scenario("star", 6, 4),
    "complete graph of 5, straggler": Scenario("complete", 5, 10, latency=40, straggler=4),
    "ring of 4, model of 1 MB": Scenario("ring", 4, 100, latency=30, hidden=3333, methods=("AD-PSGD",)),
}


class Outcome(NamedTuple):
    """The seconds until the last step, the messages per worker, and the accuracy in % of the averaged and the own models."""

    seconds: float
    messages: float
    averaged: float
    own: float


def describe(setup: Setup, x: torch.Tensor, seconds: float, messages: int) -> Outcome:
    """Test the models x (n, d)."""
    averaged, *own = (100 * setup.task.evaluate(torch.cat((x.mean(0, keepdim=True), x)))["accuracy"]).tolist()
    return Outcome(seconds, messages / len(x), averaged, fmean(own))


def work(
    hosts: netlab.Hosts, setup: Setup, rank: int, paces: list[float], seed: int, store: str, ready, results
) -> None:
    """Train one real worker on its host."""
    hosts.enter(rank)
    snapshot = setup.task.initial()[None].clone()
    worker = gossip.Live(setup.algorithm, snapshot.clone(), setup.topology, rank, store, seed=seed, common_start=True)
    ready.wait(120)
    begun = time.monotonic()
    pace = paces[rank]
    share = round(ROUNDS * hosts.n / pace / sum(1 / each for each in paces))
    steps = 0
    tested = snapshot
    while worker.total < ROUNDS * setup.topology.n:
        g, _ = setup.task.gradient(snapshot, torch.tensor([rank]), steps)
        steps += 1
        time.sleep(max(0.0, begun + steps * pace - time.monotonic()))
        worker.step(lambda x, g=g: g, snapshot)
        worker.exchange()
        if steps == share:
            tested = snapshot.clone()
    with worker.hold():
        results.put((rank, tested[0].tolist(), time.monotonic() - begun, int(worker.meter.messages.sum())))
    worker.finish(rounds=0)


def run_between_hosts(hosts: netlab.Hosts, setup: Setup, paces: list[float], seed: int) -> Outcome:
    """Run a process on each host."""
    context = multiprocessing.get_context("fork")
    ready, results = context.Barrier(hosts.n), context.Queue()
    with tempfile.TemporaryDirectory() as folder:
        arguments = [(hosts, setup, rank, paces, seed, f"{folder}/store", ready, results) for rank in range(hosts.n)]
        processes = [context.Process(target=work, args=each, daemon=True) for each in arguments]
        for process in processes:
            process.start()
        _, models, seconds, messages = zip(*sorted(results.get(timeout=200) for _ in processes))
        for process in processes:
            process.join(60)
    return describe(setup, torch.tensor(models), max(seconds), sum(messages))


def run_simulated(scenario: Scenario, setup: Setup, paces: list[float], seed: int) -> Outcome:
    """Simulate the same run."""
    links = gossip.Links(latency=scenario.latency / 1e3, nic=scenario.rate * 125_000 * PAYLOAD)
    options = {"cost": gossip.Cost(gossip.work.Constant(paces), links), "seed": seed, "every": ROUNDS}
    [last] = gossip.simulate(setup.task, setup.algorithm, setup.topology, ROUNDS, clock="live", **options)
    return describe(setup, last.x, last.seconds, last.messages)


def compare(name: str, simulated: list[Outcome], real: list[Outcome]) -> Iterator[Row]:
    """Seconds are to agree within 10 %, messages within 20 %, and accuracies within three points."""
    for field, tolerance in (("seconds", 0.1), ("messages", 0.2), ("averaged", 3), ("own", 3)):
        ours, theirs = ([getattr(each, field) for each in runs] for runs in (simulated, real))
        ratio = fmean(ours) / fmean(theirs)
        detail = f"{fmean(ours):.1f} ± {stdev(ours):.1f} against {fmean(theirs):.1f} ± {stdev(theirs):.1f}"
        if field in ("seconds", "messages"):
            yield Row(f"{name}: {field}", "hosts", ratio, f"1 ± {tolerance}", abs(ratio - 1) <= tolerance, detail)
        else:
            is_met = abs(fmean(ours) - fmean(theirs)) <= tolerance
            yield Row(f"{name}: accuracy, {field}", "hosts", ratio, f"± {tolerance} points", is_met, detail)


def measure(seeds: int, only: str = "") -> Iterator[tuple[str, str, list[Outcome], list[Outcome]]]:
    """Yield each method and scenario whose name contains `only`, with the simulated and the real outcomes."""
    if (reason := netlab.unavailable()) is not None:
        print(f"simulated_live: skipped, {reason}", file=sys.stderr)
        return
    torch.set_num_threads(1)
    for where, scenario in SCENARIOS.items():
        if only not in where:
            continue
        paces = [STEP_SECONDS * scenario.straggler] + [STEP_SECONDS] * (scenario.n - 1)
        shared = f"clock=live topology={scenario.topology} n={scenario.n} task.model.hidden=[{scenario.hidden}] {DATA}"
        with netlab.delayed(scenario.n, scenario.rate, scenario.latency) as hosts:
            for method in scenario.methods:
                simulated, real = [], []
                for seed in range(seeds):
                    setup = build(make_config(f"{shared} {METHODS[method]} seed={seed}".split()))
                    simulated.append(run_simulated(scenario, setup, paces, seed))
                    real.append(run_between_hosts(hosts, setup, paces, seed))
                yield method, where, simulated, real


def rows() -> Iterator[Row]:
    """The part of the table about the simulated live clock."""
    for method, where, simulated, real in measure(SEEDS):
        yield from compare(f"{method}, {where}", simulated, real)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--seeds", type=int, default=SEEDS)
    parser.add_argument("--only", default="")
    arguments = parser.parse_args()
    spreads = []
    for method, where, simulated, real in measure(arguments.seeds, arguments.only):
        columns = list(zip(zip(*simulated), zip(*real)))
        cells = [
            f"{fmean(ours):.{digits}f}, {fmean(theirs):.{digits}f}"
            for (ours, theirs), digits in zip(columns, (1, 0, 0, 0))
        ]
        print(f"| {method} | {where}, {SCENARIOS[where].rate:g} Mbit/s | {' | '.join(cells)} |", flush=True)
        spreads += [stdev(values) for accuracies in columns[2:] for values in accuracies if len(values) > 1]
    if spreads:
        print(f"The accuracies have standard deviations of {min(spreads):.0f} to {max(spreads):.0f} points.")


if __name__ == "__main__":
    main()
