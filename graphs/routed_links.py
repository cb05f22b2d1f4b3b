"""Links over a physical network, whose lines are shared by all messages that cross them."""

import math
import os
import reprlib
import warnings
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch

from graphs.io.graph_formats import MAP_SUFFIXES, find_suffix, read_network
from graphs.io.maps import Map, get_map
from graphs.limits import check_memory
from graphs.lines import PACKET, Lines
from graphs.links import FIBRE, Links, table
from graphs.numbers import floats
from graphs.topology import Topology

__all__ = ["RoutedLinks", "routed"]


@dataclass(frozen=True)
class RoutedLinks(Links):
    """The result of `routed`. Its tables hold the latency and the least rate of each path.

    Attributes:
        lines: the physical lines, and the paths over them.
    """

    lines: Lines = field(kw_only=True)

    def message(self, source: int, target: int, bytes: float) -> float:
        """Seconds from sending a message of this size until it has arrived, alone on the network."""
        seconds = super().message(source, target, bytes)
        if source == target or seconds == math.inf:
            return seconds
        rates = self.lines.bandwidth[self.lines.route(source, target)]
        return seconds + min(bytes, PACKET) * float((1 / rates).sum() - 1 / rates.min())

    def over(self, lines: Lines) -> "RoutedLinks":
        """The same hosts, joined by other lines."""
        latency, bandwidth = torch.from_numpy(lines.paths.latency), torch.from_numpy(lines.paths.bandwidth)
        return replace(self, latency=latency, bandwidth=bandwidth, lines=lines)

    def scaled(self, latency: float = 1.0, bandwidth: float = 1.0) -> "RoutedLinks":
        """The links whose lines have so many times the latency and the rate."""
        lines = self.lines
        return self.over(replace(lines, latency=latency * lines.latency, bandwidth=bandwidth * lines.bandwidth))

    def without(self, cut: Collection[tuple[int, int]]) -> "RoutedLinks":
        """The links whose messages go round the lines between these pairs of sites."""
        if not any(self.lines.joins(*pair) for pair in cut):
            return self
        return self.over(self.lines.without(cut))


def routed(
    topology: Topology | str | os.PathLike, bandwidth: Any = None, latency: Any = None, **file_options: Any
) -> RoutedLinks:
    """The links of a physical network with one worker at each site.

    A message follows the path of least latency (see `graphs.lines.Lines` for ties), and is forwarded in packets of
    P = 1,500 bytes. Alone on h lines of latency ℓ and rate B, a message of M ≥ P bytes takes

    .. math:: h ℓ + M / B + (h − 1) P / B

    seconds. On the simulated clocks, all messages in flight share each line that they cross. The two directions of a line are
    independent.

    Args:
        topology: the network, whose edges are the lines; a map in GML or GraphML; or a file of lines, as for
            `graphs.links.table`.
        bandwidth: bytes per second (12.5e6 is 100 Mbit/s). One number for all lines; a dict by pairs of sites, which stands for
            both directions unless it has both; a table (n, n); or one number for each column of `edge_index`. With a file
            of lines, one number, and only if the file has no rates. With a map, the rate of the cables that state none.
        latency: seconds one way, in the same forms. By default, the time of light in glass for the kilometres of a real
            network, and 0 for a graph without lengths.
        file_options: of `graphs.links.table`, such as `columns` or `names`. A map takes `n`, `names`, `encoding` and
            `rate_unit`, the unit of capacities that state none, such as "Mbit/s".

    The rates of a map's parallel cables add up. A line whose length or rate the map does not state gets the median of the
    others, with a warning.

    >>> import graphs
    >>> links = routed(graphs.path(3), bandwidth={(0, 1): 1e6, (1, 2): 5e5}, latency=0.01)
    >>> links.lines.path(0, 2), round(links.message(0, 2, 1e6), 4)
    ([0, 1, 2], 2.0215)
    """
    links, assumed = build_links(topology, bandwidth, latency, file_options)
    if assumed.doubts:
        warnings.warn(" ".join(assumed.doubts), stacklevel=2)
    return links


class Assumed(NamedTuple):
    """What the network does not state itself.

    Attributes:
        latencies, rates: for how many lines an option, a default or a median stands in. Each direction counts.
        doubts: sentences on what was assumed for a map without being asked for.
    """

    latencies: int
    rates: int
    doubts: list[str]


def build_links(
    topology: Topology | str | os.PathLike,
    bandwidth: Any,
    latency: Any,
    file_options: dict[str, Any],
    *,
    default_rate: float | None = None,
    prefix: str = "",
) -> tuple[RoutedLinks, Assumed]:
    """The links of `routed`, and what was assumed for them.

    Args:
        default_rate: for a map without any rates, if there is no `bandwidth`.
        prefix: what stands before the names of options in messages.
    """
    is_latency_given, is_rate_given = latency is not None, bandwidth is not None
    is_map_file = isinstance(topology, str | os.PathLike) and find_suffix(Path(topology)) in MAP_SUFFIXES
    if isinstance(topology, str | os.PathLike):
        if is_map_file:
            topology = _read_map(Path(topology).expanduser(), file_options, prefix)
        else:
            topology, bandwidth, latency = _read_lines(topology, bandwidth, latency, file_options)
    elif not isinstance(topology, Topology):
        raise ValueError(
            f"topology is {reprlib.repr(topology)}. It is the physical network. Give a graph, such as graphs.geant(2012), or the "
            "path of a file of lines."
        )
    elif file_options:
        raise ValueError(
            f"routed got {', '.join(file_options)} with a graph, for which it takes only bandwidth and latency. Leave it out."
        )
    _require_one_piece(topology)
    n = topology.n
    check_memory(f"The paths between {n} sites", 128 * n * n, "Use fewer")
    found, doubts = get_map(topology), []
    latencies, rates_assumed = topology.messages * is_latency_given, topology.messages * is_rate_given
    if latency is None and found is not None:
        latency, latencies = _find_latencies(topology, found, doubts, prefix)
    elif latency is None and topology.lengths is None:
        latency, latencies = 0.0, topology.messages
    elif latency is None and topology.lengths is not None:
        latency = topology.lengths / FIBRE
    if found is not None and (is_map_file or bandwidth is None):
        if bandwidth is None and not found.has_rates and not found.without_unit:
            bandwidth = default_rate
        bandwidth, rates_assumed = _find_rates(topology, found, bandwidth, doubts, prefix)
    if bandwidth is None:
        raise ValueError("The lines have no rate. Give bandwidth in bytes per second, such as 12.5e6 for 100 Mbit/s.")
    seconds, rates = _by_line("latency", latency, topology), _by_line("bandwidth", bandwidth, topology)
    _require("latency", seconds, (seconds >= 0) & (seconds < math.inf), "finite seconds of at least 0", topology)
    _require("bandwidth", rates, rates > 0, "a rate above 0, in bytes per second", topology)
    source, target = topology.edge_index.numpy()
    lines = Lines(n, source, target, seconds, rates)
    return RoutedLinks(underlay=topology, lines=lines).over(lines), Assumed(latencies, rates_assumed, doubts)


def _read_map(path: Path, options: dict[str, Any], prefix: str) -> Topology:
    if unknown := sorted(options.keys() - {"n", "names", "encoding", "rate_unit"}):
        raise ValueError(
            f"{prefix}{unknown[0]} is no option of a map such as {path.name}. A map takes n, names, encoding and rate_unit. "
            "Leave it out."
        )
    return read_network(path, **options)


def _find_latencies(topology: Topology, found: Map, doubts: list[str], prefix: str) -> tuple[np.ndarray, int]:
    """(E,) the seconds of a map's lines, and how many are assumed."""
    km = np.array([found.lines[i, j].km for i, j in topology.edge_index.T.tolist()])
    is_unknown, remedy = np.isnan(km), f"The option {prefix}latency gives all links the same latency."
    if is_unknown.any() and is_unknown.all():
        km[:] = 0.0
        doubts.append(
            f"{found.path.name} has neither lengths nor geographic coordinates, so no link has a latency. {remedy}"
        )
    elif is_unknown.any():
        km[is_unknown] = median = np.median(km[~is_unknown])
        doubts.append(
            f"The lines whose length {found.path.name} does not give have the median latency of the others, "
            f"{1e3 * median / FIBRE:.3g} ms. {remedy}"
        )
    if found.is_planar:
        doubts.append(
            f"The coordinates in {found.path.name} are not degrees, so its distances may not be kilometres. {remedy}"
        )
    return km / FIBRE, int(is_unknown.sum())


def _find_rates(
    topology: Topology, found: Map, bandwidth: Any, doubts: list[str], prefix: str
) -> tuple[np.ndarray | None, int]:
    """(E,) the bytes per second of a map's lines, and how many are assumed. None if there is nothing to go by."""
    cables = [np.array(found.lines[i, j].rates) for i, j in topology.edge_index.T.tolist()]
    unknown = np.array([np.isnan(rates).sum() for rates in cables])
    if bandwidth is None and found.without_unit is not None and not found.has_rates:
        raise ValueError(
            f"{found.path.name} gives the {found.without_unit} of its lines without a unit. Give the map by its path with the "
            f"unit, as in {'+' * bool(prefix)}{prefix}rate_unit='Mbit/s', or give {prefix}bandwidth in bytes per second."
        )
    if bandwidth is None and not found.has_rates:
        return None, 0
    if bandwidth is None:
        bandwidth = np.nanmedian(np.concatenate(cables))
        if unknown.any():
            doubts.append(
                f"The cables whose speed {found.path.name} does not give have the median rate of the others, "
                f"{8e-6 * bandwidth:g} Mbit/s. The option {prefix}bandwidth gives them another rate."
            )
    elif len(cables) and not unknown.any():
        doubts.append(f"{found.path.name} gives the speed of every line, so {prefix}bandwidth has no effect.")
    given = _by_line("bandwidth", bandwidth, topology)
    rates = [np.where(np.isnan(own), rate, own).sum() for own, rate in zip(cables, given)]
    return np.array(rates), int((unknown > 0).sum())


def _read_lines(
    path: str | os.PathLike, bandwidth: Any, latency: Any, options: dict[str, Any]
) -> tuple[Topology, np.ndarray, np.ndarray]:
    """The graph of a file of lines, and tables (n, n) of their rates and latencies."""
    seconds, rates = table(os.fspath(path), bandwidth=bandwidth, latency=latency, **options | {"physical": True}).tables
    is_line = np.isfinite(seconds) & ~np.eye(len(seconds), dtype=bool)
    return Topology(len(seconds), torch.from_numpy(np.argwhere(is_line).T)), rates, seconds


def _require_one_piece(topology: Topology) -> None:
    if topology.connected:
        return
    first, second = (_name_site(topology, part[0]) for part in topology.components[:2])
    raise ValueError(
        f"The network is in {len(topology.components)} pieces: no lines lead from site {first} to {second} and back. Messages "
        "travel over lines alone. Add a line between the pieces."
    )


def _by_line(name: str, value: Any, topology: Topology) -> np.ndarray:
    """(E,) a number for each line, from any form that `routed` takes."""
    if isinstance(value, Mapping):
        return _from_pairs(name, value, topology)
    n, count = topology.n, topology.messages
    if isinstance(value, bool | str):
        raise ValueError(f"{name} is {value!r}. It must be a number, without a unit or quotes.")
    values = floats(name, value)
    if values.shape == (n, n):
        return values[tuple(topology.edge_index.numpy())]
    if values.shape not in ((), (count,)):
        raise ValueError(
            f"{name} has shape {values.shape}, and the network has {n} sites and {count} directions of lines. Give one number, "
            f"a dict by pairs of sites, a table ({n}, {n}), or {count} numbers in the order of edge_index."
        )
    return np.broadcast_to(values, count).copy()


def _from_pairs(name: str, values: Mapping[Any, Any], topology: Topology) -> np.ndarray:
    """(E,) from a dict whose keys are pairs of the sites' numbers or names; NaN for a line that it lacks."""
    numbers = {site: number for number, site in enumerate(topology.names or ())}
    lines = [(i, j) for i, j in topology.edge_index.T.tolist()]
    known, given = set(lines), {}
    for key, value in values.items():
        pair = tuple(numbers.get(site, site) for site in key) if isinstance(key, tuple) else ()
        if pair not in known and pair[::-1] not in known:
            raise ValueError(f"{name} names {key!r}, which is no line of the network. Give pairs such as {lines[:1]}.")
        given[pair] = value
    found = floats(name, [given.get((i, j), given.get((j, i), math.nan)) for i, j in lines])
    if found.ndim != 1:
        raise ValueError(f"{name} is {reprlib.repr(values)}. Give one number for each pair of sites.")
    return found


def _require(name: str, values: np.ndarray, is_valid: np.ndarray, rule: str, topology: Topology) -> None:
    if is_valid.all():
        return
    line = int(is_valid.argmin())
    source, target = (_name_site(topology, site) for site in topology.edge_index[:, line].tolist())
    has = f"no {name}" if math.isnan(values[line]) else f"a {name} of {values[line]:g}"
    raise ValueError(f"The line from site {source} to {target} has {has}. Give every line {rule}.")


def _name_site(topology: Topology, site: int) -> str:
    return str(site) if topology.names is None else f"{site} ({topology.names[site]})"
