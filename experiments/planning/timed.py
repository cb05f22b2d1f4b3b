"""The seconds of a round as the hosts take them: they run many candidates in turn, some rounds at a time."""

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

WARM, MOST = 2, 20  # rounds before the clock starts, and at most after it


def round_seconds(
    rank: int, transport: gossip.Transport, send: Any, configs: Sequence[RunConfig], turns: int, seconds: float
) -> list[list[float]]:
    """Seconds of a round of every config, once per turn. Every process must call it; rank 0 knows the configs.

    Every other turn goes backwards, so that a load which grows or shrinks is the same for all.
    """
    configs = transport.gather(list(configs) if rank == 0 else [])[0]
    clocks = [_stopwatch(k, config, transport, seconds) for k, config in enumerate(configs)]
    found: list[list[float]] = [[] for _ in clocks]
    with torch.no_grad():
        for turn in range(turns):
            for k in range(len(clocks))[:: 1 - 2 * (turn % 2)]:
                found[k].append(clocks[k](turn))
    return found


def _stopwatch(k: int, config: RunConfig, transport: gossip.Transport, seconds: float) -> Callable[[int], float]:
    """A function that runs the k-th config for some rounds from its start, and returns the seconds of one."""
    setup, n, rank = built(config), transport.size, transport.rank
    placement = gossip.Placement.even(n, n, rank)

    def in_rounds(turn: int) -> float:
        run = SynchronousRun(config, setup._replace(cost=None), placement, transport)

        def timed(rounds: int) -> float:
            transport.barrier()
            begun = time.perf_counter()
            run.advance_to(run.round + rounds)
            return max(transport.gather(time.perf_counter() - begun)) / rounds

        first = timed(WARM)
        return timed(max(3, min(MOST, round(seconds / first))))

    def live(turn: int) -> float:
        x, steps, workers = setup.task.initial()[None].clone(), config["local_steps"], torch.tensor([rank])
        row = Live(
            setup.algorithm, x, edges_of(setup.schedule), rank, transport.store(f"timed/{k}/{turn}"), common_start=True
        )
        with row.hold() as x:
            z = x.clone()
        transport.barrier()
        begun, done = time.perf_counter(), 0
        while time.perf_counter() - begun < 3 * seconds:
            g, _ = setup.task.gradient(z, workers, done)
            row.step(lambda x, g=g: g, z)
            done += 1
            if done % steps == 0:
                row.exchange()
        rate = sum(transport.gather(done / (time.perf_counter() - begun)))
        row.finish(rounds=0)
        return n * steps / rate

    return in_rounds if setup.clock is None else live
