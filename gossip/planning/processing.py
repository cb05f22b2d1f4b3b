"""Measures the processor time of an exchange, for `Cost.processing`."""

import time
import warnings
from dataclasses import replace
from itertools import pairwise
from statistics import median

import torch
from torch import Tensor, nn

from gossip.algorithm import Algorithm
from gossip.cost.measured import settle
from gossip.simulation import simulate
from gossip.state.layout import Layout
from gossip.state.optimizer import LocalOptimizer, sgd
from graphs import Schedule, Topology, as_schedule
from graphs.numbers import whole

WARMUP = 2  # rounds in which buffers are allocated
SHORT_AXIS = 16  # With axes this short, an exchange takes only the fixed overhead of its operations.


class _TimedTask:
    """A task with fixed random gradients, which records the time at which each step requests its first gradient."""

    def __init__(self, layout: Layout, n: int) -> None:
        self.layout = layout
        self.n = n
        noise = torch.randn(n, layout.d, generator=torch.Generator().manual_seed(0), device="cpu")
        self.noise = noise.to(layout.device, torch.promote_types(layout.dtype, torch.float32))
        self.began: dict[int, float] = {}

    def initial(self) -> Tensor:
        return torch.zeros_like(self.noise[0])

    def gradient(self, x: Tensor, workers: Tensor, step: int) -> tuple[Tensor, Tensor]:
        settle(x)
        self.began.setdefault(step, time.perf_counter())
        return self.noise, x.new_ones(len(x))

    def seconds_per_step(self) -> float:
        """Return the median time from one step to the next, after the warm-up."""
        times = list(self.began.values())[WARMUP:]
        return median(later - earlier for earlier, later in pairwise(times))


def measure_processing(
    algorithm: Algorithm, mixing: Schedule | Tensor | Topology, model: nn.Module | Layout, rounds: int = 3
) -> float:
    """Measure the seconds that a worker spends on this machine to compress, decode and sum the messages of one exchange.

    It simulates some rounds with random gradients on the model's device, with torch's present number of threads, and subtracts
    the steps of the local optimizer. The operating system's work for sockets is not included. The model is not changed.

    A simulation launches each operation once for all n workers, but every real worker launches its own. So the function also
    measures this fixed overhead F, on parameters whose axes are cut to 16. If a simulated exchange takes T, a worker is charged
    F + (T − F) / n.

    Args:
        algorithm: the algorithm, with its compressor.
        mixing: the graph. All its workers are simulated, so for a large model give a small graph of the same degree.
        model: a module or its `gossip.Layout`, for the shapes of the parameters.
        rounds: the number of rounds that are timed.

    >>> import torch, gossip, graphs
    >>> choco = gossip.Choco(compressor=gossip.Sign(bucket=256), gamma=0.5)
    >>> seconds = gossip.measure_processing(choco, graphs.ring(4), torch.nn.Linear(64, 64))
    >>> cost = gossip.Cost(gossip.work.Constant(0.01), processing=seconds)
    """
    if not isinstance(model, nn.Module | Layout):
        raise ValueError(f"model must be a torch module or a gossip.Layout, got {type(model).__name__}")
    layout = model if isinstance(model, Layout) else Layout.of(model)
    steps = WARMUP + whole("rounds", rounds, 1) + 1
    n = as_schedule(mixing).n
    total = _time_exchange(algorithm, mixing, layout, steps)
    fixed = total
    small = _shrink(layout)
    if small.d < layout.d:
        try:
            fixed = min(total, _time_exchange(algorithm, mixing, small, steps))
        except (ValueError, RuntimeError) as error:
            fixed = 0.0
            warnings.warn(
                f"Cannot measure the fixed overhead of an exchange, because {type(algorithm).__name__} does not run on a smaller "
                f"model ({error}). The whole time is divided by n={n}, which underestimates it. Omit the algorithm's layout or "
                "shapes option to have the overhead measured.",
                stacklevel=2,
            )
    return fixed + (total - fixed) / n


def _shrink(layout: Layout) -> Layout:
    """Return the layout with every axis of every parameter cut to at most `SHORT_AXIS`."""
    small = Layout.of(
        (name, torch.empty([min(size, SHORT_AXIS) for size in shape], device="meta"))
        for name, shape in zip(layout.names, layout.shapes)
    )
    return replace(layout, shapes=small.shapes, strides=small.strides)


def _time_exchange(algorithm: Algorithm, mixing: Schedule | Tensor | Topology, layout: Layout, steps: int) -> float:
    """Measure the seconds of one simulated exchange among all workers, without the optimizer's step."""
    n = as_schedule(mixing).n
    task = _TimedTask(layout, n)
    for _ in simulate(task, algorithm, mixing, steps, every=steps):
        pass
    with_exchange = task.seconds_per_step()

    task.began.clear()
    x = torch.zeros_like(task.noise)
    optimizer = LocalOptimizer(algorithm.get_optimizer() or sgd, x)
    for step in range(steps):
        optimizer.step(x, task.gradient(x, torch.arange(n), step)[0])
    return max(0.0, with_exchange - task.seconds_per_step())
