"""The mixing schedule of the workers that are present."""

from functools import partial
from itertools import pairwise

import torch
from torch import Tensor

import graphs
from gossip.algorithm import Algorithm
from gossip.faults import Cut, Faults, Remains, remains
from graphs import Incompatible, Schedule, Topology
from graphs.properties import entries, matrix

NEGLIGIBLE = 1e-12  # a weight
Links = frozenset[tuple[int, int]]


def restrict(
    schedule: Schedule,
    workers: tuple[int, ...],
    algorithm: Algorithm,
    bridge: bool = False,
    *,
    cut: Links = frozenset(),
    loss: float = 0.0,
    seed: int = 0,
) -> Remains:
    """The schedule for some of the workers and links, with the properties that the algorithm requires.

    A fixed graph gets new weights on its remaining edges, see `gossip.Faults`. In a time-varying schedule, and on a directed
    graph that must stay doubly stochastic, messages for the absent workers D go on to their receivers. This is the
    stochastic complement:

    .. math:: W' = W_{AA} + W_{AD} (I − W_{DD})^{-1} W_{DA}

    Workers whose peers in a round are all absent pair up. So a one-peer schedule keeps one peer a round. If the result does not
    connect the workers, they mix in random pairs. The weight of a cut link stays at its sender; if that would not leave W doubly
    stochastic where it must be, the receiver is absent from that round.

    Args:
        schedule: of all n workers, without lost messages.
        workers: the present ones A, ascending.
        algorithm: that will run on it.
        bridge: if a fixed graph falls apart, join its parts by new edges. Otherwise only the largest part continues.
        cut: the links (i, j), i < j, that carry nothing.
        loss, seed: the probability that a message is lost, and the seed of these losses.

    >>> import gossip
    >>> restrict(graphs.one_peer_exponential(4), (0, 1, 3), gossip.DPSGD()).schedule(0).to_dense().tolist()
    [[0.5, 0.0, 0.5], [0.5, 0.5, 0.0], [0.0, 0.5, 0.5]]
    """
    if len(workers) == schedule.n and not cut:
        left = Remains(workers, schedule, (workers,))
    elif schedule.static and _can_be_reweighted(topology := _graph_of(schedule(0)), algorithm):
        left = remains(topology, workers, cut)
        if bridge and len(left.parts) > 1:
            left = remains(_bridged(topology, left.parts), workers, cut)
    else:
        left = Remains(workers, _cut_links(_without_absent(schedule, workers), workers, cut, algorithm), (workers,))
    return left._replace(schedule=drop_messages(left.schedule, algorithm, loss, seed))


def drop_messages(schedule: Schedule, algorithm: Algorithm, loss: float, seed: int) -> Schedule:
    """The schedule in which each message is lost with probability `loss`. Under push-sum, the sender keeps what is lost."""
    return graphs.drop(loss, schedule, seed, sender=_pushes(algorithm)) if loss else schedule


def links_of(schedule: Schedule, faults: Faults, topology: Topology | None = None) -> Topology:
    """The graph against which faults are checked: the links of any round, and those of a topology.

    It is directed only for a fixed W.
    """
    n, static = schedule.n, schedule.static
    pairs = [torch.stack(entries(schedule(k))[1::-1]) for k in ([0] if static else schedule.rounds)]
    if topology is not None and topology.n == n:
        pairs.append(topology.edge_index)
    if schedule.period is None:  # a later round may use any link
        pairs += [torch.tensor(e.link)[:, None] for e in faults.events if isinstance(e, Cut) and e.joins_two_of(n)]
    sources, targets = torch.cat(pairs if static else pairs + [pair.flip(0) for pair in pairs], 1)
    codes = (sources * n + targets)[sources != targets].unique()
    return Topology(n, torch.stack((codes // n, codes % n)))


def _can_be_reweighted(topology: Topology, algorithm: Algorithm) -> bool:
    """Whether every part of this graph has weights that suit the algorithm."""
    return not topology.directed or _pushes(algorithm)


def _pushes(algorithm: Algorithm) -> bool:
    """Whether it is enough for the algorithm that the columns of W sum to one, as for push-sum."""
    return "column_stochastic" in algorithm.requires


def _bridged(topology: Topology, parts: tuple[tuple[int, ...], ...]) -> Topology:
    """The graph with a two-way link from each part to the next."""
    links = torch.tensor([(one[-1], other[0]) for one, other in pairwise(sorted(parts))]).T
    return Topology(topology.n, torch.cat((topology.edge_index, links, links.flip(0)), 1).unique(dim=1))


def _without_absent(schedule: Schedule, workers: tuple[int, ...]) -> Schedule:
    if len(workers) == schedule.n:
        return schedule
    make = partial(_complement, schedule, workers)
    restricted = Schedule(len(workers), make, schedule.period, schedule.horizon, sweep=schedule.sweep)
    return restricted if restricted.contractive or schedule.static else graphs.matchings(graphs.complete(len(workers)))


def _complement(schedule: Schedule, workers: tuple[int, ...], round: int) -> Tensor:
    """W of a round among the present workers."""
    W, present = schedule(round), torch.zeros(schedule.n, dtype=torch.bool)
    present[list(workers)] = True
    rows, columns, values = entries(_bypass(W, ~present))
    ranks, kept = present.cumsum(0) - 1, present[rows]
    restricted = matrix(ranks[rows[kept]], ranks[columns[kept]], values[kept], len(workers))
    return restricted if W.is_sparse else restricted.to_dense()


def _bypass(W: Tensor, absent: Tensor) -> Tensor:
    """W in which the workers of the mask `absent` (n,) exchange nothing; sparse.

    They are eliminated one by one, in a dense block of them and their peers, so that the cost does not grow with n².
    """
    rows, columns, values = entries(W)
    touched, near = absent[rows] | absent[columns], absent.clone()
    near[rows[touched]] = near[columns[touched]] = True
    inside, places, workers = near[rows] & near[columns], near.cumsum(0) - 1, near.nonzero()[:, 0]
    block = values.new_zeros(len(workers), len(workers))
    block[places[rows[inside]], places[columns[inside]]] = values[inside]
    gone = places[absent]
    for i in gone.tolist():
        passed_on = 1 - float(block[i, i])
        received, sent = block[i].clone(), block[:, i].clone()
        if abs(passed_on) > NEGLIGIBLE:
            targets = sent.nonzero()[:, 0]
            block[targets] += torch.outer(sent[targets], received) / passed_on
        else:  # it only receives or only sends in this round, so its peers keep these weights
            block.diagonal().add_(received + sent)
        block[i] = block[:, i] = 0
    block[gone, gone] = 1
    outside = ~inside & (rows != columns)
    has_others = torch.isin(workers, torch.cat((rows[outside], columns[outside])))
    orphans = (~(_has_peers(block) | has_others | absent[workers])).nonzero()[:, 0].tolist()
    for i, j in zip(orphans[::2], orphans[1::2]):
        block[[i, i, j, j], [i, j, i, j]] = 0.5
    i, j, weights = entries(block)
    parts = (rows[~inside], workers[i]), (columns[~inside], workers[j]), (values[~inside], weights)
    new_rows, new_columns, new_values = map(torch.cat, parts)
    return matrix(new_rows, new_columns, new_values, len(W))


def _cut_links(schedule: Schedule, workers: tuple[int, ...], cut: Links, algorithm: Algorithm) -> Schedule:
    """The schedule of these workers without the cut links between them."""
    n, pairs = schedule.n, [(workers.index(i), workers.index(j)) for i, j in cut if i in workers and j in workers]
    if not pairs:
        return schedule
    codes = torch.tensor([code for i, j in pairs for code in (i * n + j, j * n + i)])
    bypasses = schedule.doubly_stochastic and not (schedule.symmetric or _pushes(algorithm))
    return Schedule(
        n, partial(_cut_round, schedule, codes, bypasses), schedule.period, schedule.horizon, None, schedule.sweep
    )


def _cut_round(schedule: Schedule, codes: Tensor, bypasses: bool, round: int) -> Tensor:
    """W of a round without the entries whose row · n + column is in `codes`."""
    n, W = schedule.n, schedule(round)
    rows, columns, values = entries(W)
    # A message that goes on may meet another cut link. Each pass takes a worker out of the round, so there are at most n.
    while (cut := torch.isin(rows * n + columns, codes)).any() and bypasses:
        rows, columns, values = entries(W := _bypass(W, torch.arange(n) == rows[cut][0]))
    if schedule.column_stochastic:
        W = matrix(torch.where(cut, columns, rows), columns, values, n)
    else:
        W = matrix(rows, torch.where(cut, rows, columns), values, n)
    return W if schedule(round).is_sparse else W.to_dense()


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
