"""D-PSGD written as a `gossip.Method`, against the built-in one.

Times are processor times on one thread. A ratio is the median of alternating turns, after one that compiles and allocates.
"""

import sys
import time
from collections.abc import Iterator
from functools import partial
from statistics import median

import torch

import gossip
import graphs
from experiments.data import models
from experiments.data.tasks import fashion
from experiments.data.tasks.quadratic import quadratic
from tests.support import methods
from tests.support.replay import collect_warnings

from .harness import Row, at_most

SGD = partial(torch.optim.SGD, lr=0.05)


def measure(
    name: str, task: gossip.Task, rounds: int, goal: float, compile: bool = False, turns: int = 9, adam: bool = False
) -> Row:
    method, optimizer = (methods.SteppedDPSGD, torch.optim.Adam) if adam else (methods.DPSGD, SGD)
    runs = [
        gossip.simulate(
            task, each(optimizer=optimizer), graphs.ring(task.n), (turns + 1) * rounds, every=rounds, compile=compile
        )
        for each in (method, gossip.DPSGD)
    ]
    ours, theirs = [], []
    with collect_warnings() as warnings:
        for _ in range(turns + 1):
            for micros, run in zip((ours, theirs), runs):
                start = time.process_time()
                next(run)
                micros.append(1e6 * (time.process_time() - start) / rounds)
    assert not (compile and warnings), warnings
    ratio = median(a / b for a, b in zip(ours[1:], theirs[1:]))
    detail = f"{median(ours[1:]):.1f} against {median(theirs[1:]):.1f} µs a round"
    return at_most(name, "the built-in D-PSGD", ratio, goal, detail)


def rows() -> Iterator[Row]:
    torch.set_num_threads(1)
    tiny = quadratic(9, 10, sigma=0.1)
    yield measure("Method: a tiny convex round, compiled", tiny, 20_000, 1.5, compile=True)
    yield measure("Method: a tiny convex round", tiny, 100, 4)
    try:
        fashion.folder()
    except FileNotFoundError as error:
        print(error, file=sys.stderr)
        return
    mlp = fashion.fashion(16, model=models.mlp)
    yield measure("Method: Fashion-MNIST's MLP, 16 workers", mlp, 20, 1.3)
    yield measure("Method: Fashion-MNIST's MLP, 16 workers, Adam", mlp, 20, 1.3, adam=True)
