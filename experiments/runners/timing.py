"""Measures how long local steps and exchanges take in the processes of a run."""

import time
from collections.abc import Callable
from typing import Any

import torch

import gossip
import graphs
from experiments.run_config import RunConfig
from experiments.runners.trainer import Setup, build
from gossip.accumulation import batches_per_step
from gossip.cost.measured import Measured, exchanges, settle


def steps(
    setup: Setup,
    worker: int,
    transport: gossip.Transport | None = None,
    seconds: float = 1.0,
    local_steps: int = 1,
    timer: Callable[[], float] = time.perf_counter,
) -> list[float]:
    """Time local steps of one worker, and return the seconds of each.

    A step includes the gradient, the optimizer, and the algorithm's work before it sends. With gradient accumulation, its time is
    divided by the number of batches, because a cost model takes seconds per batch.

    With a transport all processes begin together, so that they share cores and memory as in a real run. With
    `timer=time.process_time`, only CPU time counts, which excludes the time taken by other programs.
    """
    task = setup.task
    algorithm = setup.algorithm
    net = gossip.Network(graphs.as_schedule(graphs.complete(1)))
    workers = torch.tensor([worker % task.n])
    times = []

    def oracle(x: torch.Tensor, step: int) -> torch.Tensor:
        result = task.gradient(x, workers, step)
        return result if isinstance(result, torch.Tensor) else result[0]

    with torch.no_grad():
        state = algorithm.init(task.initial()[None].clone(), net)
        clock = gossip.lockstep(algorithm, oracle, net, state, 10**9, 0, local_steps)
        for _ in range(3):  # the first steps compile and allocate
            settle(algorithm.params(next(clock)[1]))
        if transport is not None:
            transport.barrier()
        begun = time.perf_counter()
        while len(times) < 10 or (time.perf_counter() - begun < seconds and len(times) < 1000):
            start = timer()
            settle(algorithm.params(next(clock)[1]))
            times.append((timer() - start) / (local_steps * batches_per_step(task)))
    return times


def measure(
    rank: int, transport: gossip.Transport, send: Any, config: RunConfig, seconds: float
) -> tuple[Any, Measured]:
    """Time this process's steps, then its exchanges with the others. Returns the step times of all workers, and the exchanges."""
    times = transport.gather(steps(build(config), rank, transport, seconds, config["local_steps"]))
    return times, exchanges(transport, seconds)
