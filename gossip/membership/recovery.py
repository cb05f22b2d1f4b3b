"""Continues synchronous rounds after the members have changed. `wrap`, the command's processes and simulated faults share it."""

from typing import Any, cast

import torch
from torch import Tensor

from gossip.clocks.rounds import Rounds
from gossip.membership.group import View
from gossip.network.network import Network
from gossip.network.skipping import SkippingNetwork
from gossip.network.transports.transport import Transport
from gossip.state import tree
from gossip.state.optimizer import LocalOptimizer, RowOptimizer


@torch.no_grad()
def recover(run: Rounds, view: View, net: Network, x: Tensor, rows: Tensor | None = None) -> None:
    """Continue on the network of a new view. Every member must call it.

    A message in flight is dropped, the algorithm restarts its memory, and the meter keeps its counts. Processes also align their
    learning rates and, if the algorithm keeps all models equal, their optimizers' buffers.

    Args:
        run: the engine, which is changed in place. In a real process its tensors are reused, as parameters may be views of them.
        view: the new members.
        net: a new network with the view's schedule and transport.
        x: the models (m, d) from which the local workers continue. They are not modified.
        rows: in a simulation, for each worker (m,) the previous row whose optimizer buffers it gets.
    """
    net.meter.continue_from(run.net.meter, view.workers)
    if isinstance(net, SkippingNetwork) and isinstance(run.net, SkippingNetwork):
        counts = dict(zip(_local_worker_ids(run.net), run.net.left_out.tolist()))
        net.left_out = torch.tensor([counts.get(worker, 0) for worker in _local_worker_ids(net)])
    former_state = run.state
    run.net = net
    if run.algorithm.get_collective() == "graph":
        net.restarts_by = "graph"
    run.restart(net, x.clone(), torch.tensor([0]) if rows is None else rows)
    if view.transport is None:
        return
    run.state = tree.map_nodes(_reuse_memory, former_state, run.state)
    _align_schedulers(run, view.transport)
    if run.algorithm.averages_all and not view.all_in("paused"):
        for optimizer in tree.optimizers(run.state).values():
            _equalise_buffers(optimizer, net)


def _local_worker_ids(net: Network) -> list[int]:
    return [net.meter.ids[row] for row in net.workers.tolist()]


def _reuse_memory(name: str, old: Tensor | RowOptimizer, new: Any) -> Any:
    """Return a leaf of the new state, copied into the old tensor if the shapes match. An old optimizer is kept as it is."""
    if isinstance(old, RowOptimizer):
        return old
    if old.shape == new.shape:
        return old.copy_(new)
    return new


def _align_schedulers(run: Rounds, transport: Transport) -> None:
    """Advance the LR schedulers in an algorithm's state to the furthest of all workers.

    A scheduler that advances with every local step is left alone, because workers that are behind are about to take those steps.
    """
    optimizers = [each for each in tree.optimizers(run.state).values() if isinstance(each, LocalOptimizer)]
    if not optimizers:
        return
    local_counts = [run.steps, *(optimizer.ticks for optimizer in optimizers)]
    steps, *all_ticks = zip(*transport.gather(local_counts, "agree on the learning rate"))
    for optimizer, ticks in zip(optimizers, all_ticks):
        lags = {step - tick for step, tick in zip(steps, ticks)}
        if len(lags) > 1:
            optimizer.catch_up(max(ticks))


def _equalise_buffers(optimizer: RowOptimizer, net: Network) -> None:
    """Give an optimizer the same buffers at every worker: their average, and the largest count of steps.

    Some workers may have received the last average, and stepped, while others missed it. With different buffers, models that
    should be equal would drift apart.
    """
    tensors = optimizer.tensors
    names_by_rank = cast("Transport", net.transport).gather(list(tensors))
    if len({tuple(names) for names in names_by_rank}) > 1:  # some have not stepped yet
        optimizer.forget()
    elif tensors:
        equal = {}
        for name, tensor in tensors.items():
            if tensor.ndim < 2:  # a step count, of all rows or of each
                equal[name] = net.gather(tensor.reshape(1)).max().reshape(tensor.shape)
            else:
                equal[name] = net.common(tensor)
        optimizer.load(equal, optimizer.plain)
