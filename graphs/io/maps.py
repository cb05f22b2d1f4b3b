"""The lengths and speeds of the lines in a map: a GML or GraphML file such as those of the Topology Zoo and of SNDlib.

A map often states them for only some lines. A `Topology` has lengths for all edges or for none, so a `Map` keeps the rest.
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
_DISTANCES = ("dist", "distance")  # they have no certain unit, so coordinates come first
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
    """What a file says of its lines.

    Attributes:
        lines: by (source, target), with both directions of an undirected edge.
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
        """Whether it states the rate of any cable."""
        return any(rate > 0 for line in self.lines.values() for rate in line.rates)


def get_map(topology: Topology) -> Map | None:
    """The map from which a topology was read, if it was. A topology that is derived from it has none."""
    return vars(topology).get("_map")


def attach_map(topology: Topology, map: Map) -> Topology:
    """Let `get_map` find this map."""
    vars(topology)["_map"] = map
    return topology


def read_map(path: Path, graph: Any, order: Sequence[Any], places: Tensor, rate_unit: str | None = None) -> Map:
    """The lines of a networkx graph whose nodes have this order, and the `places` of `read_places`."""
    if rate_unit is not None and RATE.get(f"{rate_unit}") is None:
        raise ValueError(f"rate_unit={rate_unit!r} is no unit of a data rate. Give one such as {RATE.examples}.")
    number = {node: rank for rank, node in enumerate(order)}
    edges = [(number[a], number[b], data) for a, b, data in graph.edges(data=True) if a != b]
    ends = torch.tensor([edge[:2] for edge in edges], dtype=torch.int64).reshape(-1, 2)
    lines: dict[tuple[int, int], Line] = {}
    without_unit, uses_distances = None, False
    for (a, b, data), between in zip(edges, _great_circle(*places[ends.T]).tolist()):
        lowered = _lower(data)
        km = _first_known(*(_to_float(lowered.get(key)) for key in _KILOMETRES), between)
        if math.isnan(km):
            km = _first_known(*(_to_float(lowered.get(key)) for key in _DISTANCES))
            km = km if 0 <= km < math.inf else math.nan
            uses_distances |= km >= 0
        rate, unclear = _read_rate(data, rate_unit)
        without_unit = without_unit or unclear
        for pair in [(a, b)] if graph.is_directed() else [(a, b), (b, a)]:
            parallel = lines.get(pair, Line(math.nan, ()))
            lines[pair] = Line(_first_known(parallel.km, km), (*parallel.rates, rate))
    nodes = [_lower(graph.nodes[node]) for node in order]
    junctions = tuple(k for k, node in enumerate(nodes) if _to_float(node.get("hyperedge")) == 1)
    is_planar = uses_distances and any(map(_has_planar_coordinates, nodes))
    return Map(path, lines, junctions, without_unit, is_planar)


def read_places(graph: Any, order: Sequence[Any]) -> Tensor:
    """(n, 2) longitude and latitude in degrees; NaN for a node without them, and for all if some are not degrees."""
    nodes = [_lower(graph.nodes[node]) for node in order]
    if any(map(_has_planar_coordinates, nodes)):
        return torch.full((len(nodes), 2), math.nan, dtype=torch.float64)
    return torch.tensor([_read_place(node) for node in nodes], dtype=torch.float64)


def remove_junctions(map: Map, places: Tensor) -> Map:
    """The map in which the neighbours of each junction have lines of their own to each other. The nodes keep their numbers."""
    lines = dict(map.lines)
    for junction in map.junctions:
        legs = {pair: lines.pop(pair) for pair in list(lines) if junction in pair}
        neighbours = sorted({site for pair in legs for site in pair} - {junction})
        for a, b in permutations(neighbours, 2):
            if (a, junction) in legs and (junction, b) in legs and (a, b) not in lines:
                first, second = legs[a, junction], legs[junction, b]
                km = _first_known(first.km + second.km, float(_great_circle(places[[a]], places[[b]])))
                rates = [total for total in (sum(first.rates), sum(second.rates)) if total > 0]
                lines[a, b] = Line(km, (min(rates, default=math.nan),))
    return map._replace(lines=lines)


def _read_rate(data: Attributes, rate_unit: str | None) -> tuple[float, str | None]:
    """An edge's bytes per second, or NaN; and the name of an attribute that would give them if its unit were known."""
    lowered, unclear = _lower(data), None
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
            unclear = unclear or name
    return math.nan, unclear


def _lower(data: Attributes) -> Attributes:
    return {name.lower(): value for name, value in data.items()}


def _to_float(value: Any) -> float:
    with contextlib.suppress(TypeError, ValueError):
        return float(value)
    return math.nan


def _first_known(*values: float) -> float:
    return next((value for value in values if not math.isnan(value)), math.nan)


def _read_place(node: Attributes) -> tuple[float, float]:
    for east, north in _COORDINATES:
        place = _to_float(node.get(east)), _to_float(node.get(north))
        if not math.isnan(sum(place)):
            return place
    return math.nan, math.nan


def _has_planar_coordinates(node: Attributes) -> bool:
    east, north = _read_place(node)
    return abs(east) > 360 or abs(north) > 90


def _great_circle(a: Tensor, b: Tensor) -> Tensor:
    """(E,) kilometres between places (E, 2), by the haversine formula."""
    a, b = a.deg2rad(), b.deg2rad()
    east, north = ((b - a) / 2).sin().square().T
    return 2 * EARTH_RADIUS * (north + a[:, 1].cos() * b[:, 1].cos() * east).clamp(max=1).sqrt().asin()
