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
from gossip.clocks.kept_gradient import protect_gradient
from gossip.clocks.rounds import Rounds
from gossip.cost.intervals import Intervals
from gossip.method_hooks import count_missed_steps, is_method, on_network
from gossip.state import tree
from gossip.state.optimizer import LocalOptimizer, RowOptimizer
from gossip.state.row_optimizers import RowOptimizers

# Maps a selection of local rows and their step numbers (k,) to the gradient function of these steps.
MakeGradient = Callable[[slice | Tensor, Tensor], Gradient]


def with_row_optimizers(algorithm: Algorithm, state: State) -> State:
    """Return the state with a separate local optimizer for every worker, so that each has its own step count."""
    separate: dict[str, RowOptimizer] = {}
    outer = algorithm.list_outer_optimizers(state)
    for name, optimizer in tree.optimizers(state).items():
        if isinstance(optimizer, LocalOptimizer) and name not in outer:
            (like,) = optimizer.optimizer.param_groups[0]["params"]
            separate[name] = RowOptimizers(optimizer.factory, like.detach())
    return tree.replace_optimizers(state, separate)


def compute_interval(engine: Rounds, intervals: Intervals, workers: Tensor, make_gradient: MakeGradient) -> None:
    """Take all local steps of the next round, which count as one step of the engine, as they do under `gossip.wrap`.

    All workers take their first step together, then those that have a second step take it, and so on. The parameters, optimizers
    and batches of the others are not touched. Each step uses the learning rate at the mean step count of all workers so far.
    A worker that is idle at the first step takes no steps in this round.

    Args:
        engine: must have one local step per round, and a state from `with_row_optimizers`.
        intervals: determines how many steps each worker takes.
        workers: the ids (m,) of the local workers.
    """
    before = intervals.count_steps(engine.rounds)
    counts = intervals.count_steps(engine.rounds + 1) - before
    first_steps = torch.from_numpy(before)[workers]
    last_steps = first_steps.clone()  # so far
    local_counts = counts[workers.numpy()]
    optimizers = [each for each in tree.optimizers(engine.state).values() if isinstance(each, RowOptimizers)]
    for step in range(counts.max()):
        mean_steps = int((before + np.minimum(counts, step)).sum()) // intervals.n
        for optimizer in optimizers:
            optimizer.set_progress(range(len(workers)), [mean_steps] * len(workers))
        if step == 0 and has_idle_workers(engine.algorithm):
            engine.compute(SelectableGradient(lambda rows: make_gradient(rows, first_steps[rows])))
            local_counts = local_counts * np.asarray(engine.stepped)
        elif step == 0:  # Every worker takes this step. With overlap, the engine sends its message first.
            engine.compute(make_gradient(slice(None), last_steps))
        else:
            ranges = list(_find_ranges(local_counts > step))
            _compute_rows(engine, [(rows, make_gradient(rows, first_steps[rows] + step)) for rows in ranges])
    count_missed_steps(engine.algorithm, engine.state, torch.from_numpy(counts.max() - local_counts))
    # The round of a `Method` keeps the first `grad`, but needs the batch and the rate of the last step.
    if is_method(engine.algorithm):
        last_steps += torch.from_numpy(local_counts - 1)
        engine.state.batch = engine.state.batch._replace(lr=engine.state.opt.lr)


def _find_ranges(mask: np.ndarray) -> Iterator[slice]:
    """Yield a slice for each run of True values in the mask. Slicing the state gives views, so nothing has to be copied."""
    start = 0
    for is_set, group in groupby(mask.tolist()):
        stop = start + len(list(group))
        if is_set:
            yield slice(start, stop)
        start = stop


def _compute_rows(engine: Rounds, ranges: list[tuple[slice, Gradient]]) -> None:
    """Take one local step on each slice of rows, with the gradient function that is paired with it.

    A scalar tensor in the state, such as the step count of exact diffusion, is shared by all workers. It must change once for
    each step of the fastest worker, whichever process runs that worker. So all slices but the last get a copy of it, and a
    process in which no worker steps calls `compute` on zero rows.
    """
    if not ranges and any(isinstance(node, Tensor) and not node.ndim for node in tree.nodes(engine.state).values()):
        ranges = [(slice(0, 0), torch.zeros_like)]
    for number, (rows, grad) in enumerate(ranges, 1):
        part = _view_rows(engine.state, rows, copy_scalars=number < len(ranges))
        grad = on_network(
            engine.algorithm, protect_gradient(engine.algorithm, grad), engine.net, engine.rounds - 1, rows
        )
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
