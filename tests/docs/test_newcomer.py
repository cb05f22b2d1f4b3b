"""What the manual shows a newcomer: the way of one step through the files, and an algorithm of one's own."""

import inspect
import re
import sys
import threading
import traceback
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
ALGORITHM, SCRIPT, *_ = blocks(page("reference/example-algorithms.md"))
WALK = page("development/architecture.md").partition("## One step of D-PSGD")[2].partition("\n## ")[0]
STACK, ARITHMETIC = re.findall(r"(?:^\|.*\n)+", WALK, re.MULTILINE)
SIZE, ROUNDS, BETA = 3, 100, 0.3


def shown(*more: str) -> dict:
    """What the algorithm's block and more of them define."""
    return ran(ALGORITHM, *more)[0]


# -- the walk ------------------------------------------------------------------------------------------------------------


def locate(frame) -> tuple[str, str] | None:
    """The file and the function of a frame, if it is one of gossip."""
    file = Path(frame.f_code.co_filename)
    return (file.relative_to(PACKAGE).as_posix(), frame.f_code.co_qualname) if file.is_relative_to(PACKAGE) else None


class Trace:
    """Inside, the functions of gossip in the order of their first calls, and their stack at each send and recv of torch."""

    def __init__(self) -> None:
        self.calls: dict[tuple[str, str], None] = {}
        self.stacks: dict[str, list[list[tuple[str, str]]]] = {"send": [], "recv": []}

    def __call__(self, frame, event, arg) -> None:
        if event == "call" and (place := locate(frame)):
            self.calls[place] = None
        elif event == "c_call" and arg.__name__ in self.stacks and str(arg.__module__).startswith("torch."):
            places = [locate(each) for each, _ in traceback.walk_stack(frame)]
            self.stacks[arg.__name__].append([place for place in reversed(places) if place])

    def __enter__(self) -> "Trace":
        sys.setprofile(self)
        return self

    def __exit__(self, *_) -> None:
        sys.setprofile(None)


def read_stack() -> list[tuple[str, str]]:
    """File and function of each entry of the first table. A name without a class has that of the first in its row."""
    stack = []
    for file, cls, names in re.findall(r"/gossip/(\S+)\) `(\w+)\.(.*) \|$", STACK, re.MULTILINE):
        stack += [(file, f"{cls}.{name}") for name in re.findall(r"\w+", names)]
    return stack


def column(which: int) -> list[tuple[str, str]]:
    """File and function of each row of the second table. The page links a function's file at its first mention."""
    files = {name: file for file, name in re.findall(r"/gossip/(\S+)\) `(.*?)`", WALK)}
    rows = [line.split("|") for line in ARITHMETIC.splitlines() if line.startswith("| ")]
    return [(files[name], name) for row in rows[1:] for name in re.findall("`(.*?)`", row[which])]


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
    return list(trace.calls), trace.stacks


def test_documented_stack_and_call_sequence_match_wrap(tmp_path):
    for calls, stacks in values(launch(_traced_step, SIZE, tmp_path)):
        check_walk(column(3), calls)
        assert stacks["send"] == stacks["recv"] == [read_stack()] * 2  # one for each neighbour


@pytest.mark.parametrize(("function", "method"), [("isend", "send"), ("irecv", "recv")])
def test_isend_and_irecv_call_the_methods_that_the_page_names(function, method):
    assert f"torch.distributed.{function}" in WALK
    assert f"return group.{method}([tensor], " in inspect.getsource(getattr(torch.distributed, function))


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
