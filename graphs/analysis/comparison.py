"""Computes the table of properties that `graphs.compare` and `gossip-sgd graphs` show."""

import math
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any

from torch import Tensor

from graphs.analysis.predict import (
    contraction,
    effective_neighbours,
    kemeny_constant,
    mixing_time,
    needs_push_sum,
    stationary,
)
from graphs.analysis.spectral import extremes, gap
from graphs.io.convert import as_topology
from graphs.io.stored_weights import orient_by_weights
from graphs.mixing.fastest_weights import fdla
from graphs.mixing.given_weights import can_mix, given
from graphs.mixing.schedules import Schedule, as_schedule
from graphs.mixing.weights import best_constant, max_degree, metropolis, pull, push, sinkhorn, uniform
from graphs.naming import name_graph
from graphs.properties import entries
from graphs.topology import Topology

if TYPE_CHECKING:
    import pandas

_RULES: dict[str, Any] = {
    rule.__name__: rule for rule in (given, metropolis, max_degree, best_constant, fdla, sinkhorn, uniform, pull, push)
}
RULES = tuple(_RULES)


def compare(graphs: Iterable[Any] | Mapping[str, Any], weights: str | None = None) -> "pandas.DataFrame":
    """Return a DataFrame with a row of properties for each graph, schedule or mixing matrix. This needs pandas.

    The columns are those of `gossip-sgd graphs compare`. The first is "gap", 1 − |λ₂|. If a schedule changes its matrix, that is
    1 − `contraction`. For most random schedules it is only a lower bound, which the column "gap is" then says. A dict names the
    rows, and equal names are numbered. `weights` names the rule for the graphs, such as "fdla". By default, a graph's own weights
    are used if they can mix.

    >>> from graphs import ring, torus
    >>> compare([ring(16), torus(4, 4)])["gap"].round(3).to_dict()
    {'ring': 0.051, 'torus 4×4': 0.4}
    """
    try:
        import pandas
    except ImportError:
        raise ImportError("graphs.compare needs pandas. Run pip install '.[lab]' in the clone.") from None

    is_one_graph = any(hasattr(graphs, key) for key in ("edge_index", "nodes", "period"))
    if is_one_graph or getattr(graphs, "ndim", 3) != 3 or not isinstance(weights, str | None):
        raise TypeError("Pass the graphs as one list or dict, as in graphs.compare([graphs.ring(8), graphs.star(8)]).")
    if weights not in (None, *RULES):
        raise ValueError(f"Unknown weight rule weights={weights!r}. Choose from {', '.join(RULES)}.")
    rows: dict[str, dict[str, Any]] = {}
    for key, graph in graphs.items() if isinstance(graphs, Mapping) else ((None, each) for each in graphs):
        graph = as_topology(graph)
        name = first = name_graph(graph) if key is None else key
        count = 1
        while name in rows:
            count += 1
            name = f"{first} ({count})"
        rows[name] = sheet(graph if isinstance(graph, Topology) else as_schedule(graph), weights)
    # pandas prints a wide table without its middle columns.
    keys = [key for row in rows.values() for key in row]
    columns = dict.fromkeys(["gap", *(key for key in keys if key == "gap is"), *keys])
    return pandas.DataFrame(list(rows.values()), index=list(rows), columns=list(columns))


def default_rule(topology: Topology) -> str:
    """Return the default weight rule: "given" if the stored weights can mix, else "uniform" if directed, else "metropolis"."""
    if can_mix(topology):
        return "given"
    return "uniform" if topology.directed else "metropolis"


def mixing(graph: Topology | Schedule, rule: str | None = None) -> Schedule:
    """Turn a topology into a schedule with one of the weight `RULES`. A schedule is returned unchanged."""
    if isinstance(graph, Schedule):
        return graph
    return as_schedule(_RULES[rule or default_rule(graph)](graph))


def _count_messages(W: Tensor) -> int:
    rows, columns, _ = entries(W)
    return int((rows != columns).sum())


def sheet(graph: Topology | Schedule, rule: str | None = None) -> dict[str, Any]:
    """Compute the size and mixing properties of a schedule, or of a topology under the weight `rule`.

    The result can be written as JSON. Properties without a value are None.
    """
    row: dict[str, Any] = {"workers": graph.n}
    schedule = mixing(graph, rule)
    if isinstance(graph, Topology):
        row["messages a round"] = graph.messages
        degree = graph.in_degree
        if graph.weights is not None and (rule or default_rule(graph)) == "given":
            degree = orient_by_weights(graph, graph.weights)[1].bincount(minlength=graph.n)
        row["degree"] = [int(degree.min()), int(degree.max())]
        row["connected"] = graph.connected
        row["diameter"] = graph.diameter if graph.connected and graph.n <= 5000 else None
        if graph.lengths is not None:
            row["longest link, km"] = round(float(graph.lengths.max()), 1)
    else:
        row["messages a round"] = sum(_count_messages(graph(k)) for k in graph.rounds) / len(graph.rounds)
        row["connected"] = graph.contractive
        row["period"] = graph.period
        row["exact after"] = graph.exact_after
    if isinstance(graph, Topology) and (rule or graph.weights is not None):
        row["weight rule"] = rule or default_rule(graph)
    kinds = ("doubly_stochastic", "row_stochastic", "column_stochastic")
    row["weights"] = next((kind.replace("_", " ") for kind in kinds if getattr(schedule, kind)), "none")
    row["symmetric"] = schedule.symmetric
    row["contraction a round"] = contraction(schedule)
    row["gap"] = 1 - row["contraction a round"]
    if schedule.period is None and not needs_push_sum(schedule):
        row["gap is"] = "a lower bound"
    W = schedule(0) if schedule.period == 1 else None
    if W is not None:
        row["gap"] = gap(W)
        if schedule.symmetric:
            row["lambda 2"], row["lambda n"], row["dominant"] = extremes(W)
        row["rounds to 1e-3"] = None
        if schedule.symmetric or graph.n <= 1500:
            row["rounds to 1e-3"] = _finite_or_none(mixing_time(W, 1e-3, push_sum=True))
        if graph.n <= 1500:
            row["kemeny constant"] = _finite_or_none(kemeny_constant(W))
            for gamma in (0.0, 0.9, 0.99):
                neighbours = effective_neighbours(W, gamma) if schedule.row_stochastic else None
                row[f"effective neighbours, gamma {gamma:g}"] = neighbours
            if needs_push_sum(schedule) and schedule.contractive:
                limits = stationary(W)
                row["largest / smallest push-sum weight"] = _finite_or_none(float(limits.max() / limits.min()))
    return row


def _finite_or_none(value: float) -> float | None:
    return value if math.isfinite(value) else None
