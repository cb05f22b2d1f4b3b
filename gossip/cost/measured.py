"""Measured times of messages between processes, in pairs and all at once, and the link model that fits them."""

import time
from collections.abc import Callable
from statistics import median
from typing import Any, NamedTuple

import numpy as np
import torch

import graphs
from gossip.cost.links import Links
from gossip.network.network import Network
from gossip.network.placement import Placement
from gossip.network.transports.transport import Transport
from graphs.mixing.link_budget import tournament

LARGE = 4_000_000  # bytes of the largest message that is timed


class Measured(NamedTuple):
    """Median seconds of exchanges between n processes.

    Attributes:
        bare: (n, n) for pairs, with eight bytes, directly by the transport.
        empty, full: (n, n) for pairs, by the `Network`, with four bytes and with `bytes` bytes.
        empty_all, full_all: the same for all processes at once.
        rested: for the slowest pair, with `bytes` / 10 bytes, after a pause.
    """

    bare: list[list[float]]
    empty: list[list[float]]
    full: list[list[float]]
    empty_all: float
    full_all: float
    rested: float
    bytes: int


def links(measured: Measured) -> Links:
    """Fit a link model to measured exchange times, by solving these equations for one parameter after the other.

    | exchange | seconds |
    |---|---|
    | bare | 2ℓ, because gloo's sender waits until the receiver reports that it is ready |
    | of a pair | 2ℓ + 2o + M/B |
    | of all n | 2ℓ + 2(n − 1)o + (n − 1)(1 + ε(n − 2)) M/N |
    | of a pair after a pause | 2ℓ + 2o + max(0, M/10 − S)/N |

    If all pairs are similar, the model has one number instead of a table, so it fits any number of workers, and N = B.

    >>> def pairs(t):
    ...     return [[0.0, t, t], [t, 0.0, t], [t, t, 0.0]]
    >>> found = links(Measured(pairs(0.020), pairs(0.022), pairs(0.062), 0.024, 0.112, 0.026, bytes=4_000_000))
    >>> [round(v, 4) for v in (found.latency, found.per_message, found.nic / 1e6, found.crowding, found.burst / 1e6)]
    [0.01, 0.001, 100.0, 0.1, 0.0]
    """
    bare, empty, full = (torch.tensor(t, dtype=torch.float64) for t in (measured.bare, measured.empty, measured.full))
    n = len(bare)
    M = measured.bytes
    pairs = ~torch.eye(n, dtype=torch.bool)
    overhead = max(0.0, float((empty - bare)[pairs].median()) / 2)
    gap = empty[pairs]  # A token bucket fills during the gap of an exchange.
    credit = 0.0
    for _ in range(50):
        rate = M / (full[pairs] - (gap - credit).clamp(min=0)).clamp(min=1e-9)
        nic = float(rate.median() if _are_similar(rate) else rate.max())
        burst = M / 10 - nic * (measured.rested - float(gap.max()))
        burst = burst if burst > 0.2 * M / 10 else 0.0
        credit = burst / nic
    bandwidth = torch.full_like(full, 1e15).masked_scatter(pairs, rate)
    crowding = 0.0
    together = measured.full_all - max(0.0, measured.empty_all - credit)
    if n > 2 and together > 1.25 * M / float(rate.min()):  # else the slowest link alone takes as long
        crowding = max(0.0, together / ((n - 1) * M / nic) - 1) / (n - 2)
    return Links(
        latency=_median_or_table(torch.minimum(bare, empty) / 2, pairs, 1e-3),
        bandwidth=float("inf") if _are_similar(rate) else bandwidth.tolist(),
        nic=nic,
        crowding=crowding,
        burst=burst,
        per_message=overhead,
        handshake=True,
    )


def _are_similar(values: torch.Tensor, noise: float = 0.0) -> bool:
    """Return whether the range of the values is at most a quarter of their minimum, or at most `noise`."""
    return float(values.max() - values.min()) <= max(noise, 0.25 * float(values.min()))


def _median_or_table(table: torch.Tensor, pairs: torch.Tensor, noise: float) -> Any:
    """Return the median of `table[pairs]` if these entries are similar, and otherwise the whole table as lists."""
    if _are_similar(table[pairs], noise):
        return float(table[pairs].median())
    return table.tolist()


def exchanges(transport: Transport, seconds: float = 1.0) -> Measured:
    """Time exchanges between the processes, all of which must call this. Raise `ValueError` if there is only one."""
    n = transport.size
    rank = transport.rank
    if n < 2:
        raise ValueError("Measuring links needs at least two processes, got one. Set n=2 or more.")

    def timed(exchange: Callable[[], None], pause: float = 0.0) -> float:
        """Return the median seconds of an exchange in this process, after a warm-up."""
        exchange()
        first = max(transport.gather(_mean_seconds(exchange, 1)))
        exchange()  # so that all processes start together
        samples = []
        for _ in range(max(3, min(50, int(seconds / (first + pause) / 2)))):
            time.sleep(pause)
            samples.append(_mean_seconds(exchange, 1))
        return median(samples)

    average = torch.full((n, n), 1 / n, dtype=torch.float64)
    first = max(transport.gather(_mean_seconds(_network_exchange(transport, average, LARGE // 40), 2)))
    bytes = LARGE if first < 0.1 * seconds else LARGE // 10
    pairings = _pairings(n)
    matrices = [_pairing_matrix(partner) for partner in pairings]
    own_times = [[timed(_bare_exchange(transport, partner[rank])) for partner in pairings]]
    own_times += [[timed(_network_exchange(transport, W, size)) for W in matrices] for size in (0, bytes)]
    own_times += [[timed(_network_exchange(transport, matrices[0], bytes // 10), pause=0.1)]]
    times = transport.gather(own_times)
    tables = [torch.zeros(n, n, dtype=torch.float64) for _ in range(3)]
    for t, table in enumerate(tables):
        for m, partner in enumerate(pairings):
            for i, j in enumerate(partner):
                table[i, j] = max(times[i][t][m], times[j][t][m]) if i != j else 0.0
    all_empty = max(transport.gather(timed(_network_exchange(transport, average, 0))))
    all_full = max(transport.gather(timed(_network_exchange(transport, average, bytes))))
    bare, empty, full = (table.tolist() for table in tables)
    return Measured(bare, empty, full, all_empty, all_full, max(t[3][0] for t in times), bytes)


def _bare_exchange(transport: Transport, partner: int) -> Callable[[], None]:
    """Return a function that exchanges eight bytes with a partner directly on the transport, without a `Network`."""
    sent = torch.zeros(8, dtype=torch.uint8, device=transport.device)
    received = torch.zeros(8, dtype=torch.uint8, device=transport.device)
    has_partner = partner != transport.rank
    sends = {partner: [sent]} if has_partner else {}
    receives = {partner: [received]} if has_partner else {}
    batch = transport.prepare(sends, receives)

    def exchange() -> None:
        transport.start(batch, 0)
        transport.finish()
        settle(sent)

    return exchange


def _network_exchange(transport: Transport, weights: torch.Tensor, bytes: int) -> Callable[[], None]:
    """Return a function that mixes a tensor of `bytes` bytes on a `Network` with the mixing matrix `weights`."""
    n = transport.size
    placement = Placement.even(n, n, transport.rank)
    net = Network(graphs.static(weights), placement, transport)
    x = torch.zeros(1, max(1, bytes // 4), device=transport.device)
    rounds = iter(range(10**9))

    def exchange() -> None:
        net.begin(next(rounds))
        net.mix(x)
        settle(x)

    return exchange


def settle(x: torch.Tensor) -> None:
    """Synchronize the accelerator of x, if it is on one, because an exchange there returns before it has finished."""
    if x.device.type != "cpu":
        torch.accelerator.synchronize(x.device)


def _pairing_matrix(partner: list[int]) -> torch.Tensor:
    """Return the mixing matrix that averages each worker with its partner."""
    identity = torch.eye(len(partner), dtype=torch.float64)
    return (identity + identity[partner]) / 2


def _pairings(n: int) -> list[list[int]]:
    """Return a round-robin tournament: for each round, every worker's partner, or the worker itself if it has none.

    >>> _pairings(3)
    [[0, 2, 1], [2, 1, 0], [1, 0, 2]]
    """
    rounds = []
    for pairs in tournament(n):
        partner = np.arange(n)
        partner[pairs] = pairs[:, ::-1]
        rounds.append(partner.tolist())
    return rounds


def _mean_seconds(f: Callable[[], object], repeat: int) -> float:
    start = time.perf_counter()
    for _ in range(repeat):
        f()
    return (time.perf_counter() - start) / repeat
