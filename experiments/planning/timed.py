"""Measures the wall-clock time per round on real hosts, which run many candidates in turn for a few rounds each."""

import time
from collections.abc import Callable, Sequence
from typing import Any

import torch

import gossip
from experiments.planning.pilot import built
from experiments.run_config import RunConfig
from experiments.runners.synchronous import SynchronousRun
from gossip.clocks.live.checks import edges_of
from gossip.clocks.live.clock import Live

WARM = 2  # warm-up rounds
MOST = 20  # the maximum number of timed rounds


def round_seconds(
    rank: int, transport: gossip.Transport, send: Any, configs: Sequence[RunConfig], turns: int, seconds: float
) -> list[list[float]]:
    """Measure the seconds per round of every config, `turns` times each. All ranks must call it; rank 0 supplies the configs.

    Every other turn runs in reverse order, so that a rising or falling background load affects all configs equally.
    """
    configs = transport.gather(list(configs) if rank == 0 else [])[0]
    timers = [_make_timer(k, config, transport, seconds) for k, config in enumerate(configs)]
    durations: list[list[float]] = [[] for _ in timers]
    with torch.no_grad():
        for turn in range(turns):
            direction = -1 if turn % 2 else 1
            for k in range(len(timers))[::direction]:
                durations[k].append(timers[k](turn))
    return durations


def _make_timer(k: int, config: RunConfig, transport: gossip.Transport, seconds: float) -> Callable[[int], float]:
    """Return a function that runs the k-th config from its start for a few rounds, and returns the seconds per round."""
    setup = built(config)
    n = transport.size
    rank = transport.rank
    placement = gossip.Placement.even(n, n, rank)

    def time_synchronous(turn: int) -> float:
        run = SynchronousRun(config, setup._replace(cost=None), placement, transport)

        def timed(rounds: int) -> float:
            transport.barrier()
            start = time.perf_counter()
            run.advance_to(run.round + rounds)
            return max(transport.gather(time.perf_counter() - start)) / rounds

        first = timed(WARM)
        return timed(max(3, min(MOST, round(seconds / first))))

    def time_asynchronous(turn: int) -> float:
        x = setup.task.initial()[None].clone()
        steps = config["local_steps"]
        workers = torch.tensor([rank])
        worker = Live(
            setup.algorithm, x, edges_of(setup.schedule), rank, transport.store(f"timed/{k}/{turn}"), common_start=True
        )
        with worker.hold() as x:
            z = x.clone()
        transport.barrier()
        start = time.perf_counter()
        done = 0
        while time.perf_counter() - start < 3 * seconds:
            result = setup.task.gradient(z, workers, done)
            g = result if isinstance(result, torch.Tensor) else result[0]
            worker.step(lambda x, g=g: g, z)
            done += 1
            if done % steps == 0:
                worker.exchange()
        rate = sum(transport.gather(done / (time.perf_counter() - start)))
        worker.finish(rounds=0)
        return n * steps / rate

    return time_synchronous if setup.clock is None else time_asynchronous
