"""What the manual shows a newcomer: the way of one step through the files, and an algorithm of one's own."""

import re
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch

import gossip
import graphs
from gossip import Live
from tests.support import PATIENCE, launch, until, values
from tests.support.guides import blocks, page, ran

PACKAGE = Path(gossip.__file__).parent
*_, ALGORITHM, SCRIPT = blocks(page("tutorials/own-algorithm.md"))
WALK = page("development/architecture.md").partition("## One step of D-PSGD")[2].partition("\n## ")[0]
SIZE, ROUNDS, BETA = 3, 100, 0.3


def shown(*more: str) -> dict:
    """What the algorithm's block and more of them define."""
    return ran(ALGORITHM, *more)[0]


# -- the walk ------------------------------------------------------------------------------------------------------------


class Trace:
    """Inside, the functions of gossip that are run, by file, in the order of their first calls."""

    def __init__(self) -> None:
        self.calls: dict[tuple[str, str], None] = {}

    def __call__(self, frame, event, arg) -> None:
        code = frame.f_code
        if Path(code.co_filename).is_relative_to(PACKAGE):
            name = Path(code.co_filename).relative_to(PACKAGE).as_posix()
            self.calls[name, code.co_qualname] = None

    def __enter__(self) -> "Trace":
        sys.settrace(self)
        return self

    def __exit__(self, *_) -> None:
        sys.settrace(None)


def column(which: int) -> list[tuple[str, str]]:
    """File and function of each row of the table."""
    rows = [line.split("|") for line in WALK.splitlines() if line.startswith("| ") and "](" in line]
    return [(found[1], found[2]) for row in rows if (found := re.search(r"/gossip/(.*?)\) `(.*?)`", row[which]))]


def check_walk(walk: list[tuple[str, str]], calls: list[tuple[str, str]]) -> None:
    """The step runs these functions in this order."""
    assert walk
    assert [call for call in calls if call in walk] == walk


def test_documented_call_sequence_matches_simulate():
    gradient = lambda x, workers, step: x - 1  # noqa: E731
    records = gossip.simulate(gradient, gossip.DPSGD(), graphs.ring(8), 3, x0=torch.zeros(3))
    next(records)
    with Trace() as trace:
        next(records)
    walk = column(2)
    check_walk(walk, list(trace.calls))


def _traced_step(rank, size, store):
    transport = gossip.connect(rank, size, store)
    model = torch.nn.Linear(3, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    optimizer = gossip.wrap(optimizer, gossip.DPSGD(), graphs.ring(size), transport=transport)
    for _ in range(3):
        optimizer.zero_grad()
        model(torch.ones(2, 3)).sum().backward()
        with Trace() as trace:
            optimizer.step()
    gossip.disconnect()
    return list(trace.calls)


def test_documented_call_sequence_matches_wrap(tmp_path):
    walk = column(3)
    for calls in values(launch(_traced_step, SIZE, tmp_path)):
        check_walk(walk, calls)


# -- an algorithm of one's own ---------------------------------------------------------------------------------------------


def by_hand(x: torch.Tensor, W: torch.Tensor, rounds: int, gradient) -> torch.Tensor:
    """x ← y + (W − I) y + β W-weighted D, D kept for every pair of workers."""
    n = len(x)
    D = x.new_zeros(n, n, x.shape[1])
    off = (W - torch.diag(W.diagonal()))[..., None]
    for _ in range(rounds):
        y = x - 0.1 * gradient(x)
        D = y[None, :] - y[:, None] + BETA * D
        x = y + (off * D).sum(1)
    return x


@pytest.mark.parametrize("topology", [graphs.ring(8), graphs.star(8)], ids=["ring", "star"])
def test_heavy_ball_simulation_matches_formula(topology):
    b = torch.randn(8, 4, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    gradient = lambda x, workers, step: x - b[workers]  # noqa: E731
    x0 = torch.zeros(4, dtype=torch.float64)
    *_, last = gossip.simulate(gradient, shown()["HeavyBall"](), topology, 30, x0=x0)
    W = graphs.metropolis(topology).to_dense()
    assert (last.x - by_hand(x0.expand(8, 4), W, 30, lambda x: x - b)).abs().max() < 1e-12
    assert last.bits == 30 * topology.messages * 4 * 64


def test_heavy_ball_preserves_mean_and_mixes_faster_than_dpsgd():
    zero, x0 = lambda x, *_: torch.zeros_like(x), torch.randn(8, 4, dtype=torch.float64)  # noqa: E731
    ends = {}
    for algorithm in (shown()["HeavyBall"](), gossip.DPSGD()):
        *_, ends[algorithm] = gossip.simulate(zero, algorithm, graphs.ring(8), 40, x0=x0)
    fast, plain = ends.values()
    assert fast.consensus < 1e-3 * plain.consensus
    assert (fast.x.mean(0) - x0.mean(0)).abs().max() < 1e-14


def test_asynchronous_heavy_ball_preserves_mean_and_reaches_consensus():
    zero, x0 = lambda x, *_: torch.zeros_like(x), torch.randn(8, 4, dtype=torch.float64)  # noqa: E731
    ring, clock = graphs.ring(8), gossip.Asynchronous()
    *_, last = gossip.simulate(zero, shown()["HeavyBall"](), ring, 40, x0=x0, clock=clock)
    assert last.consensus < 1e-6 * gossip.simulation.consensus_distance(x0)
    assert (last.x.mean(0) - x0.mean(0)).abs().max() < 1e-14


def _script(rank, size, store, options):
    gossip.connect(rank, size, store)  # stands for what torchrun says
    torch.manual_seed(0)
    weight, report = shown(SCRIPT)["worker"](**options)
    gossip.disconnect()
    return weight, report


def test_heavy_ball_in_processes_matches_simulation(tmp_path):
    said = values(launch(_script, SIZE, tmp_path, {}))
    torch.manual_seed(0)
    x0 = torch.nn.Linear(10, 1, bias=False).double().weight.detach()[0]
    gradient = lambda x, workers, step: 2 * (x - workers[:, None])  # noqa: E731
    *_, last = gossip.simulate(gradient, shown()["HeavyBall"](), graphs.path(SIZE), ROUNDS, x0=x0, every=ROUNDS)
    for rank, (weight, report) in enumerate(said):
        assert (weight - last.x[rank]).abs().max() < 1e-10
        assert report["rounds"] == ROUNDS


def test_live_heavy_ball_ends_with_equal_models(tmp_path):
    said = values(launch(_script, SIZE, tmp_path, {"clock": "live"}))
    first = said[0][0]
    assert all(torch.equal(weight, first) for weight, _ in said)
    assert 0 < float(first.min()) <= float(first.max()) < SIZE - 1
    assert all(report["steps"] == ROUNDS and report["exchanges"] + report["answers"] > 0 for _, report in said)


def test_live_heavy_ball_exchange_matches_formula(tmp_path):
    """Two workers at 0 and 2 meet twice: ±1 each way, and then β times that."""
    barrier = threading.Barrier(2)

    def work(rank):
        x = torch.full((1, 2), 2.0 * rank, dtype=torch.float64)
        live = Live(shown()["HeavyBall"](), x, graphs.path(2), rank, str(tmp_path / "store"))
        seen = []
        for count in (1, 2):
            if rank == 0:
                until(live.exchange)  # the last message may still be leaving
            with live.lock:
                assert live.lock.wait_for(lambda count=count: live.exchanges + live.answers == count, PATIENCE)
                seen.append(float(live.x[0, 0]))
            barrier.wait(PATIENCE)
        live.finish(rounds=0)
        return seen

    with ThreadPoolExecutor(2) as pool:
        zero, two = pool.map(work, range(2))
    assert zero == pytest.approx([1.0, 1.0 + BETA], abs=1e-12)
    assert two == pytest.approx([1.0, 1.0 - BETA], abs=1e-12)
