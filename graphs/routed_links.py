"""Routing over a physical network, whose links ("lines") are shared by all messages that cross them."""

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

from graphs.io.convert import as_topology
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
    """Links over a physical network, as built by `routed`. The tables hold each path's latency and bottleneck bandwidth.

    Attributes:
        lines: the physical lines, and the paths over them.
    """

    lines: Lines = field(kw_only=True)

    def message(self, source: int, target: int, bytes: float) -> float:
        """Return the seconds that a message of `bytes` takes from `source` to `target` on an otherwise idle network."""
        seconds = super().message(source, target, bytes)
        if source == target or seconds == math.inf:
            return seconds
        rates = self.lines.bandwidth[self.lines.route(source, target)]
        return seconds + min(bytes, PACKET) * float((1 / rates).sum() - 1 / rates.min())

    def over(self, lines: Lines) -> "RoutedLinks":
        """Return a copy that routes between the same hosts over the physical links `lines`."""
        latency = torch.from_numpy(lines.paths.latency)
        bandwidth = torch.from_numpy(lines.paths.bandwidth)
        return replace(self, latency=latency, bandwidth=bandwidth, lines=lines)

    def scaled(self, latency: float = 1.0, bandwidth: float = 1.0) -> "RoutedLinks":
        """Return a copy in which every physical link's latency and bandwidth are multiplied by these factors."""
        lines = self.lines
        return self.over(replace(lines, latency=latency * lines.latency, bandwidth=bandwidth * lines.bandwidth))

    def without(self, cut: Collection[tuple[int, int]]) -> "RoutedLinks":
        """Return links that are rerouted to avoid the physical links between the pairs of sites in `cut`."""
        if not any(self.lines.joins(*pair) for pair in cut):
            return self
        return self.over(self.lines.without(cut))


def routed(
    topology: Topology | str | os.PathLike, bandwidth: Any = None, latency: Any = None, **file_options: Any
) -> RoutedLinks:
    """Build the links between workers at the sites of a physical network, whose physical links ("lines") they share.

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
            of lines, one number, and only if the file has no rates. With a map, it applies to the cables without a rate.
        latency: seconds one way, in the same forms. By default, the length of each link divided by the speed of light in
            fibre, or 0 for a graph without lengths.
        file_options: passed to `graphs.links.table`, such as `columns` or `names`. A map takes `n`, `names`, `encoding` and
            `rate_unit`, the unit for capacities without one, such as "Mbit/s".

    In a map, a line's length is its `length` in km, or else the distance between its sites' coordinates, or else `dist` or
    `distance`. Its rate is `LinkSpeedRaw`, `LinkSpeed`, `capacity` or `bandwidth`.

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
    """A summary of the latencies and bandwidths that did not come from the network's description.

    Attributes:
        latencies, rates: the number of lines whose value comes from an option, a default or a median. Each direction counts.
        doubts: warnings about assumptions that were made for a map without the user asking for them.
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
    """Build the links of `routed`, and return them with a summary of the assumed values instead of warning about these.

    Args:
        default_rate: the bandwidth for a map that states none, if `bandwidth` is None.
        prefix: prepended to the names of options in messages.
    """
    topology = as_topology(topology)
    is_latency_given = latency is not None
    is_rate_given = bandwidth is not None
    is_map_file = isinstance(topology, str | os.PathLike) and find_suffix(Path(topology)) in MAP_SUFFIXES
    if isinstance(topology, str | os.PathLike):
        if is_map_file:
            topology = _read_map(Path(topology).expanduser(), file_options, prefix)
        else:
            topology, bandwidth, latency = _read_lines(topology, bandwidth, latency, file_options)
    elif not isinstance(topology, Topology):
        raise ValueError(
            "topology must be a graph, such as graphs.geant(2012), or the path of a file with the physical network, got "
            f"{reprlib.repr(topology)}"
        )
    elif file_options:
        raise ValueError(
            f"routed takes only bandwidth and latency when topology is a graph, got {', '.join(file_options)}"
        )
    _check_connected(topology)
    n = topology.n
    check_memory(f"The paths between {n} sites", 128 * n * n, "Use fewer sites")
    network_map = get_map(topology)
    doubts: list[str] = []
    latencies_assumed = topology.messages if is_latency_given else 0
    rates_assumed = topology.messages if is_rate_given else 0
    if latency is None and network_map is not None:
        latency, latencies_assumed = _find_latencies(topology, network_map, doubts, prefix)
    elif latency is None and topology.lengths is None:
        latency = 0.0
        latencies_assumed = topology.messages
    elif latency is None and topology.lengths is not None:
        latency = topology.lengths / FIBRE
    if network_map is not None and (is_map_file or bandwidth is None):
        if bandwidth is None and not network_map.has_rates and not network_map.without_unit:
            bandwidth = default_rate
        bandwidth, rates_assumed = _find_rates(topology, network_map, bandwidth, doubts, prefix)
    if bandwidth is None:
        raise ValueError(
            "The bandwidth of the network's links is unknown. Set bandwidth in bytes per second, such as 12.5e6 for 100 Mbit/s."
        )
    seconds = _values_per_line("latency", latency, topology)
    rates = _values_per_line("bandwidth", bandwidth, topology)
    _check_line_values(
        "latency", seconds, (seconds >= 0) & (seconds < math.inf), "a finite latency >= 0, in seconds", topology
    )
    _check_line_values("bandwidth", rates, rates > 0, "a positive bandwidth, in bytes per second", topology)
    source, target = topology.edge_index.numpy()
    lines = Lines(n, source, target, seconds, rates)
    return RoutedLinks(underlay=topology, lines=lines).over(lines), Assumed(latencies_assumed, rates_assumed, doubts)


def _read_map(path: Path, options: dict[str, Any], prefix: str) -> Topology:
    if unknown := sorted(options.keys() - {"n", "names", "encoding", "rate_unit"}):
        raise ValueError(
            f"{prefix}{unknown[0]} does not apply to a GML or GraphML map such as {path.name}. A map takes n, names, "
            "encoding and rate_unit."
        )
    return read_network(path, **options)


def _find_latencies(topology: Topology, network_map: Map, doubts: list[str], prefix: str) -> tuple[np.ndarray, int]:
    """Return the (E,) latencies of a map's links in seconds, and how many are assumed. Append warnings to `doubts`."""
    km = np.array([network_map.lines[i, j].km for i, j in topology.edge_index.T.tolist()])
    is_unknown = np.isnan(km)
    remedy = f"The option {prefix}latency gives all links the same latency."
    if is_unknown.any() and is_unknown.all():
        km[:] = 0.0
        doubts.append(
            f"{network_map.path.name} has neither lengths nor geographic coordinates, so all latencies are 0. {remedy}"
        )
    elif is_unknown.any():
        median = np.median(km[~is_unknown])
        km[is_unknown] = median
        doubts.append(
            f"Some links in {network_map.path.name} have no length. They get the median latency of the others, "
            f"{1e3 * median / FIBRE:.3g} ms. {remedy}"
        )
    if network_map.is_planar:
        doubts.append(
            f"The coordinates in {network_map.path.name} are not degrees, so its distances may not be kilometres. {remedy}"
        )
    return km / FIBRE, int(is_unknown.sum())


def _find_rates(
    topology: Topology, network_map: Map, bandwidth: Any, doubts: list[str], prefix: str
) -> tuple[np.ndarray | None, int]:
    """Return the (E,) bandwidths of a map's links in bytes per second, and how many are assumed. Append warnings to `doubts`.

    The bandwidths are None if neither the map nor `bandwidth` provides any.
    """
    cables = [np.array(network_map.lines[i, j].rates) for i, j in topology.edge_index.T.tolist()]
    unknown = np.array([np.isnan(rates).sum() for rates in cables])
    if bandwidth is None and network_map.without_unit is not None and not network_map.has_rates:
        raise ValueError(
            f"{network_map.path.name} gives the {network_map.without_unit} of its links without a unit. Pass the map's path "
            f"together with a unit, as in {'+' * bool(prefix)}{prefix}rate_unit='Mbit/s', or set {prefix}bandwidth in bytes "
            "per second."
        )
    if bandwidth is None and not network_map.has_rates:
        return None, 0
    if bandwidth is None:
        bandwidth = np.nanmedian(np.concatenate(cables))
        if unknown.any():
            doubts.append(
                f"Some cables in {network_map.path.name} have no data rate. They get the median rate of the others, "
                f"{8e-6 * bandwidth:g} Mbit/s. The option {prefix}bandwidth gives them another rate."
            )
    elif len(cables) and not unknown.any():
        doubts.append(f"{network_map.path.name} gives the speed of every link, so {prefix}bandwidth has no effect.")
    fallback_rates = _values_per_line("bandwidth", bandwidth, topology)
    rates = [np.where(np.isnan(stated), fallback, stated).sum() for stated, fallback in zip(cables, fallback_rates)]
    return np.array(rates), int((unknown > 0).sum())


def _read_lines(
    path: str | os.PathLike, bandwidth: Any, latency: Any, options: dict[str, Any]
) -> tuple[Topology, np.ndarray, np.ndarray]:
    """Read a table of physical links, and return their graph with (n, n) tables of bandwidths and latencies."""
    seconds, rates = table(os.fspath(path), bandwidth=bandwidth, latency=latency, **options | {"physical": True}).tables
    is_line = np.isfinite(seconds) & ~np.eye(len(seconds), dtype=bool)
    return Topology(len(seconds), torch.from_numpy(np.argwhere(is_line).T)), rates, seconds


def _check_connected(topology: Topology) -> None:
    if topology.connected:
        return
    first, second = (_name_site(topology, part[0]) for part in topology.components[:2])
    raise ValueError(
        f"The network must be connected, but has {len(topology.components)} components: there is no path from site {first} "
        f"to {second} and back. Add a link between the components."
    )


def _values_per_line(name: str, value: Any, topology: Topology) -> np.ndarray:
    """Convert a latency or bandwidth in any form that `routed` accepts to an (E,) array with one value per physical link."""
    if isinstance(value, Mapping):
        return _values_from_pairs(name, value, topology)
    n = topology.n
    count = topology.messages
    if isinstance(value, bool | str):
        raise ValueError(f"{name} must be a number, without a unit or quotes, got {value!r}")
    values = floats(name, value)
    if values.shape == (n, n):
        return values[tuple(topology.edge_index.numpy())]
    if values.shape not in ((), (count,)):
        raise ValueError(
            f"{name} has shape {values.shape}, but the network has {n} sites and {count} directed links. Pass one number, a "
            f"dict keyed by pairs of sites, a ({n}, {n}) table, or {count} numbers in the order of edge_index."
        )
    return np.broadcast_to(values, count).copy()


def _values_from_pairs(name: str, values: Mapping[Any, Any], topology: Topology) -> np.ndarray:
    """Convert a dict keyed by pairs of site indices or names to one value per physical link, with NaN for missing links."""
    index_of = {site: index for index, site in enumerate(topology.names or ())}
    lines = [(i, j) for i, j in topology.edge_index.T.tolist()]
    known = set(lines)
    value_of_pair = {}
    for key, value in values.items():
        pair = tuple(index_of.get(site, site) for site in key) if isinstance(key, tuple) else ()
        if pair not in known and pair[::-1] not in known:
            raise ValueError(
                f"{name} has the key {key!r}, which is not a link of the network. Use pairs such as {lines[:1]}."
            )
        value_of_pair[pair] = value
    per_line = floats(name, [value_of_pair.get((i, j), value_of_pair.get((j, i), math.nan)) for i, j in lines])
    if per_line.ndim != 1:
        raise ValueError(f"{name} must have one number for each pair of sites, got {reprlib.repr(values)}")
    return per_line


def _check_line_values(name: str, values: np.ndarray, is_valid: np.ndarray, rule: str, topology: Topology) -> None:
    if is_valid.all():
        return
    line = int(is_valid.argmin())
    source, target = (_name_site(topology, site) for site in topology.edge_index[:, line].tolist())
    problem = f"no {name}" if math.isnan(values[line]) else f"a {name} of {values[line]:g}"
    raise ValueError(f"The link from site {source} to {target} has {problem}. Every link needs {rule}.")


def _name_site(topology: Topology, site: int) -> str:
    return str(site) if topology.names is None else f"{site} ({topology.names[site]})"
