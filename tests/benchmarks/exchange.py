"""The processor time that an exchange adds to a step, in steps of fused AdamW, for 25 M parameters on 4 ranks.

make bench only=exchange, or for another size: python -m tests.benchmarks.exchange --width 128 --layers 2

The time is that of all threads of a rank over loopback, less that of the same step without communication. Methods with local
steps take one, so every figure is for one exchange. A table in Markdown goes to standard error.
"""

import argparse
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from statistics import fmean, median
from typing import Any, NamedTuple

import torch

import gossip
from tests.support import launch, values

from .harness import Row, at_most, markdown, reported
from .methods import DDP, POWERSGD_HOOK, Method, distribute
from .transformer import Transformer, count_parameters

RANKS, WIDTH, LAYERS = 4, 512, 8
WARMUP, TIMED = 3, 5  # steps; torch's hook compresses from the third
SIGNS = gossip.Sign(bucket=256)
BITS = {bits: gossip.NearestRounding(bits=bits) for bits in (2, 3, 4)}
GAMMA = 0.5  # it costs no time, and if it is given there is no search for it
ALL_REDUCE = Method("`AllReduce`", gossip.AllReduce())
GOALS = [  # in steps of AdamW
    (DDP, None),
    (POWERSGD_HOOK, None),
    (ALL_REDUCE, None),
    (Method("`PowerSGD`, rank 4", gossip.PowerSGD(rank=4)), None),
    (Method("D-PSGD", gossip.DPSGD()), 4),
    (Method("D-PSGD, bfloat16", gossip.DPSGD(message_dtype="bfloat16")), 4),
    (Method("CHOCO, block signs", gossip.Choco(compressor=SIGNS, gamma=GAMMA)), 2),
    (Method("CHOCO, 2 bits", gossip.Choco(compressor=BITS[2], gamma=GAMMA)), 4),
    (Method("CHOCO, 4 bits", gossip.Choco(compressor=BITS[4], gamma=GAMMA)), 4),
    (Method("corrected CHOCO, 3 bits", gossip.CorrectedChoco(compressor=BITS[3], gamma=GAMMA)), 4),
    (Method("DiLoCo, int8", gossip.DiLoCo(message_dtype="int8")), 6),
    (Method("DiLoCo, 4 bits", gossip.DiLoCo(compressor=BITS[4])), 6),
    (Method("SparseLoCo", gossip.SparseLoCo()), 6),
]


class Times(NamedTuple):
    """Processor seconds of a rank."""

    exchange: float
    adamw: float


def processor_seconds(function: Callable[[], Any], before: Callable[[], Any] = lambda: None) -> float:
    """The median over some calls, after a warm-up. `before` runs before each call, and is not timed."""
    times = []
    for _ in range(WARMUP + TIMED):
        before()
        began = time.process_time()
        function()
        times.append(time.process_time() - began)
    return median(times[WARMUP:])


def time_rank(rank: int, n: int, store: str, method: Method, width: int, layers: int) -> Times:
    transport = gossip.connect(rank, n, store, device="cpu")
    model = Transformer(width, layers, rank)

    def backward(module: torch.nn.Module = model) -> None:
        module.zero_grad()
        module().backward()

    adamw = processor_seconds(torch.optim.AdamW(model.parameters(), lr=0, fused=True).step, backward)
    # DDP works in the backward pass, so that is timed too, and a pass without DDP is subtracted.
    plain_backward = processor_seconds(backward) if method.algorithm is None else 0.0
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)
    module, optimizer = distribute(method, model, optimizer, transport)
    if method.algorithm is None:
        step = processor_seconds(lambda: (backward(module), optimizer.step()))
    else:
        step = processor_seconds(optimizer.step, backward)
    transport.barrier()
    gossip.disconnect()
    return Times(step - plain_backward - adamw, adamw)


def measure(method: Method, width: int, layers: int) -> Times:
    """The mean over the ranks, in new processes."""
    with tempfile.TemporaryDirectory() as folder:
        ranks = values(launch(time_rank, RANKS, Path(folder), method, width, layers, timeout=600))
    return Times(*map(fmean, zip(*ranks)))


def rows(width: int = WIDTH, layers: int = LAYERS) -> Iterator[Row]:
    """The part of the table about the processor time of exchanges."""
    against = f"a step of AdamW, {count_parameters(width, layers) / 1e6:.3g} M parameters"
    steps, lines = {}, []
    for method, goal in GOALS:
        times = measure(method, width, layers)
        steps[method.name] = ratio = times.exchange / times.adamw
        figure = f"exchange, {method.name.replace('`', '')}"
        detail = f"{1e3 * times.exchange:.0f} ms against {1e3 * times.adamw:.0f} ms"
        yield (
            reported(figure, against, ratio, detail) if goal is None else at_most(figure, against, ratio, goal, detail)
        )
        lines.append([method.name, f"{ratio:.1f}", f"{1e3 * times.exchange:.0f}"])
    yield at_most("exchange, AllReduce", DDP.name, steps[ALL_REDUCE.name] / steps[DDP.name], 1.15)
    print(f"\n{markdown(['method', 'steps of AdamW', 'ms'], lines)}\n", file=sys.stderr, flush=True)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--width", type=int, default=WIDTH)
    parser.add_argument("--layers", type=int, default=LAYERS)
    list(rows(**vars(parser.parse_args())))
