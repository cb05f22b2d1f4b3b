"""The tables of docs/reference/graphs.md, made by calling the functions; `python -m tests.tables` writes them."""

from typing import Any

import graphs
from graphs.properties import entries
from tests.tables import table

TOPOLOGIES = (
    "ring(16)",
    "path(16)",
    "star(16)",
    "complete(16)",
    "solo(16)",
    "grid(4, 4)",
    "torus(4, 4)",
    "hypercube(4)",
    "tree(16)",
    "relay_tree(16)",
    "double_tree(16)",
    "barbell(16)",
    "cliques(16, 4)",
    "circulant(16, (1, 4))",
    "exponential(16)",
    "chordal(17)",
    "margulis(16)",
    "ramanujan(5, 13)",
    "equistatic(16)",
    "random_regular(16, 4)",
    "erdos_renyi(16, 0.3)",
    "watts_strogatz(16)",
    "barabasi_albert(16)",
    "geometric(16, 0.5)",
    "stochastic_block((8, 8), 0.8, 0.1)",
    "arpanet(1972)",
    "nsfnet()",
    "abilene()",
    "geant(2012)",
    "germany50()",
    "gaia()",
    "aws_na()",
    "geant40()",
    "exodus()",
    "ebone()",
    'real("topozoo/Geant2012")',
    "karate()",
    "davis()",
    "florentine()",
    "les_miserables()",
)
WEIGHTS = (
    "metropolis(g)",
    "max_degree(g)",
    "best_constant(g)",
    "fdla(g)",
    "sinkhorn(g)",
    "uniform(g)",
    "pull(g)",
    "push(g)",
    "by_samples(g, range(1, 17))",
    "lazy(metropolis(g))",
    "over_relaxed(metropolis(g))",
    "equistatic_weights(16)",
    "two_level(metropolis(complete(4)), metropolis(ring(4)))",
)
SCHEDULES = (
    "static(metropolis(r))",
    "cycle([metropolis(r), metropolis(g)])",
    "one_peer_exponential(16)",
    "p_peer_hypercube(16, 3)",
    "phone_book(16)",
    "simple_base_graph(24, 1)",
    "base_graph(24, 1)",
    "matchings(r)",
    "pairwise(r)",
    "matcha(r, 0.5)",
    "random_circle(16, 4)",
    "epidemic(16, 2)",
    "equidyn(16)",
    "participation(complete(16), 4)",
    "every(4, r)",
    "drop(0.1, r)",
    "shuffled(one_peer_exponential(16))",
)
KINDS = {"doubly_stochastic": "doubly", "row_stochastic": "row", "column_stochastic": "column"}


def value(call: str) -> Any:
    """The result of a call, in which g is the star and r the ring of 16 workers."""
    names = {name: getattr(graphs, name) for name in graphs.__all__}
    return eval(call, {"__builtins__": {"range": range}}, names | {"g": graphs.star(16), "r": graphs.ring(16)})


def span(values: Any) -> str:
    """One number, or the smallest and the largest."""
    low, high = int(values.min()), int(values.max())
    return str(low) if low == high else f"{low} to {high}"


def topologies() -> str:
    """Topologies with their default weights."""
    rows = []
    for call in TOPOLOGIES:
        t = value(call)
        gap = graphs.gap(graphs.as_schedule(t)(0))
        degree = span(t.in_degree) + ", directed" * t.directed
        rows.append((f"`graphs.{call}`", t.n, degree, t.diameter if t.connected else "–", f"{gap:.3g}"))
    return table("call | workers | degree | diameter | gap", rows)


def kind(schedule: graphs.Schedule) -> str:
    """The properties of its matrices."""
    sums = next((word for name, word in KINDS.items() if getattr(schedule, name)), "–")
    return sums + ", symmetric" * schedule.symmetric


def weights() -> str:
    """Weight rules on the star."""
    rows = []
    for call in WEIGHTS:
        schedule = graphs.static(value(call))
        rows.append((f"`graphs.{call}`", kind(schedule), f"{graphs.gap(schedule(0)):.3g}"))
    return table("call | stochastic | gap", rows)


def heard(schedule: graphs.Schedule) -> float:
    """Messages of a worker in a round, on average."""
    places = [entries(schedule(k))[:2] for k in schedule.rounds]
    return sum(int((i != j).sum()) for i, j in places) / len(places) / schedule.n


def schedules() -> str:
    """Schedules with what they send and how fast they mix."""
    rows = []
    for call in SCHEDULES:
        s = value(call)
        facts = s.period or "random", f"{heard(s):.3g}", kind(s), s.exact_after or "–", f"{graphs.contraction(s):.3g}"
        rows.append((f"`graphs.{call}`", *facts))
    return table(
        "call | period | messages per worker | stochastic | rounds to exact average | contraction per round",
        rows,
    )


TABLES = {"topologies": topologies, "weights": weights, "schedules": schedules}
