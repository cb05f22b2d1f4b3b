"""Drives real-time (`Live`) workers through exchanges in a fixed order, so that a law has the same result in every run."""

import copy
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

import torch
from torch import Tensor

import graphs
from gossip.algorithm import Algorithm
from gossip.clocks.live.clock import Live
from gossip.testing.laws import expect

TIMEOUT = 30.0


@contextmanager
def on_a_path(algorithm: Algorithm, x: Tensor) -> Iterator[list[Live]]:
    """Yield a `Live` worker for each row of x (n, d), connected in a path graph. On exit they finish without a final average."""
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack, ThreadPoolExecutor(len(x)) as pool:

        def start(rank: int) -> Live:
            store = str(Path(folder, "store"))
            worker = Live(copy.deepcopy(algorithm), x[[rank]], graphs.path(len(x)), rank, store, timeout=TIMEOUT)
            stack.callback(worker.leave)
            return worker

        workers = list(pool.map(start, range(len(x))))
        yield workers
        list(pool.map(lambda worker: worker.finish(rounds=0), workers))


def interleave(slow: Live, middle: Live, fast: Live) -> None:
    """Run overlapping exchanges among three workers on a path, with local steps in between.

    First one exchange takes place while another is pending. Then both ends of an edge begin an exchange at the same time.
    """
    with slow.hold():
        _begin_exchange(middle, slow)
        middle.step(torch.zeros_like)
        _begin_exchange(fast, middle)
        _await_end(fast, middle)
    _await_end(middle, slow)
    with middle.hold(), fast.hold():
        _begin_exchange(middle, fast)
        _begin_exchange(fast, middle)
        fast.step(torch.zeros_like)
    _await_end(middle, fast)


def _begin_exchange(worker: Live, peer: Live) -> None:
    worker.cut = lambda: frozenset(edge.pair for edge in worker.edges.values() if edge.peer != peer.rank)
    expect(worker.exchange(), f"worker {worker.rank} cannot begin an exchange with worker {peer.rank}")


def _await_end(a: Live, b: Live) -> None:
    deadline = time.monotonic() + TIMEOUT
    while True:
        with a.hold(), b.hold():
            a.check()
            b.check()
            if a.edges[b.rank].free and b.edges[a.rank].free:
                return
        expect(time.monotonic() < deadline, f"the exchange of workers {a.rank} and {b.rank} does not end")
        time.sleep(0.001)
