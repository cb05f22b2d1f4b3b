"""How long a message takes: latency and bandwidth of every directed link, and the network card that a host's links share."""

import copy
import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from numbers import Real
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from graphs import delimited
from graphs.io.convert import as_topology
from graphs.io.edge_checks import check_cut_text
from graphs.io.edge_ends import names_ends
from graphs.io.graph_formats import MAP_SUFFIXES, find_suffix
from graphs.io.latency_matrix import find_matrix, read_latencies
from graphs.io.link_list import FIBRE, read_links
from graphs.io.matrix_files import STORED, Square
from graphs.limits import check_memory
from graphs.numbers import floats, whole, within
from graphs.topology import Topology

__all__ = ["Links", "fibre", "table"]


@dataclass(frozen=True)
class Links:
    """The latencies and bandwidths between workers, and the limits of their hosts' network cards and CPUs.

    .. math:: \\mathrm{message}_{ij}(M) = ℓ_{ij} + 2 o + M / \\min(B_{ij}, N_i, N'_j)

    This is the time of a message that is alone on the network. All messages that a host sends in a round leave through one
    network card of N bytes per second, and those that it receives enter through it (`gossip.Timeline`, `graphs.cycle_time`).
    Latency and bandwidth are each one number for all links, or a table (n, n) with a row for each source and a column for each
    target. The table's diagonal is ignored.

    Args:
        latency: ℓ, seconds one way; infinity if there is no link.
        bandwidth: B, bytes per second (12.5e6 is 100 Mbit/s).
        nic: N, bytes per second of a host's network card, each way; a list holds one number per host.
        crowding: ε, the cost of f simultaneous connections: the card then carries N / (1 + ε (f − 1)) in total.
        burst: S, bytes that pass a card without delay after a pause (a token bucket): a transfer ends S/N earlier.
        hosts: the host of each worker, (n,), if workers share hosts; messages inside a host do not pass its card.
        full_duplex: whether a card sends and receives simultaneously, at N each way, or in turn.
        per_message: o, seconds of CPU time that a message costs at each end (LogP's overhead).
        handshake: whether a sender first waits until the receiver reports that it is ready, as in gloo: an exchange
            then takes two delays.
        nic_in: N′, bytes per second at which a card receives, if not N (an asymmetric access line).
        underlay: the network through which the messages travel. Graphs designed for these links get its names, positions
            and kilometres.

    >>> round(Links(latency=1e-3, bandwidth=12.5e6).message(0, 1, 4e6), 9)
    0.321
    """

    latency: float | Sequence[Sequence[float]] | Tensor = 0.0
    bandwidth: float | Sequence[Sequence[float]] | Tensor = math.inf
    nic: float | Sequence[float] | Tensor = math.inf
    crowding: float = 0.0
    burst: float = 0.0
    hosts: Sequence[int] | None = None
    full_duplex: bool = True
    per_message: float = 0.0
    handshake: bool = False
    nic_in: float | Sequence[float] | Tensor | None = None
    underlay: Topology | None = None

    def __post_init__(self) -> None:
        for name in ("latency", "bandwidth", "nic", "nic_in"):  # later changes of the caller's tables have no effect
            object.__setattr__(self, name, copy.deepcopy(getattr(self, name)))
        object.__setattr__(self, "underlay", as_topology(self.underlay))
        if self.hosts is not None:
            object.__setattr__(self, "hosts", tuple(whole("a host", host, 0) for host in self.hosts))
        for name in ("latency", "bandwidth"):
            values = floats(name, getattr(self, name))
            if values.ndim not in (0, 2) or (values.ndim == 2 and values.shape[0] != values.shape[1]):
                raise ValueError(
                    f"{name} must be a number or an (n, n) table indexed by [source, target], got shape {values.shape}"
                )
            if values.ndim == 2:
                np.fill_diagonal(values, 1.0)
            wrong = ~(values >= 0) if name == "latency" else ~(values > 0)
            if wrong.any():
                index = np.unravel_index(wrong.argmax(), values.shape)
                link = f" from worker {index[0]} to {index[1]}" if index else ""
                rule = ">= 0 seconds" if name == "latency" else "> 0 bytes per second"
                remedy = " To mark a missing link, set its latency to infinity." if index else ""
                raise ValueError(f"{name} must be {rule}, got {values[index]}{link}.{remedy}")
        for name in ("nic", "nic_in"):
            value = getattr(self, name)
            values = floats(name, math.inf if value is None else value)
            if values.ndim > 1 or not (values > 0).all():
                raise ValueError(
                    f"{name} must be a positive number or a list with one per host, got {name}={value!r}. It is in bytes "
                    "per second: 125e6 is 1 Gbit/s."
                )
            if values.ndim and self.hosts is not None and len(values) <= max(self.hosts, default=0):
                raise ValueError(
                    f"{name} has {len(values)} entries, but hosts refers to host {max(self.hosts)}. Pass one bandwidth per "
                    "host, counting from host 0."
                )
        for name, unit in (("per_message", "CPU seconds"), ("crowding", "a fraction of the time"), ("burst", "bytes")):
            if not 0 <= getattr(self, name) < math.inf:
                raise ValueError(f"{name} ({unit}) must be a finite number >= 0, got {name}={getattr(self, name)!r}")

    def message(self, source: int, target: int, bytes: float) -> float:
        """Return the seconds that a message of `bytes` takes from `source` to `target` on an otherwise idle network."""
        latency, bandwidth = self.of(np.array([source]), np.array([target]))
        rate = float(bandwidth[0])
        if self.hosts is None or self.hosts[source] != self.hosts[target]:
            send_rates, receive_rates = self.cards(1 + max(source, target))
            rate = min(rate, float(send_rates[source]), float(receive_rates[target]))
        return float(latency[0]) + 2 * self.per_message + bytes / rate

    def of(self, source: np.ndarray, target: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Return the latencies and the bandwidths of the links from `source` to `target`. All have shape (E,)."""
        pair = [t[source, target] if isinstance(t, np.ndarray) else np.full(len(source), t) for t in self.tables]
        return pair[0], pair[1]

    def cards(self, n: int) -> tuple[np.ndarray, np.ndarray]:
        """Return the send and receive bandwidths of each worker's network card, as two (n,) arrays in bytes per second."""
        host = np.arange(n) if self.hosts is None else np.asarray(list(self.hosts))[:n]
        send = _float_or_array(self.nic)
        receive = _float_or_array(self.nic if self.nic_in is None else self.nic_in)
        rates = [t[host] if isinstance(t, np.ndarray) else np.full(n, t) for t in (send, receive)]
        return rates[0], rates[1]

    def refuse_gaps(self, source: np.ndarray, target: np.ndarray) -> None:
        """Raise `ValueError` if a message has no link to travel on. A handshake also needs the reverse link."""
        if self.handshake:
            source, target = np.concatenate((source, target)), np.concatenate((target, source))
        gaps = ~np.isfinite(self.of(source, target)[0])
        if gaps.any():
            e = int(gaps.argmax())
            raise ValueError(
                f"worker {source[e]} sends to {target[e]}, to which there is no link. Choose a graph that uses only "
                "existing links, or set a finite latency for this pair."
            )

    @property
    def n(self) -> int | None:
        """The number of workers in the tables; None if there are no tables."""
        sizes = [len(t) for t in self.tables if isinstance(t, np.ndarray)]
        if self.hosts is not None:
            sizes.append(len(self.hosts))
        else:
            send = _float_or_array(self.nic)
            receive = _float_or_array(1.0 if self.nic_in is None else self.nic_in)
            sizes += [len(t) for t in (send, receive) if isinstance(t, np.ndarray)]
        return min(sizes, default=None)

    @property
    def _bandwidths(self) -> Any:
        """The bandwidth of `tables`, or less of it that shows whether it is symmetric, and finite anywhere."""
        return self.tables[1]

    @cached_property
    def tables(self) -> tuple[Any, Any]:
        """Latency and bandwidth, each one float for all links or an (n, n) array."""
        latency = _float_or_array(self.latency)
        bandwidth = _float_or_array(self.bandwidth)
        for table, self_link in ((latency, 0.0), (bandwidth, math.inf)):
            if isinstance(table, np.ndarray):
                np.fill_diagonal(table, self_link)
        return latency, bandwidth


def fibre(
    topology: Topology,
    bandwidth: float = math.inf,
    hop: float = 0.0,
    nic: float | Sequence[float] = math.inf,
    speed: float = FIBRE,
    *,
    start: float = 0.0,
    shared: bool = False,
) -> Links:
    """Build the links of a real network, with latency = kilometres / speed of light in fibre + seconds per hop.

    Workers that are not neighbours use the shortest path, at `hop` seconds per link. Of equally short paths, they use the one
    with the fewest hops. Every pair of workers has a dedicated connection, so messages never compete for a link. Use
    `graphs.routed` for shared links.

    Args:
        topology: a graph with `lengths`, such as `graphs.geant(2012)`.
        bandwidth: bytes per second of every link.
        hop: seconds that forwarding takes at each link.
        nic: bytes per second of every host's network card, if all links of a host share one.
        speed: the signal speed in km/s.
        start: seconds that every message takes in addition, at any distance.
        shared: if True, a path of h hops has the bandwidth of one link divided by h, as if all hosts sent simultaneously (Marfoq
            et al. 2020, arXiv 2010.12229). If False, it has the full bandwidth.

    >>> import graphs
    >>> t = graphs.arpanet(1969)
    >>> links = fibre(t)
    >>> i, j = t.names.index("UCLA"), t.names.index("UTAH")
    >>> round(1e3 * links.message(i, j, 0), 2), round(1e3 * links.message(j, i, 0), 2)  # ms for the 1,480 km via SRI
    (7.4, 7.4)
    """
    topology = as_topology(topology)
    if topology.lengths is None:
        raise ValueError(
            "The topology has no lengths to compute latencies from. Use a real network such as graphs.geant(2012), or a "
            "file with a length_km column or coordinates for every node. Or set the latency in seconds with "
            "Links(latency=…)."
        )
    within("hop", hop, 0, math.inf)
    within("speed", speed, 1e-9, math.inf)
    km, hops = routes(topology, hop * speed)
    rate: float | Tensor = bandwidth
    reached = np.isfinite(hops)
    if shared and bandwidth < math.inf:
        rate = torch.from_numpy(bandwidth / np.where(reached, np.maximum(hops, 1), 1))
    latency = km / speed + hop * np.where(reached, hops, 0) + np.where(hops > 0, start, 0.0)
    return Links(torch.from_numpy(latency), rate, nic=nic, underlay=topology)


def routes(topology: Topology, detour: float = 0.0) -> tuple[np.ndarray, np.ndarray]:
    """Return the kilometres and the hop counts of all shortest paths, as two (n, n) arrays with infinity for no path.

    A link counts as its length + `detour` km; of equal paths, the one with the fewest links is taken. Without lengths,
    every link has 1 km.
    """
    from scipy.sparse import csr_array
    from scipy.sparse.csgraph import shortest_path

    n = topology.n
    i, j = topology.edge_index.int().numpy()
    length = np.ones(len(i)) if topology.lengths is None else topology.lengths.numpy()
    weight = length + detour + 1e-7  # the last term prefers fewer links, and scipy reads a 0 as no link
    distance, predecessors = shortest_path(
        csr_array((weight, (i, j)), shape=(n, n)), directed=True, return_predecessors=True
    )
    table = np.zeros((n, n))
    table[i, j] = length
    km = np.zeros((n, n))
    hops = np.zeros((n, n))
    start = np.arange(n)[:, None]
    node = np.broadcast_to(np.arange(n), (n, n))
    while True:
        step = predecessors[start, node]
        moving = step >= 0
        if not moving.any():
            break
        km += np.where(moving, table[np.maximum(step, 0), node], 0.0)
        hops += moving
        node = np.where(moving, step, node)
    unreachable = np.isinf(distance)
    km[unreachable] = math.inf
    hops[unreachable] = math.inf
    return km, hops


def table(
    path: str | Path,
    n: int | None = None,
    nic: float = math.inf,
    both_ways: bool = True,
    *,
    renumber: bool = False,
    separator: str | None = None,
    decimal: str | None = None,
    header: bool | None = None,
    encoding: str | None = None,
    columns: Sequence[str] | None = None,
    names: Sequence[str] | None = None,
    bandwidth: float | None = None,
    latency: float | None = None,
    physical: bool = False,
    unit: str | None = None,
    key: str | None = None,
) -> Links:
    """Read links from a file. Each line has a source, a target, a latency in seconds and a bandwidth in bytes per second.

    Args:
        path: a text file. Under a header the columns may have any order, and units such as latency_ms or bandwidth (Mbit/s).
            A unit may also be in the row below the header, or after each value. A column named rtt or ping is halved.
        n: the number of workers, by default the largest id in the file plus one. A link that the file does not list has a
            latency of infinity: messages over it never arrive.
        nic: bytes per second of every host's card.
        both_ways: whether a line stands for both directions, unless the reverse has its own line.
        renumber: number the ids from 0 in ascending order. This also happens if the file has exactly n ids.
        separator, decimal, header, encoding: see `graphs.delimited.read`; found from the file by default.
        columns: the names of the columns, such as ["source", "target", "latency_ms", "bandwidth_Mbps"], instead of the header's.
        names: `topology.names`, if the file names its hosts. Otherwise they are numbered in the order of their appearance.
            Letter case and punctuation may differ. If the file has all names, its other hosts are left out, unless it is
            `physical`. If it has none of them, the hosts are matched by position, with a logged warning.
        bandwidth: bytes per second of every link, for a file that has only latencies.
        latency: the latency of every link in seconds, for a file that has none. With a column such as length_km, the latencies
            are the travel times of light in glass.
        physical: whether the file describes physical cables, as for `routed`. A repeated line then gives a warning even if it is
            identical.
        unit: for a square matrix of latencies, with a row for each source, their unit: "s", "ms" or "us". With "rtt_ms" and the
            like, they are round trips, and are halved. An empty cell counts as a missing line. A matrix needs `bandwidth`.
        key: the name of the matrix in a .json, .npz or .pt file that holds several.

    A matrix may have any format that `graphs.from_file` reads. Its cells are matched by their labels, and a host that has only
    a column follows those with a row. Labels that count from 0 or 1, in any order, number the workers, unless `names` has them.

    If a link has several lines, the last one counts, with a warning if they differ.

    >>> import tempfile
    >>> with tempfile.TemporaryDirectory() as folder:
    ...     _ = Path(folder, "links.csv").write_text("0, 1, 0.01, 1e6\\n1, 2, 0.02, 2e6\\n2, 1, 0.05, 2e6\\n")
    ...     links = table(f"{folder}/links.csv")
    >>> links.message(1, 0, 1e6), links.message(2, 1, 0), links.message(0, 2, 0)
    (1.01, 0.05, inf)
    """
    path = Path(path)
    if not path.is_file():
        raise ValueError(
            f"path={str(path)!r} is not a file. Expected a file with one link per line: source, target, latency, bandwidth."
        )
    if find_suffix(path) in MAP_SUFFIXES:
        raise ValueError(
            f"{path.name} is a map of a physical network, not a table with one link per line. Read it with "
            "gossip.routed(path), or with cost=routed cost.links.path=FILE."
        )
    if bandwidth is not None and not (isinstance(bandwidth, Real) and float(bandwidth) > 0):
        raise ValueError(f"bandwidth must be a positive number of bytes per second, such as 125e6, got {bandwidth!r}")
    if latency is not None:
        within("latency", latency, 0, math.inf)

    def read_matrix(square: Square | None) -> Links:
        seconds = read_latencies(path, square, unit, n, names, key, encoding, physical)
        if bandwidth is None or latency is not None:
            raise ValueError(
                f"{path} holds only latencies. Set the option bandwidth for all links, in bytes per second, and omit latency."
            )
        if both_ways:
            seconds = np.where(np.isnan(seconds), seconds.T, seconds)
        rates = np.where(np.isnan(seconds), math.inf, float(bandwidth))
        seconds[np.isnan(seconds)] = math.inf
        np.fill_diagonal(seconds, 0.0)
        return Links(torch.from_numpy(seconds), torch.from_numpy(rates), nic=nic)

    if find_suffix(path) in STORED:
        return read_matrix(None)
    if key is not None:
        raise ValueError(
            f"key={key} selects a matrix in a .json, .npz or .pt file, but {path.name} is none. Leave it out."
        )
    format_options = {"separator": separator, "decimal": decimal, "encoding": encoding}
    sheet = delimited.read(path, names_ends, header=header, columns=columns, **format_options)
    check_cut_text(sheet)
    lines: list[tuple[int, int, float, float]] = []
    if sheet.lines:
        if square := find_matrix(sheet, unit, header):
            return read_matrix(square)
        lines, n = read_links(sheet, n, renumber, names, bandwidth, latency, physical)
    elif n is None:
        raise ValueError(f"{path.name} contains no links. Expected one per line: source, target, latency, bandwidth.")
    check_memory(
        f"The links between {n} workers of {path}",
        64 * n * n,
        "Use fewer workers, or set renumber=True if the ids have gaps",
    )
    sheet.report()
    latencies, rates = torch.full((2, n, n), math.inf, dtype=torch.float64)
    latencies.fill_diagonal_(0.0)
    for flip in (True, False) if both_ways else (False,):
        for i, j, seconds, rate in lines:
            pair = (j, i) if flip else (i, j)
            latencies[pair] = seconds
            rates[pair] = rate
    return Links(latencies, rates, nic=nic)


def _float_or_array(value: object) -> float | np.ndarray:
    values = floats("a table", value)
    return values if values.ndim else float(values)
