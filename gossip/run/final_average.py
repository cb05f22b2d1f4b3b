"""The simulated cost of one exact all-reduce of the models after the last round of a run."""

from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from gossip.clocks.asynchronous.run import AsynchronousRun
from gossip.cost.metering import make_sum_edges
from gossip.cost.timeline import Sent, Timeline, choose_ways
from gossip.faults import remaining_subgraph
from gossip.network.paths import paths_of
from gossip.run.lockstep import LockstepRun


class AverageCost(NamedTuple):
    """The simulated seconds of an all-reduce, and the mean number of bits that a present worker sends for it.

    `by_worker` has the bits of each present worker, unless they are equal.
    """

    seconds: float
    bits: float
    by_worker: Tensor | None = None


def price_final_average(run: LockstepRun | AsynchronousRun, model: Tensor) -> AverageCost:
    """Return the cost of averaging the models of the run's remaining workers, which all begin at the same time.

    The all-reduce uses the algorithm that `Cost.average` names. Without a cost model, it is a ring all-reduce that takes no time.

    Args:
        model: a model (d,), for the size and the dtype of the messages.
    """
    workers = list(run.alive)
    schedule = run.net.schedule
    if isinstance(run, AsynchronousRun):
        if run.queue.absent:
            schedule = remaining_subgraph(run.graph.topology, run.alive).schedule
        timeline = Timeline(run.queue.cost, run.net.n)
    else:
        timeline = run.timeline
    count = len(workers)
    size = model.numel() * model.element_size()
    ring_bits = 2 * (count - 1) / count * 8 * size
    if timeline is None or count == 1:
        return AverageCost(0.0, ring_bits)

    timeline = timeline.copy_for_messages()
    paths = paths_of(schedule) if timeline.cost.average == "graph" else None
    chunks = np.zeros(timeline.n)
    chunks[workers] = size / count
    message = Sent(chunks, steps=2 * (count - 1), paths=paths)
    timeline.round(0, torch.empty(0), message)  # an all-reduce uses no mixing matrix

    ((way, paths),) = choose_ways(timeline, [message])
    if way == "ring":
        return AverageCost(timeline.seconds, ring_bits)
    edges = make_sum_edges(tuple(range(count)), count, way, paths, model.numel(), model.element_size())
    sent = edges.size.new_zeros(count).index_add_(0, edges.src, 8 * model.element_size() * edges.size)
    return AverageCost(timeline.seconds, int(sent.sum()) / count, sent)
