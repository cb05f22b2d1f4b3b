"""The mixing schedule of the workers that are present."""

from functools import partial
from itertools import pairwise

import torch
from torch import Tensor

import graphs
from gossip.algorithm import Algorithm
from gossip.faults import Remains, remains
from graphs import Incompatible, Schedule, Topology
from graphs.properties import entries

NEGLIGIBLE = 1e-12  # a weight


def restrict(schedule: Schedule, workers: tuple[int, ...], algorithm: Algorithm, bridge: bool = False) -> Remains:
    """The schedule for some of the workers, with the properties that the algorithm requires.

    A fixed graph gets new weights on its remaining edges, see `gossip.Faults`. In a time-varying schedule, and on a directed
    graph that must stay doubly stochastic, messages for the absent workers D go on to their receivers. This is the
    stochastic complement:

    .. math:: W' = W_{AA} + W_{AD} (I − W_{DD})^{-1} W_{DA}

    Workers whose peers in a round are all absent pair up. So a one-peer schedule keeps one peer a round. If the result does not
    connect the workers, they mix in random pairs.

    Args:
        schedule: of all n workers.
        workers: the present ones A, ascending.
        algorithm: that will run on it.
        bridge: if a fixed graph falls apart, join its parts by new edges. Otherwise only the largest part continues.

    >>> import gossip
    >>> restrict(graphs.one_peer_exponential(4), (0, 1, 3), gossip.DPSGD()).schedule(0).to_dense().tolist()
    [[0.5, 0.0, 0.5], [0.5, 0.5, 0.0], [0.0, 0.5, 0.5]]
    """
    if len(workers) == schedule.n:
        return Remains(workers, schedule, (workers,))
    if schedule.static:
        topology = _graph_of(schedule(0))
        if not (topology.directed and "doubly_stochastic" in algorithm.requires):
            left = remains(topology, workers)
            return remains(_bridged(topology, left.parts), workers) if bridge and len(left.parts) > 1 else left
    make = partial(_complement, schedule, workers)
    restricted = Schedule(len(workers), make, schedule.period, schedule.horizon, sweep=schedule.sweep)
    if not (restricted.contractive or schedule.static):
        restricted = graphs.matchings(graphs.complete(len(workers)))
    return Remains(workers, restricted, (workers,))


def _bridged(topology: Topology, parts: tuple[tuple[int, ...], ...]) -> Topology:
    """The graph with a two-way link from each part to the next."""
    links = torch.tensor([(one[-1], other[0]) for one, other in pairwise(sorted(parts))]).T
    return Topology(topology.n, torch.cat((topology.edge_index, links, links.flip(0)), 1).unique(dim=1))


def _complement(schedule: Schedule, workers: tuple[int, ...], round: int) -> Tensor:
    """W of a round without the absent workers, which are eliminated one by one."""
    W, present = schedule(round).to_dense().clone(), torch.tensor(workers)
    had_peers = _has_peers(W)[present]
    for absent in sorted(set(range(schedule.n)) - set(workers)):
        passed_on = 1 - float(W[absent, absent])
        received, sent = W[absent].clone(), W[:, absent].clone()
        if abs(passed_on) > NEGLIGIBLE:
            targets = sent.nonzero()[:, 0]
            W[targets] += torch.outer(sent[targets], received) / passed_on
        else:  # it only receives or only sends in this round, so its peers keep these weights
            W.diagonal().add_(received + sent)
        W[absent] = W[:, absent] = 0
    W = W[present][:, present]
    orphans = (had_peers & ~_has_peers(W)).nonzero()[:, 0].tolist()
    for i, j in zip(orphans[::2], orphans[1::2]):
        W[[i, i, j, j], [i, j, i, j]] = 0.5
    return W.to_sparse_coo() if schedule(round).is_sparse else W


def _has_peers(W: Tensor) -> Tensor:
    edges = (W != 0).fill_diagonal_(False)
    return edges.any(0) | edges.any(1)


def _graph_of(W: Tensor) -> Topology:
    targets, sources, _ = entries(W)
    return Topology(len(W), torch.stack((sources, targets))[:, sources != targets].unique(dim=1))


def refuse_unless_restarts(algorithm: Algorithm, schedule: Schedule) -> None:
    """Raise `Incompatible` if the algorithm cannot continue with other members."""
    if schedule.n > 1 and not algorithm.restarts:
        raise Incompatible(
            f"{type(algorithm).__name__} cannot go on after the loss of a worker. Its memory of past exchanges cannot be "
            "reset. Use an algorithm that can restart, for example DPSGD."
        )
