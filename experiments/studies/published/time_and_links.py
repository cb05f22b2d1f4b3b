"""The simulated time that stragglers and links cost, against closed forms."""

from functools import partial

import gossip
import graphs
from experiments.studies.published.claim import FORMULA, Claim
from gossip.clocks.asynchronous.events import EventQueue, Graph

N = 16  # workers
BYTES = 102.4e6  # the float32 parameters of ResNet-50
LINKS = {"0.1 ms, 10 Gbit/s": (1e-4, 1.25e9), "5 ms, 10 Gbit/s": (5e-3, 1.25e9)}  # latency, bytes a second


def speed_up(factor: float) -> float:
    """Return AD-PSGD's gradient throughput relative to synchronous rounds, if one worker is `factor` times slower."""
    work = gossip.work.Slow(gossip.work.Constant(), factor=factor, workers=(0,))
    queue = EventQueue(Graph(graphs.as_schedule(graphs.complete(N))), gossip.Cost(work))
    seconds = 40 * factor
    while queue.next_time <= seconds + 1e-9:
        queue.advance()
    return queue.updates / (N * seconds / factor)


def seconds(method: str, setting: str) -> float:
    """Return the simulated seconds per round of a method whose local steps take no time."""
    latency, bandwidth = LINKS[setting]
    cost = gossip.Cost(gossip.work.Constant(0.0), gossip.Links(latency, nic=bandwidth))
    mixing = graphs.one_peer_exponential(N) if method == "one-peer" else graphs.ring(N)
    return gossip.seconds_per_round(cost, mixing, BYTES, all_reduce=method == "all-reduce")


def formula(method: str, setting: str) -> float:
    """Return a method's seconds of communication per round, by the closed form."""
    if method == "all-reduce":
        return gossip.cost.all_reduce_seconds(N, BYTES, *LINKS[setting])
    return gossip.cost.gossip_seconds(2 if method == "ring" else 1, BYTES, *LINKS[setting])


CLAIMS: list[Claim] = [
    Claim(
        "AD-PSGD, arXiv 1710.06952",
        f"one of 16 workers {s} times slower, free messages",
        "gradients against rounds in lockstep",
        s * (N - 1 + 1 / s) / N,
        partial(speed_up, s),
        0.01,
        origin=FORMULA,
    )
    for s in (2, 10, 100)
]
CLAIMS += [
    Claim(
        "Lian et al. 2017, arXiv 1705.09056",
        f"16 workers, 102.4 MB, {setting}",
        f"seconds a round, {method}",
        formula(method, setting),
        partial(seconds, method, setting),
        origin=FORMULA,
    )
    for setting in LINKS
    for method in ("all-reduce", "ring", "one-peer")
]
