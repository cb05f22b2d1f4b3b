"""Starts the live clock in simulated time, on a small problem with slow links."""

import torch

import gossip
import graphs
from gossip.clocks.simulated_live.clock import SimulatedLive
from gossip.oracle.buffers import buffers_of
from gossip.run.asynchronous_faults import inject_faults
from gossip.work import Exponential

D = 64
TARGETS = torch.randn(8, D, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
START = torch.ones(D, dtype=torch.float64)
SLOW_LINKS = gossip.Cost(Exponential(1.0), gossip.Links(latency=0.7, nic=1000.0))


def gradient(x, workers, steps):
    return x - TARGETS[workers]


def start(algorithm, graph, faults=(), task=gradient, x=None, cost=SLOW_LINKS, **options):
    x = START.repeat(graph.n, 1) if x is None else x.clone()
    run = SimulatedLive(**options).start(algorithm, task, graphs.as_schedule(graph), x, cost=cost)
    inject_faults(run, gossip.Faults(faults), buffers_of(task))
    return run
