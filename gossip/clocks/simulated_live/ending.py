"""The end of a simulated live run: its last exchanges complete, and synchronous gossip rounds follow."""

from collections.abc import Iterator
from typing import NamedTuple

import torch
from torch import Tensor

from gossip.clocks.live import rules
from gossip.clocks.live.edge import count_last_rounds
from gossip.clocks.simulated_live.run import LiveRun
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
    run.final_rounds = count_final_rounds(run)
    x = run.models
    for graph, rounds in _iterate_graphs(run):
        with full_precision():
            x = metropolis(graph).to_dense().matrix_power(rounds).to(x.dtype).to(x.device) @ x
        edges = Edges(graph.source, graph.target, torch.ones_like(graph.source))
        edges.senders = rounds * len(edges.src)  # a real worker exchanges with each neighbour separately
        run.net.meter.record(edges, 8 * x[0].nbytes * rounds, rounds)
    run.queue.time += _price_rounds(run).seconds
    return x


def price_ending(run: LiveRun, rounds_cache: dict[object, FinalCost]) -> FinalCost:
    """Return what the end would cost if the run ended now. `rounds_cache` keeps the cost of its rounds between calls."""
    if run.final_rounds == 0:
        return FinalCost(0.0, 0.0)
    alive = run.alive
    queue = run.queue
    network = alive, queue.cut
    if network not in rounds_cache:
        rounds_cache[network] = _price_rounds(run)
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
    rounds = rounds_cache[network]
    return FinalCost(rounds.seconds + seconds, rounds.bits + 8 * queue.size * answers / len(alive))


def _find_remaining_graph(run: LiveRun) -> Topology:
    return rules.find_remaining_graph(run.graph.topology, run.queue.absent, run.queue.cut)


def count_final_rounds(run: LiveRun) -> int:
    return count_last_rounds(_find_remaining_graph(run)) if run.final_rounds is None else run.final_rounds


def _iterate_graphs(run: LiveRun) -> Iterator[tuple[Topology, int]]:
    """Yield the graphs of the final rounds in order, each with the number of rounds for which it lasts."""
    graph = _find_remaining_graph(run)
    rounds = count_final_rounds(run)
    if not (run.queue.loss and rounds and len(graph.source)):
        yield graph, rounds
        return
    for is_used in rules.draw_final_rounds(run.queue.seed, graph.edge_index, rounds, run.queue.loss).T:
        yield Topology(graph.n, graph.edge_index[:, is_used]), 1


def _price_rounds(run: LiveRun) -> FinalCost:
    timeline = Timeline(run.queue.cost, run.graph.n).copy_for_messages()
    size = run.models[0].nbytes
    done = messages = 0
    for graph, rounds in _iterate_graphs(run):
        W = metropolis(graph)
        for round in range(done, done + rounds):
            timeline.round(round, W, Sent(size))
        done += rounds
        messages += rounds * len(graph.source)
    return FinalCost(timeline.seconds, 8 * size * messages / len(run.alive))
