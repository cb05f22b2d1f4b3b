"""The law of rounds, and the best number of local steps (graphs/analysis/rounds.py, gossip/cost/model.py)."""

import math

import pytest

import graphs
from gossip.cost import best_local_steps
from graphs import complete, contraction, effective_neighbours, metropolis, ring, rounds_law, torus

TERMS = {
    "unlike data": lambda W: 1 / (1 - contraction(W) ** 2),
    "noise": lambda W: (1 - contraction(W) ** 2) ** -0.5,
    "like data": lambda W: 1 / effective_neighbours(W, 0.9),
}


@pytest.mark.parametrize("by", list(TERMS))
def test_rounds_law_recovers_formula_and_constants_from_three_runs(by):
    W = {name: metropolis(t) for name, t in (("all", complete(12)), ("ring", ring(12)), ("torus", torus(3, 4)))}
    law = rounds_law([(one, 30 + 7 * TERMS[by](one)) for one in W.values()])
    assert (law.by, law.a, law.b) == (by, pytest.approx(30), pytest.approx(7))
    other = graphs.exponential(12, directed=False)
    assert law(other) == pytest.approx(30 + 7 * TERMS[by](metropolis(other)))


def test_rounds_law_predicts_infinity_for_graphs_no_faster_than_a_failed_run():
    law = rounds_law([(complete(12), 30), (torus(3, 4), 50), (ring(12), math.inf)])
    assert law(ring(12)) == law(graphs.path(12)) == math.inf
    assert math.isfinite(law(graphs.exponential(12)))
    with pytest.raises(ValueError, match="1 of 2 pilots reached the target"):
        rounds_law([(complete(12), 30), (ring(12), math.inf)])


def test_rounds_law_never_predicts_fewer_rounds_on_sparser_graph():
    law = rounds_law([(complete(12), 50), (ring(12), 40)])
    assert law(graphs.path(12)) == 50
    with pytest.raises(ValueError, match="on graphs with different mixing rates"):
        rounds_law([(graphs.one_peer_exponential(8), 50), (graphs.from_edges([], n=8), 80)])


def test_best_local_steps_matches_exhaustive_search():
    for A, B, c, m in ((900, 4, 0.01, 0.16), (100, 50, 0.1, 0.01), (5000, 1, 0.001, 2.0), (100, 1, 0.1, 0.0)):
        H, seconds = best_local_steps(A, B, c, m)
        every = [(c + m / h) * (A + B * h) for h in range(1, 5000)]
        assert (H, seconds) == (1 + every.index(min(every)), pytest.approx(min(every)))
        assert seconds >= (math.sqrt(A * c) + math.sqrt(B * m)) ** 2 - 1e-9
    with pytest.raises(ValueError, match="further must be .*got 0"):
        best_local_steps(100, 0, 0.1, 0.1)
