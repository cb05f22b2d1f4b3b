"""The local steps of simulated rounds with an `interval`, in which workers take different numbers of steps."""

from collections.abc import Callable, Iterator
from itertools import groupby

import numpy as np
import torch
from torch import Tensor

from gossip.algorithm import Algorithm, Gradient, State
from gossip.clocks.asynchronous.subset_state import write_back
from gossip.clocks.gradient import SelectableGradient
from gossip.clocks.idle import has_idle_workers
from gossip.clocks.rounds import Rounds
from gossip.cost.intervals import Intervals
from gossip.state import tree
from gossip.state.optimizer import LocalOptimizer, RowOptimizer
from gossip.state.row_optimizers import RowOptimizers

# Some of the hosted rows, and the numbers (k,) of their local steps → the `grad` of these steps.
MakeGradient = Callable[[slice | Tensor, Tensor], Gradient]


def with_row_optimizers(algorithm: Algorithm, state: State) -> State:
    """The state in which every row has a local optimizer of its own, with its own step count."""
    separate: dict[str, RowOptimizer] = {}
    outer = algorithm.list_outer_optimizers(state)
    for name, optimizer in tree.optimizers(state).items():
        if isinstance(optimizer, LocalOptimizer) and name not in outer:
            (like,) = optimizer.optimizer.param_groups[0]["params"]
            separate[name] = RowOptimizers(optimizer.factory, like.detach())
    return tree.replace_optimizers(state, separate)


def compute_interval(engine: Rounds, intervals: Intervals, workers: Tensor, make_gradient: MakeGradient) -> None:
    """Take all local steps of the next round, which count as one step of the engine, as they do under `gossip.wrap`.

    The workers take their first steps together, then those that have a second one take that, and so on. The others' rows,
    optimizers and batches are not touched. Each step has the learning rate of the mean number of steps of all workers so far.
    A worker that is idle at the first step takes none.

    Args:
        engine: with one local step per round, and a state from `with_row_optimizers`.
        intervals: says how many steps each worker takes.
        workers: (m,) the ids of the hosted workers.
    """
    before = intervals.count_steps(engine.rounds)
    counts = intervals.count_steps(engine.rounds + 1) - before
    first_steps, hosted_counts = torch.from_numpy(before)[workers], counts[workers.numpy()]
    optimizers = [each for each in tree.optimizers(engine.state).values() if isinstance(each, RowOptimizers)]
    for step in range(counts.max()):
        mean_steps = int((before + np.minimum(counts, step)).sum()) // intervals.n
        for optimizer in optimizers:
            optimizer.set_progress(range(len(workers)), [mean_steps] * len(workers))
        if step == 0 and has_idle_workers(engine.algorithm):
            engine.compute(SelectableGradient(lambda rows: make_gradient(rows, first_steps[rows])))
            hosted_counts = hosted_counts * np.asarray(engine.stepped)
        elif step == 0:  # every worker takes one; with overlap, the engine sends its message before it
            engine.compute(make_gradient(slice(None), first_steps))
        else:
            ranges = list(_find_ranges(hosted_counts > step))
            _compute_rows(engine, [(rows, make_gradient(rows, first_steps[rows] + step)) for rows in ranges])


def _find_ranges(mask: np.ndarray) -> Iterator[slice]:
    """The ranges in which a mask is true. The state of a range of rows is a view, so nothing has to be copied."""
    start = 0
    for is_set, group in groupby(mask.tolist()):
        stop = start + len(list(group))
        if is_set:
            yield slice(start, stop)
        start = stop


def _compute_rows(engine: Rounds, ranges: list[tuple[slice, Gradient]]) -> None:
    """One local step of each range of rows, along its gradient.

    A tensor without axes, such as the count of steps in exact diffusion, belongs to all workers. It must change once for each
    step of the fastest worker, wherever that is hosted. So all ranges but the last get a copy of it, and a process in which no
    worker steps takes the step on no rows.
    """
    if not ranges and any(isinstance(node, Tensor) and not node.ndim for node in tree.nodes(engine.state).values()):
        ranges = [(slice(0, 0), torch.zeros_like)]
    for number, (rows, grad) in enumerate(ranges, 1):
        part = _view_rows(engine.state, rows, copy_scalars=number < len(ranges))
        write_back(part, engine.algorithm.compute(part, grad))


def _view_rows(state: State, rows: slice, copy_scalars: bool) -> State:
    def view(name: str, node: Tensor | RowOptimizer) -> Tensor | RowOptimizer:
        if isinstance(node, RowOptimizers):
            return node.select_rows(torch.arange(rows.start, rows.stop))
        if not isinstance(node, Tensor):  # an outer optimizer, which steps in the exchange
            return node
        if node.ndim:
            return node[rows]
        return node.clone() if copy_scalars else node

    return tree.map_nodes(view, state)
