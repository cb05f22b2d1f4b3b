"""The extra memory of each collective call at its peak, in model sizes, for SGD with momentum. Linux only."""

import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import torch

import gossip
import graphs
from tests.support import launch, values

from .harness import Row, at_most, reported
from .large import watched

RANKS, PARAMETERS = 2, 10_000_000
METHODS = {"D-PSGD": gossip.DPSGD(), "AD-PSGD": gossip.ADPSGD()}


def worker(rank: int, n: int, store: str, name: str, path: Path) -> dict[str, float]:
    transport = gossip.connect(rank, n, store)
    torch.manual_seed(rank)
    model = torch.nn.ParameterList([torch.randn(PARAMETERS)])
    sgd = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
    optimizer = gossip.wrap(sgd, METHODS[name], graphs.path(n), model=model, transport=transport)
    model[0].grad = torch.randn(PARAMETERS)
    optimizer.step()

    def average_model() -> None:
        with optimizer.average_model():
            pass

    average_model()  # completes the exchanges in flight, which allocate their buffers
    calls: dict[str, Callable[[], object]] = {
        "average_model": average_model,
        "consensus_distance": optimizer.consensus_distance,
        "save": lambda: gossip.save(path, optimizer),
        "load": lambda: gossip.load(path, optimizer),
        "finish": optimizer.finish,
    }
    if name == "D-PSGD":
        calls = {"average_": lambda: gossip.average_(optimizer)} | calls
    peaks = {}
    for call, function in calls.items():
        since_start = watched(4 * PARAMETERS)
        function()
        peaks[call] = since_start()[0]
    gossip.disconnect()
    return peaks


def rows() -> Iterator[Row]:
    for name in METHODS:
        with tempfile.TemporaryDirectory() as folder:
            ranks = values(launch(worker, RANKS, Path(folder), name, Path(folder) / "checkpoint.pt", timeout=900))
        peaks = {call: max(found[call] for found in ranks) for call in ranks[0]}
        for call, peak in peaks.items():
            yield reported(f"extra memory of {call}, {name}", "a model of 10 M parameters", peak)
        ratio = peaks["consensus_distance"] / peaks["average_model"]
        yield at_most(f"extra memory of consensus_distance, {name}", "that of average_model", ratio, 1)
