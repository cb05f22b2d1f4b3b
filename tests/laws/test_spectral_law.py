"""What the spectral tools predict for a graph or a schedule is what plain gossip does on it, or a message says why not."""

import math
from functools import cache

import numpy as np
import pytest

import experiments
import gossip
import graphs
from experiments.data.tasks.quadratic import quadratic
from experiments.record import records

ROUNDS = 3000
SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 4))]


def relabel(W, random):
    order = random.permutation(len(W))
    return W[order][:, order]


def draw_ring(n, random):
    shift = np.roll(np.eye(n), 1, 1)
    weight = random.uniform(0.15, 0.33)
    return relabel((1 - 2 * weight) * np.eye(n) + weight * (shift + shift.T), random)


def draw_one_way(n, random):
    """Column stochastic weights on a directed ring with a chord."""
    A = np.eye(n) + np.roll(np.eye(n), 1, 0)
    A[random.integers(2, n - 1), 0] = 1
    return relabel(A / A.sum(0), random)


def draw_pairs(n, random):
    weight = random.uniform(0.3, 0.5)
    pairs = np.kron(np.eye(n // 2), [[1 - weight, weight], [weight, 1 - weight]])
    return [pairs, np.roll(pairs, 1, (0, 1))]


def draw_one_way_turns(n, random):
    """Pairs in which the two partners give away different shares, so that only the columns sum to one."""
    share = random.uniform(0.2, 0.4)
    pairs = np.kron(np.eye(n // 2), [[1 - share, 0.5], [share, 0.5]])
    return [pairs, np.roll(pairs, 1, (0, 1))]


CYCLES = {
    "fixed": lambda n, random: [draw_ring(n, random)],
    "fixed, directed": lambda n, random: [draw_one_way(n, random)],
    "fixed, by rows": lambda n, random: [draw_one_way(n, random).T],
    "periodic": draw_pairs,
    "periodic, with pauses": lambda n, random: [*[np.eye(n)] * 6, draw_ring(n, random)],
    "periodic, directed": draw_one_way_turns,
    "finite time": lambda n, random: [
        (np.eye(n) + np.roll(np.eye(n), 2**k, 1)) / 2 for k in random.permutation(n.bit_length() - 1)
    ],
}
DRAWS = {  # how a graph is drawn, and for how many rounds it stays
    "redrawn": (draw_ring, 1),
    "redrawn, directed": (draw_one_way, 1),
    "slowly changing": (draw_ring, 50),
    "slowly changing, directed": (draw_one_way, 50),
}


def list_cases(*quick):
    """All cycles with their period, and all that changes without one. The latter take seconds, so only some are quick."""
    changing = [kind for kind in (*CYCLES, *DRAWS) if not kind.startswith("fixed")]
    marked = [pytest.param(kind, False, marks=[] if kind in quick else [pytest.mark.slow]) for kind in changing]
    return [*(pytest.param(kind, True) for kind in CYCLES), *marked]


def draw_case(kind, has_period, seed, n=16):
    """Return the function of the round, and the form in which a user passes it."""
    if kind in CYCLES:
        matrices = CYCLES[kind](n, np.random.default_rng(seed))

        def make(k):
            return matrices[k % len(matrices)]

        return make, matrices if has_period else graphs.Schedule(n, make, period=None)
    draw, stay = DRAWS[kind]
    graph = cache(lambda phase: draw(n, np.random.default_rng([seed, phase])))
    return (make := lambda k: graph(k // stay)), graphs.Schedule(n, make, period=None)


def gossip_plainly(make, x, rounds):
    """The consensus distance of push-sum's models, which are those of plain gossip if the rows sum to one."""
    w = np.ones((len(x), 1))
    distances = []
    for k in range(rounds + 1):
        distances.append((x / w).var(0).sum())
        x, w = make(k) @ x, make(k) @ w
    return np.array(distances)


def measure_gap(make, x):
    logarithms = []
    x = x - x.mean(0)
    for k in range(ROUNDS):
        x = make(k) @ (x / np.linalg.norm(x))
        x -= x.mean(0)
        if np.linalg.norm(x) < 1e-12:
            return 1.0
        logarithms.append(np.log(np.linalg.norm(x)))
    return 1 - np.exp(np.mean(logarithms[-2100:]))  # whole periods


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(
    ("kind", "has_period"), list_cases("periodic", "periodic, directed", "redrawn", "slowly changing")
)
def test_tools_predict_what_a_numpy_loop_does(kind, has_period, seed, caplog):
    make, mixing = draw_case(kind, has_period, seed)
    x = np.random.default_rng(seed).standard_normal((16, 200))
    distances = gossip_plainly(make, x, 60)
    assert graphs.predict_consensus(mixing, x, 60).numpy() == pytest.approx(distances, rel=1e-6, abs=1e-20)

    true_gap = measure_gap(make, x[:, :8])
    gap = 1 - graphs.contraction(mixing)
    assert graphs.compare([mixing])["gap"].item() == pytest.approx(gap)
    if kind in CYCLES:
        assert gap == pytest.approx(true_gap, rel=0.02)
    else:
        assert 0.7 * true_gap <= gap <= 1.1 * true_gap  # the mean square of random rounds is a little slower than a run
    if kind.startswith("fixed"):
        assert graphs.gap(make(0)) == pytest.approx(true_gap, rel=0.01)
    else:
        with pytest.raises(ValueError, match="graphs.contraction"):
            graphs.gap(mixing)

    assert not caplog.records


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(
    ("kind", "has_period"), [case for case in list_cases("redrawn") if "by rows" not in case.values[0]]
)
def test_consensus_rate_is_that_of_a_numpy_loop(kind, has_period, seed, caplog):
    make, mixing = draw_case(kind, has_period, seed, n=8)
    x = np.random.default_rng(seed).standard_normal((8, 200))
    distances = gossip_plainly(make, x, 2000)
    rate = gossip.consensus_rate(gossip.SGP() if "directed" in kind else gossip.DPSGD(), mixing, d=20, rounds=1200)
    if kind in CYCLES:
        true_gap = measure_gap(make, x[:, :8])
    else:  # a measurement ends where float64 does, so it sees only these graphs
        end = int(np.argmax(distances <= 1e-20 * distances[0]))
        true_gap = 1 - np.exp(np.polyfit(range(end // 2, end), np.log(distances[end // 2 : end]), 1)[0] / 2)
    assert rate.gap == pytest.approx(true_gap, rel=0.01 if rate.exact else 0.1)
    needed = int(np.argmax(distances <= 1e-6 * distances[0]))
    if true_gap == 1:
        assert rate.rounds(1e-3) == needed
    else:
        assert math.floor((0.97 if rate.exact else 0.7) * needed) <= rate.rounds(1e-3) <= 1.5 * needed
    # The few graphs that a measurement sees of a slow schedule each have their own rate, and a message may say so.
    assert all(kind.startswith("slowly") and "no single rate" in text for text in caplog.messages)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("kind", "has_period"),
    [("periodic", False), ("periodic, directed", True), ("finite time", True), ("slowly changing", False)],
)
def test_run_records_the_gap_of_a_numpy_loop(kind, has_period, tmp_path):
    make, mixing = draw_case(kind, has_period, 0)
    algorithm = "sgp" if "directed" in kind else "dpsgd"
    run = experiments.run(quadratic(16), graph=mixing, algorithm=algorithm, rounds=1, folder=tmp_path, progress=False)
    true_gap = measure_gap(make, np.random.default_rng(0).standard_normal((16, 8)))
    assert 0.8 * true_gap <= records.read(run.folder).fields["spectral_gap"] <= 1.1 * true_gap


def test_message_says_if_too_few_rounds_of_a_large_schedule_were_examined(caplog):
    graphs.contraction(draw_case("redrawn", False, 0, n=256)[1])
    assert not caplog.records
    graphs.contraction(draw_case("slowly changing", False, 0, n=256)[1])
    assert "its first 64 rounds mix more slowly" in caplog.text
