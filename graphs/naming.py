"""Gives the built-in graphs and schedules the `name` under which tables and legends show them."""

from collections.abc import Callable
from functools import wraps
from typing import Any

from graphs.hints import refuse_unknown_keywords
from graphs.properties import lists_rounds
from graphs.signatures import read_signature

_UNNAMED = ("n", "dimension", "tries", "allow_disconnected")  # without its size, a family is one row across n
_KEYWORD_HINTS = {"weight|mixing": "A rule makes the weights of a graph, as in graphs.metropolis(graphs.ring(8))."}


class Named:
    """A base class of graphs and schedules. The name is no field, so equality ignores it and `dataclasses.replace` drops it."""

    _given_name = ""

    @property
    def name(self) -> str:
        """The name in tables and legends, such as "ring" or "torus 4×4". It is empty for a graph that you build or edit."""
        return self._given_name


def with_name[G](graph: G, name: str) -> G:
    """Return a shallow copy with this name. Unlike `copy.copy`, it keeps the matrices that a schedule has cached."""
    copy: Any = object.__new__(type(graph))
    vars(copy).update(vars(graph), _given_name=name)
    return copy


def named[**P, G](build: Callable[P, G]) -> Callable[P, G]:
    """Name a function's graphs after it and the given arguments, as in "torus 4×4" or "matchings(ring) seed=1"."""
    signature = read_signature(build)

    @wraps(build)
    def build_named(*args: P.args, **kwargs: P.kwargs) -> G:
        refuse_unknown_keywords(build.__name__, build, kwargs, lambda _: _KEYWORD_HINTS)
        graph = build(*args, **kwargs)
        name = build.__name__
        words = []
        for key, value in signature.bind(*args, **kwargs).arguments.items():
            is_unset = isinstance(value, bool | None) and value is signature.parameters[key].default
            if key in ("topology", "schedule"):
                name += f"({name_graph(value)})"
            elif key == "sides":
                if len(value) > 1:  # a single number is n
                    words.append("×".join(map(_format_argument, value)))
            elif key == "name":  # of a real network
                name = value
            elif key not in _UNNAMED and not is_unset:
                words.append(f"{key}={_format_argument(value)}")
        return with_name(graph, " ".join([name, *words]))

    return build_named


def _format_argument(value: Any) -> str:
    if hasattr(value, "tolist"):
        value = value.tolist()
    if isinstance(value, list | tuple | range):
        return ",".join(map(_format_argument, value[:8])) + (",…" if len(value) > 8 else "")
    return f"{value:g}" if isinstance(value, float) else str(value)


def name_graph(graph: Any) -> str:
    """Return the name of a graph, a schedule or a mixing matrix, or a short description if it has none."""
    if isinstance(name := getattr(graph, "name", None), str) and name:
        return name
    if hasattr(graph, "number_of_edges"):  # NetworkX
        return f"graph of {len(graph)} nodes, {graph.number_of_edges()} edges"
    if hasattr(graph, "messages"):
        return f"graph of {graph.n} nodes, {graph.messages // (1 if graph.directed else 2)} edges"
    if hasattr(graph, "edge_index"):  # PyG
        return f"graph of {graph.num_nodes} nodes"
    return "schedule" if hasattr(graph, "period") or getattr(graph, "ndim", 2) == 3 or lists_rounds(graph) else "matrix"
