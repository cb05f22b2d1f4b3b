"""The length of a round when workers wait only for their neighbours: the cycle time of a graph on links, in max-plus algebra.

Baccelli, Cohen, Olsder, Quadrat 1992, Synchronization and Linearity; Marfoq et al. 2020, arXiv 2010.12229.
"""

from typing import Any, NamedTuple

import numpy as np
from torch import Tensor

from graphs.links import Links
from graphs.mixing.schedules import Schedule, as_schedule
from graphs.numbers import floats
from graphs.properties import entries
from graphs.routed_links import RoutedLinks
from graphs.topology import Topology

__all__ = ["Rhythm", "cycle_time", "rhythm", "server_time"]


class Rhythm(NamedTuple):
    """The cycle time of a graph and its critical circuit.

    Attributes:
        seconds: the cycle time τ, the length of a round in the long run.
        workers: the critical circuit, which determines τ. Each of its workers sends to the next, and the last to the first. It is
            a single worker if that worker's own steps and messages take longest.
    """

    seconds: float
    workers: tuple[int, ...]


def cycle_time(
    mixing: Any,
    links: Links,
    bytes: float | Any,
    compute: float | Any = 0.0,
    *,
    overlap: bool = False,
    pipelined: bool = False,
) -> float:
    """Seconds per round in the long run, if a worker starts a round as soon as its neighbours' messages have arrived.

    .. math::
        τ = \\max_{\\mathrm{circuits}} \\frac{1}{|C|} \\sum_{ij ∈ C} d_{ij}, \\quad
        d_{ij} = c_i + ℓ_{ij} + \\max\\Big(\\frac{M}{B_{ij}}, \\frac{o_i M}{N_i}, \\frac{e_j M}{N'_j}\\Big), \\quad
        d_{ii} = c_i + \\max\\Big(\\max_j \\frac{M}{B_{ij}}, \\frac{o_i M}{N_i}\\Big)

    τ is the largest mean delay around a circuit of the graph; o and e are out- and in-degrees. The start of a round, t_j(k+1) =
    max_i t_i(k) + d_ij, grows by τ per round. τ is found by Howard's policy iteration.

    `gossip.Timeline` simulates the same model, and agrees up to rounding when averaged over as many rounds as the circuit has
    workers. There is one exception. If the messages of a round do not reach a network card at the same time, some pass sooner
    than the formula says (by up to 2 % of a round in trees of 40 hosts with cards of 100 Mbit/s). On `graphs.routed` links, M / B
    is the time in which the busiest link of the path carries all messages of the round. That is an estimate, because the messages
    need not use that link at the same time.

    Args:
        mixing: a topology, a mixing matrix or a schedule. Of a schedule that never repeats, the first `horizon` rounds
            are taken as its period.
        links: ℓ, B, N and N′ in seconds and bytes per second; their other fields (hosts, crowding, …) count, too.
        bytes: M of a message; (n,) if workers send messages of different sizes.
        compute: c, seconds of the local steps of a round; (n,) if workers differ.
        overlap: whether messages are in flight during the local steps.
        pipelined: whether a message may enter a link before the last one has left it, d_ii = c_i. This is the model of Marfoq
            et al., too optimistic for rings with one slow link.

    Neighbours wait for each other. In a directed ring, the delay of a slow link is spread over all n hops:

    >>> from graphs import ring
    >>> links = Links(latency=[[0, 1, 1, 1], [1, 0, 1, 1], [1, 1, 0, 1], [9, 1, 1, 0]])
    >>> cycle_time(ring(4), links, 0), cycle_time(ring(4, directed=True), links, 0)
    (5.0, 3.0)
    """
    return rhythm(mixing, links, bytes, compute, overlap=overlap, pipelined=pipelined).seconds


def rhythm(
    mixing: Any,
    links: Links,
    bytes: float | Any,
    compute: float | Any = 0.0,
    *,
    overlap: bool = False,
    pipelined: bool = False,
) -> Rhythm:
    """The cycle time and the critical circuit of workers that determines it. The arguments are those of `cycle_time`.

    >>> from graphs import ring
    >>> rhythm(ring(5), Links(latency=0.1), 0, compute=[1, 1, 3, 1, 1])  # worker 2 and a neighbour: (1 + 3)/2 + 0.1 is less
    Rhythm(seconds=3.0, workers=(2,))
    """
    if isinstance(mixing, Topology):
        if not mixing.connected:
            raise ValueError(
                f"The graph has {len(mixing.components)} components, which never wait for each other. Only a connected graph has "
                "one cycle time. Add edges, or take the components one by one."
            )
        rounds = [mixing.edge_index.numpy()]
        n = mixing.n
    else:
        schedule: Schedule = as_schedule(mixing)
        rounds, n = [_edges(schedule(k)) for k in schedule.rounds], schedule.n
    delays = Delays(links, n, bytes, compute, overlap=overlap, pipelined=pipelined)
    arcs, period = [], len(rounds)
    for k, (source, target) in enumerate(rounds):
        links.refuse_gaps(source, target)
        i, j, d = delays(source, target)
        arcs.append((i + k * n, j + (k + 1) % period * n, d))  # a worker at the start of each round of the period
    source, target, seconds = (np.concatenate(parts) for parts in zip(*arcs))
    tau, circuit, _ = howard(source, target, seconds, n * period)
    return Rhythm(tau, tuple((circuit % n).tolist()))


def server_time(
    links: Links, bytes: float | Any, compute: float | Any = 0.0, *, hub: int = 0, n: int | None = None
) -> float:
    """The seconds of a round with a parameter server: all hosts send to one of them, and receive the average from it.

    .. math:: τ = \\max_i c_i + \\max_i (ℓ_{ih} + T_{ih}) + \\max_i (ℓ_{hi} + T_{hi}), \\quad
        T_{ih} = \\max\\Big(\\frac{(n − 1) M}{N'_h}, \\frac{M}{N_i}, \\frac{M}{B_{ih}}\\Big)

    The baseline that a graph has to beat (STAR of Marfoq et al. 2020). For a separate server use `gossip.Cost(average="server")`.

    Args:
        links, bytes, compute: as for `cycle_time`.
        hub: the host that averages. With `handshake` it first calls for the models, which takes ℓ_hi more.
        n: the number of hosts, needed if the links have no tables.

    >>> round(server_time(Links(latency=0.1, nic=1e6), 1e6, n=11), 3)  # 10 MB in, 10 MB out, and a delay each
    20.2
    """
    n = links.n if n is None else n
    if n is None or not 0 <= hub < n:
        raise ValueError(f"hub is {hub}, and there are {n} hosts. It is one of them. Give n and a hub from 0 to n − 1.")
    leaves = np.delete(np.arange(n), hub)
    hubs = np.full(n - 1, hub)
    delays, phases = Delays(links, n, bytes, 0.0), []
    for source, target in ((leaves, hubs), (hubs, leaves)):
        links.refuse_gaps(source, target)
        seconds = delays(source, target)[2][: n - 1]
        # the hub's calls for the models take time; the calls for its average arrive while it waits
        if links.handshake and not phases:
            seconds = seconds + links.of(target, source)[0]
        phases.append(float(seconds.max(initial=0.0)))
    return float(_per_worker("compute", compute, n, "seconds of the local steps of a round").max()) + sum(phases)


def _edges(W: Tensor) -> tuple[np.ndarray, np.ndarray]:
    i, j, w = entries(W)
    sent = (i != j) & (w != 0)
    return j[sent].numpy(), i[sent].numpy()


class Delays:
    """The arcs of the max-plus system for any edges among n workers; see `cycle_time`.

    Messages that share a card are assumed to meet there. With `handshake`, a message starts after the call of its receiver,
    so each edge also has an arc back.
    """

    def __init__(
        self, links: Links, n: int, bytes: Any, compute: Any = 0.0, *, overlap: bool = False, pipelined: bool = False
    ) -> None:
        if links.n is not None and links.n < n:
            raise ValueError(
                f"The links are known of {links.n} workers, and the graph has {n}. Each needs its own row. Give tables for all "
                "of them, or another graph."
            )
        self.links, self.n, self.pipelined = links, n, pipelined
        self.bytes = _per_worker("bytes", bytes, n, "bytes of a message")
        self.compute = _per_worker("compute", compute, n, "seconds of the local steps of a round")
        self.departure = np.zeros(n) if overlap else self.compute
        self.host = np.arange(n) if links.hosts is None else np.asarray(list(links.hosts))[:n]
        self.sends, self.receives = links.cards(n)

    def __call__(self, source: np.ndarray, target: np.ndarray) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        """(E,) sources and targets of messages → sources, targets and seconds of all arcs, also from each worker to itself."""
        links, n, departure = self.links, self.n, self.departure
        latency, bandwidth = links.of(source, target)
        wire = self.bytes[source] / bandwidth
        crossed = wire
        if isinstance(links, RoutedLinks):
            wire, crossed = links.lines.time_busiest(source, target, self.bytes[source])
        sends, receives = self.cards(source, target)
        outside = self.host[source] != self.host[target]
        sent = np.maximum(wire, np.where(outside, sends[source], 0.0))
        arrived = latency + np.maximum(np.maximum(sent, crossed), np.where(outside, receives[target], 0.0))
        sending, i = np.zeros(n), np.arange(n)
        if not self.pipelined:
            np.maximum.at(sending, source, sent)
        parts = [(source, target, departure[source] + arrived), (i, i, np.maximum(self.compute, departure + sending))]
        if links.handshake:
            call = departure[target] + links.of(target, source)[0]
            parts += [(target, target, call + arrived), (target, source, call + sent)]
        arcs = [np.concatenate(part) for part in zip(*parts)]
        if links.per_message:
            calls = np.bincount(source, minlength=n) + np.bincount(target, minlength=n)
            arcs[2] = arcs[2] + links.per_message * calls[arcs[1]]
        if not self.pipelined:  # a round takes at least the time in which a card carries all its messages
            busy = self.cards(source, target, 0.0) if links.burst else (sends, receives)
            arcs = [np.concatenate(part) for part in zip(arcs, (i, i, np.maximum(*busy)))]
        return arcs[0], arcs[1], arcs[2]

    def cards(
        self, source: np.ndarray, target: np.ndarray, burst: float | None = None
    ) -> tuple[np.ndarray, np.ndarray]:
        """(n,) seconds that the card of each worker's host needs to send all its messages of a round, and to receive them."""
        links, host = self.links, self.host
        outside = host[source] != host[target]
        bytes = self.bytes[source[outside]]
        busy = []
        for end, rate in ((source, self.sends), (target, self.receives)):
            hosts, count = host[end[outside]], 1 + int(host.max())
            f = np.bincount(hosts, minlength=count)
            load = np.bincount(hosts, bytes, minlength=count)
            busy.append((f[host], load[host] / rate))
        if not links.full_duplex:
            busy = [(busy[0][0] + busy[1][0], busy[0][1] + busy[1][1])] * 2
        burst_bytes = links.burst if burst is None else burst
        sends, receives = (
            np.maximum(0.0, (1 + links.crowding * np.maximum(f - 1, 0)) * load - burst_bytes / rate)
            for (f, load), rate in zip(busy, (self.sends, self.receives))
        )
        return sends, receives


def _per_worker(name: str, value: Any, n: int, meaning: str) -> np.ndarray:
    values = floats(name, value)
    if values.shape not in ((), (n,)):
        raise ValueError(
            f"{name} has shape {values.shape}. It is {meaning}. Give one number, or one for each of {n} workers."
        )
    if not (np.isfinite(values) & (values >= 0)).all():
        bad = values[~(np.isfinite(values) & (values >= 0))].flat[0]
        raise ValueError(f"{name} holds {bad}. It is {meaning}. Give finite numbers of at least 0.")
    return np.broadcast_to(values, (n,)).astype(np.float64)


def howard(source: np.ndarray, target: np.ndarray, d: np.ndarray, n: int) -> tuple[float, np.ndarray, np.ndarray]:
    """The largest mean of d around a circuit, the circuit's nodes, and (n,) potentials v with v_j ≥ v_i + d_ij − τ.

    Howard's policy iteration (Cochet-Terrasson et al. 1998): every node keeps one incoming arc, the one that makes it
    wait longest. Every node needs an incoming arc.
    """
    order = np.argsort(target, kind="stable")
    source, target, d = source[order], target[order], d[order]
    first = np.searchsorted(target, np.arange(n))
    steps, tiny = max(1, int(np.ceil(np.log2(n + 1)))), 1e-13 * float(np.abs(d).max(initial=0.0))
    policy = _largest(d, first, target)
    while True:
        pace, v, cycles = _evaluate(source[policy], d[policy], steps)
        faster = _largest(pace[source], first, target)
        better = pace[source[faster]] > pace + tiny
        if not better.any():
            level = pace[source] >= pace[target] - tiny
            wait = np.where(level, v[source] + d - pace[target], -np.inf)
            faster = _largest(wait, first, target)
            better = wait[faster] > v + 10 * steps * tiny
        if not better.any():
            break
        policy = np.where(better, faster, policy)
    node = start = int(cycles[np.argmax(pace[cycles])])
    circuit = [start]
    while (node := int(source[policy[node]])) != start:
        circuit.append(node)
    return float(d[policy[circuit]].sum() / len(circuit)), np.array(circuit[::-1]), v


def _largest(value: np.ndarray, first: np.ndarray, target: np.ndarray) -> np.ndarray:
    """(n,) the first arc of largest value for each target; arcs are sorted by target."""
    top = np.flatnonzero(value == np.maximum.reduceat(value, first)[target])[::-1]
    chosen = np.empty(len(first), dtype=np.int64)
    chosen[target[top]] = top
    return chosen


def _evaluate(before: np.ndarray, d: np.ndarray, steps: int) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Evaluate a policy, in which node j waits for before[j] only: each node's pace, its lateness, and one node per circuit."""
    n = len(before)
    label, jump = np.arange(n), before
    for _ in range(steps):
        label, jump = np.minimum(label, label[jump]), jump[jump]
    root = label[jump]  # the smallest node of the circuit that a node ends in
    in_circuit = np.zeros(n, dtype=bool)
    in_circuit[jump] = True
    size = np.bincount(root[in_circuit], minlength=n)
    total = np.bincount(root[in_circuit], d[in_circuit], minlength=n)
    pace = (total / np.maximum(size, 1))[root]
    end = root == np.arange(n)
    late, jump = np.where(end, 0.0, d - pace), np.where(end, root, before)
    for _ in range(steps):
        late, jump = late + late[jump], jump[jump]
    return pace, late, np.flatnonzero(end)
