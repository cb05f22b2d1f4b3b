"""The lengths and speeds of the physical links ("lines") in a map: a GML or GraphML file, as from the Topology Zoo or SNDlib.

A map often states them for only some lines. A `Topology` has lengths for all edges or for none, so a `Map` keeps the rest.

- The length of a link is the first of these that the map gives: `length` in km, the great-circle distance between the sites'
  coordinates, and `dist` or `distance` in km. A link without any gets the median of the other links.
- Its bandwidth is `LinkSpeedRaw` in bit/s, or else `LinkSpeed`, `capacity` or `bandwidth` with a unit. A link without any gets
  `cost.links.bandwidth` if that is set, and otherwise the median of the other links.
- The latency of a link is the time that light needs for its length in optical fibre. If a map has no lengths at all, its links
  have no latency. To give all links the same latency instead, set `cost.links.latency` in seconds.
- If a map has no bandwidths at all, the command assumes 100 Mbit/s.
- The capacities in SNDlib have no fixed unit, so you must give one, as in `+cost.links.rate_unit=Mbit/s`. The free text in the
  attribute `LinkLabel` is not read.
- If a map has parallel cables between two sites, their bandwidths add up. In a file of links, by contrast, a repeated link
  counts only once, and `cost=routed` prints a warning.
- A node with the attribute `hyperedge 1` is a junction of cables, and gets no worker. The junction is replaced by a direct link
  between each pair of its neighbours, so the simulation does not show their traffic competing for the cables to the junction.
  If `n` includes the junctions, as it does with `topology=file`, they are treated as ordinary sites.
"""

import contextlib
import math
import re
from collections.abc import Mapping, Sequence
from itertools import permutations
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor

from graphs.delimited import fold
from graphs.delimited.units import RATE, parse_name, split_cell
from graphs.topology import Topology

EARTH_RADIUS = 6371.0  # km
_KILOMETRES = ("length", "length_km", "distance_km", "km")
_DISTANCES = ("dist", "distance")  # their unit is uncertain, so coordinates take precedence
_COORDINATES = (("longitude", "latitude"), ("lon", "lat"), ("lng", "lat"), ("long", "lat"))
_RATE_NAME = re.compile(r"(link|preinstalled(module)?)?((capacity|bandwidth|speed|bw|rate).*|cap)")

Attributes = Mapping[str, Any]


class Line(NamedTuple):
    """The cables from one site to another.

    Attributes:
        km: their length; NaN if the map does not state it.
        rates: the bytes per second of each parallel cable; NaN where the map does not state it.
    """

    km: float
    rates: tuple[float, ...]


class Map(NamedTuple):
    """The lengths and speeds that a GML or GraphML file states for its physical links.

    Attributes:
        lines: the physical links by (source, target). An undirected edge has an entry for each direction.
        junctions: the nodes that only join lines (`hyperedge 1` in the Topology Zoo).
        without_unit: the name of an attribute that holds rates in an unknown unit, if there is one.
        is_planar: whether lengths come from `dist`, and the coordinates are not degrees.
    """

    path: Path
    lines: dict[tuple[int, int], Line]
    junctions: tuple[int, ...]
    without_unit: str | None
    is_planar: bool

    @property
    def has_rates(self) -> bool:
        """Whether the map states the data rate of at least one cable."""
        return any(rate > 0 for line in self.lines.values() for rate in line.rates)


def get_map(topology: Topology) -> Map | None:
    """Return the map from which the topology was read, or None. Topologies derived from it do not inherit the map."""
    return vars(topology).get("_map")


def attach_map(topology: Topology, map: Map) -> Topology:
    """Store `map` on the topology for `get_map`, and return the topology."""
    vars(topology)["_map"] = map
    return topology


def read_map(path: Path, graph: Any, order: Sequence[Any], places: Tensor, rate_unit: str | None = None) -> Map:
    """Extract the length and data rates of each physical link from a networkx graph.

    `order` lists the nodes by site index, and `places` are their coordinates from `read_places`.
    """
    if rate_unit is not None and RATE.get(f"{rate_unit}") is None:
        raise ValueError(f"rate_unit must be a unit of data rate, such as {RATE.examples}, got {rate_unit!r}")
    number = {node: rank for rank, node in enumerate(order)}
    edges = [(number[a], number[b], data) for a, b, data in graph.edges(data=True) if a != b]
    ends = torch.tensor([edge[:2] for edge in edges], dtype=torch.int64).reshape(-1, 2)
    lines: dict[tuple[int, int], Line] = {}
    without_unit = None
    uses_distances = False
    for (a, b, data), great_circle_km in zip(edges, _great_circle(*places[ends.T]).tolist()):
        lowered = _lowercase_keys(data)
        km = _first_not_nan(*(_to_float(lowered.get(key)) for key in _KILOMETRES), great_circle_km)
        if math.isnan(km):
            km = _first_not_nan(*(_to_float(lowered.get(key)) for key in _DISTANCES))
            if not 0 <= km < math.inf:
                km = math.nan
            uses_distances |= km >= 0
        rate, unitless_name = _read_rate(data, rate_unit)
        without_unit = without_unit or unitless_name
        directions = [(a, b)] if graph.is_directed() else [(a, b), (b, a)]
        for pair in directions:
            parallel = lines.get(pair, Line(math.nan, ()))
            lines[pair] = Line(_first_not_nan(parallel.km, km), (*parallel.rates, rate))
    nodes = [_lowercase_keys(graph.nodes[node]) for node in order]
    junctions = tuple(k for k, node in enumerate(nodes) if _to_float(node.get("hyperedge")) == 1)
    is_planar = uses_distances and any(map(_has_planar_coordinates, nodes))
    return Map(path, lines, junctions, without_unit, is_planar)


def read_places(graph: Any, order: Sequence[Any]) -> Tensor:
    """Return (n, 2) longitudes and latitudes in degrees: NaN for a node without them, and for all if some are not degrees."""
    nodes = [_lowercase_keys(graph.nodes[node]) for node in order]
    if any(map(_has_planar_coordinates, nodes)):
        return torch.full((len(nodes), 2), math.nan, dtype=torch.float64)
    return torch.tensor([_read_coordinates(node) for node in nodes], dtype=torch.float64)


def remove_junctions(map: Map, places: Tensor) -> Map:
    """Replace the links of each junction node with direct links between its neighbours. The nodes keep their indices."""
    lines = dict(map.lines)
    for junction in map.junctions:
        legs = {pair: lines.pop(pair) for pair in list(lines) if junction in pair}
        neighbours = sorted({site for pair in legs for site in pair} - {junction})
        for a, b in permutations(neighbours, 2):
            if (a, junction) in legs and (junction, b) in legs and (a, b) not in lines:
                first, second = legs[a, junction], legs[junction, b]
                km = _first_not_nan(first.km + second.km, float(_great_circle(places[[a]], places[[b]])))
                rates = [total for total in (sum(first.rates), sum(second.rates)) if total > 0]
                lines[a, b] = Line(km, (min(rates, default=math.nan),))
    return map._replace(lines=lines)


def _read_rate(data: Attributes, rate_unit: str | None) -> tuple[float, str | None]:
    """Return an edge's data rate in bytes per second or NaN, and the name of a rate attribute with an unknown unit or None."""
    lowered = _lowercase_keys(data)
    unitless_name = None
    if (raw := _to_float(lowered.get("linkspeedraw"))) > 0:
        return raw / 8, None
    for name, value in data.items():  # not in lower case, as the case of a unit tells bits from bytes
        if not _RATE_NAME.fullmatch(fold(name)):
            continue
        number, unit = split_cell(str(value))
        if fold(name) == "linkspeed" and not unit and "linkspeedunits" in lowered:
            unit = f"{lowered['linkspeedunits']}bit/s"
        unit = unit or parse_name(name, RATE).unit or rate_unit or ""
        if _to_float(number) > 0:  # SNDlib gives a capacity of 0 to a line that has yet to be built
            if (factor := RATE.get(unit)) is not None:
                return float(number) * factor, None
            unitless_name = unitless_name or name
    return math.nan, unitless_name


def _lowercase_keys(data: Attributes) -> Attributes:
    return {name.lower(): value for name, value in data.items()}


def _to_float(value: Any) -> float:
    with contextlib.suppress(TypeError, ValueError):
        return float(value)
    return math.nan


def _first_not_nan(*values: float) -> float:
    return next((value for value in values if not math.isnan(value)), math.nan)


def _read_coordinates(node: Attributes) -> tuple[float, float]:
    for east, north in _COORDINATES:
        place = _to_float(node.get(east)), _to_float(node.get(north))
        if not math.isnan(sum(place)):
            return place
    return math.nan, math.nan


def _has_planar_coordinates(node: Attributes) -> bool:
    east, north = _read_coordinates(node)
    return abs(east) > 360 or abs(north) > 90


def _great_circle(a: Tensor, b: Tensor) -> Tensor:
    """Return the (E,) distances in km between (E, 2) longitudes and latitudes, by the haversine formula."""
    a, b = a.deg2rad(), b.deg2rad()
    east, north = ((b - a) / 2).sin().square().T
    return 2 * EARTH_RADIUS * (north + a[:, 1].cos() * b[:, 1].cos() * east).clamp(max=1).sqrt().asin()
