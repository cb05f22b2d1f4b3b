"""The end of a simulated live run: its last exchanges complete, and synchronous gossip rounds follow."""

from typing import NamedTuple

import torch
from torch import Tensor

from gossip.clocks._simulated_live.run import LiveRun
from gossip.cost.timeline import Sent, Timeline
from gossip.network.block import full_precision
from gossip.network.routing import Edges
from graphs import Topology, metropolis


class FinalCost(NamedTuple):
    """The simulated seconds that the end of a run adds, and the mean number of bits that a present worker sends in them."""

    seconds: float
    bits: float


def run_final_rounds(run: LiveRun) -> Tensor:
    """Return the models (n, d) after the run's final rounds, and count their time and messages. Complete its exchanges first."""
    graph = _find_remaining_graph(run)
    W = metropolis(graph)
    x = run.models
    with full_precision():
        x = W.to_dense().matrix_power(run.final_rounds).to(x.dtype).to(x.device) @ x
    edges = Edges(graph.source, graph.target, torch.ones_like(graph.source))
    run.net.meter.record(edges, 8 * x[0].nbytes * run.final_rounds, run.final_rounds)
    run.queue.time += _time_rounds(run, W)
    return x


def price_ending(run: LiveRun, rounds_cache: dict[object, FinalCost]) -> FinalCost:
    """Return what the end would cost if the run ended now. `rounds_cache` keeps the cost of its rounds between calls."""
    if not run.final_rounds:
        return FinalCost(0.0, 0.0)
    alive = run.alive
    if alive not in rounds_cache:
        graph = _find_remaining_graph(run)
        bits = 8 * run.models[0].nbytes * run.final_rounds * len(graph.source) / len(alive)
        rounds_cache[alive] = FinalCost(_time_rounds(run, metropolis(graph)), bits)
    queue = run.queue
    saved = queue.state_dict()
    unsized = queue.unsized
    queue.unsized = None
    queue.stop_stepping()
    answers = 0
    while not queue.is_empty:
        answers += sum(event.link is not None and event.link[0] == "answer" for event in queue.advance())
    seconds = queue.time - saved["time"]
    queue.load_state_dict(saved)
    queue.unsized = unsized
    rounds = rounds_cache[alive]
    return FinalCost(rounds.seconds + seconds, rounds.bits + 8 * queue.size * answers / len(alive))


def _find_remaining_graph(run: LiveRun) -> Topology:
    """Return the graph of all n workers without the edges of absent ones."""
    edges = run.graph.topology.edge_index
    is_closed = torch.isin(edges, torch.tensor(sorted(run.queue.absent), dtype=torch.int64)).any(0)
    return Topology(run.graph.n, edges[:, ~is_closed])


def _time_rounds(run: LiveRun, W: Tensor) -> float:
    timeline = Timeline(run.queue.cost, run.graph.n).copy_for_messages()
    for round in range(run.final_rounds):
        timeline.round(round, W, Sent(run.models[0].nbytes))
    return timeline.seconds
