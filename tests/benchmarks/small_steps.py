"""The processor time that communication adds to a step, beside DDP.

make bench only=small_steps, or for a part: python -m tests.benchmarks.small_steps --models medium --repeats 3

Run it on idle cores: gloo's threads wake a hundred times a second, so their time grows when a step has to wait for a core.
"""

import argparse
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import mean, median
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

import gossip
import graphs
from tests.support import launch, values

from .harness import Row, at_most, line, markdown

RANKS, WARM_UP = 4, 3


class Model(NamedTuple):
    sizes: list[int]  # of its tensors
    steps: int
    sleep: float  # seconds per step, in place of a GPU's work


RESNET20 = [size for width in (16, 32, 64) for size in (9 * width**2, width, width) * 6]
MODELS = {
    "small": Model([64 * 128, 128, 128 * 10, 10], 80, 0.01),
    "medium": Model(RESNET20, 50, 0.02),
    "large": Model([10**6] * 10, 6, 0.3),
}
ALONE, DDP = "alone", "torch: DDP"
ONE_PEER, RING, LIVE = "D-PSGD, one peer, overlap", "D-PSGD, ring", "AD-PSGD, ring"
GOALS = [(LIVE, RING, 1.3)]


class Network(torch.nn.Module):
    def __init__(self, sizes: list[int]) -> None:
        super().__init__()
        self.weights = torch.nn.ParameterList(map(torch.randn, sizes))

    def forward(self) -> torch.Tensor:
        """Return a loss whose backward pass costs next to nothing, but runs the hooks of DDP."""
        return torch.stack([weight.sum() for weight in self.weights]).sum()


def make_sgd(parameters: Any) -> torch.optim.SGD:
    return torch.optim.SGD(parameters, lr=1e-4, momentum=0.9)


def prepare(method: str, model: torch.nn.Module) -> tuple[Any, Any]:
    """Return the model and the optimizer of a method."""
    optimizer: Any = make_sgd(model.parameters())
    if method == DDP:
        model = torch.nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)
    elif method == ONE_PEER:
        schedule = graphs.one_peer_exponential(RANKS)
        optimizer = gossip.wrap(optimizer, gossip.DPSGD(), schedule, model=model, overlap=True)
    elif method != ALONE:
        algorithm = gossip.ADPSGD() if method == LIVE else gossip.DPSGD()
        optimizer = gossip.wrap(optimizer, algorithm, graphs.ring(RANKS), model=model)
    return model, optimizer


def work(rank: int, size: int, store: str, name: str, method: str) -> tuple[float, float]:
    """Return the milliseconds of all threads per step, and the models that a live worker has sent per step."""
    torch.set_num_threads(1)
    dist.init_process_group("gloo", store, rank=rank, world_size=size)
    sizes, steps, sleep = MODELS[name]
    model, optimizer = prepare(method, Network(sizes))

    def train(count: int) -> None:
        for _ in range(count):
            time.sleep(sleep)
            model().backward()
            optimizer.step()
            optimizer.zero_grad()

    train(WARM_UP)
    dist.barrier()
    bits = optimizer.live.bits if method == LIVE else 0
    began = time.process_time()
    train(steps)
    dist.barrier()  # so that the answers to slower workers count
    milliseconds = 1000 * (time.process_time() - began) / steps
    sent = (optimizer.live.bits - bits) / (32 * sum(sizes) * steps) if method == LIVE else 0.0
    if hasattr(optimizer, "finish"):
        optimizer.finish(**({"rounds": 0} if method == LIVE else {}))
    dist.barrier()
    return milliseconds, sent


def measure(name: str, method: str) -> list[float]:
    with tempfile.TemporaryDirectory() as folder:
        found = values(launch(work, RANKS, Path(folder), name, method, timeout=600))
    return [mean(column) for column in zip(*found)]


def rows(models: Sequence[str] = tuple(MODELS), repeats: int = 5) -> Iterator[Row]:
    """The methods take turns, and each ratio is the median over the turns."""
    methods = [ONE_PEER, DDP, RING, LIVE]
    lines = [[method] for method in methods]
    for name in models:
        turns = [{method: measure(name, method) for method in (ALONE, *methods)} for _ in range(repeats)]
        added = {method: [turn[method][0] - turn[ALONE][0] for turn in turns] for method in methods}
        for cells, method in zip(lines, methods):
            cells.append(f"{median(added[method]):.1f} ({min(added[method]):.1f}–{max(added[method]):.1f})")
        for method, rival, goal in GOALS:
            ratio = median(ours / theirs for ours, theirs in zip(added[method], added[rival]))
            detail = f"{median(added[method]):.2f} against {median(added[rival]):.2f} ms"
            if method == LIVE:
                detail += f"; {median(turn[LIVE][1] for turn in turns):.2f} messages a step against 2"
            yield at_most(f"added processor time, {name} model, {method}", rival, ratio, goal, detail)
    print(markdown(["method", *(f"{sum(MODELS[name].sizes):,} parameters" for name in models)], lines), file=sys.stderr)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, argument_default=argparse.SUPPRESS)
    parser.add_argument("--models", choices=MODELS, nargs="+")
    parser.add_argument("--repeats", type=int)
    for row in rows(**vars(parser.parse_args())):
        print(line(row), flush=True)
