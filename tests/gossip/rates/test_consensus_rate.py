"""`gossip.consensus_rate` against closed forms, and against simulations with other seeds."""

import math
import warnings
from dataclasses import dataclass
from functools import partial

import numpy as np
import pytest
import torch

import gossip
import graphs
from gossip import ADPSGD, DPSGD, SGP, Choco, Cost, consensus_rate, work
from gossip.faults import Drop, Kill
from gossip.rates.measured import fit_rate

RING = graphs.ring(8)
GAP = 2 / 3 * (1 - math.cos(math.tau / 8))
GRAPHS = {
    "ring": partial(graphs.ring, 16),
    "torus": partial(graphs.torus, 4, 4),
    "star": partial(graphs.star, 16),
    "geant": graphs.geant,
}


def simulate_gap(algorithm, mixing, seeds=3, **options):
    """The mean gap over the second half of the rounds in which the consensus distance is above 1e-20."""
    gaps = []
    for seed in range(100, 100 + seeds):
        x0 = torch.from_numpy(np.random.default_rng(seed).standard_normal((graphs.as_schedule(mixing).n, 200)))
        distances = []
        for record in gossip.simulate(lambda x, *_: 0 * x, algorithm, mixing, 2000, x0=x0, seed=seed, **options):
            distances.append(record.consensus)
            if record.consensus < 1e-20:
                break
        half = len(distances) // 2
        gaps.append(1 - (distances[-1] / distances[-1 - half]) ** (0.5 / half))
    return np.mean(gaps)


@pytest.mark.slow
@pytest.mark.parametrize("name", GRAPHS)
@pytest.mark.parametrize("algorithm", [DPSGD(), ADPSGD(), Choco(compressor=gossip.TopK(0.1)), SGP()], ids=range(4))
def test_gap_is_within_a_tenth_of_simulations_with_other_seeds(algorithm, name):
    graph = GRAPHS[name]()
    mixing = graphs.push(graph) if isinstance(algorithm, SGP) else graph
    assert consensus_rate(algorithm, mixing).gap == pytest.approx(simulate_gap(algorithm, mixing), rel=0.1)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("algorithm", "mixing", "options", "exact"),
    [
        (ADPSGD(), RING, {"cost": Cost(links=gossip.Links(0.1)), "local_steps": 2}, True),
        (ADPSGD(), RING, {"faults": Drop(0.3)}, True),
        (DPSGD(), RING, {"faults": Drop(0.3), "overlap": True}, True),
        (DPSGD(gossip_steps=2), graphs.every(2, RING), {}, True),
        (SGP(), graphs.push(graphs.path(5)), {"faults": Drop(0.1)}, True),
        (Choco(gamma=0.8), RING, {}, True),
        (Choco(compressor=gossip.TopK(0.5), gamma=0.5), graphs.ring(5), {}, False),
        (ADPSGD(), RING, {"cost": Cost(work.Slow())}, False),
    ],
)
def test_gap_follows_the_options_of_simulate(algorithm, mixing, options, exact):
    rate = consensus_rate(algorithm, mixing, rounds=300, **options)
    assert rate.exact == exact
    assert rate.gap == pytest.approx(simulate_gap(algorithm, mixing, **options), rel=0.1)


@pytest.mark.parametrize("gamma", [0.3, 1.0])
def test_choco_without_compression_has_gamma_times_the_gap(gamma):
    rate = consensus_rate(Choco(gamma=gamma), RING)
    assert (rate.gap, rate.exact) == (pytest.approx(gamma * GAP), True)


def test_adpsgd_rate_depends_on_step_times_and_not_on_weights():
    ring = graphs.ring(16)
    assert ADPSGD().rate(graphs.lazy(graphs.metropolis(ring))) ** 2 == pytest.approx(0.8468, abs=1e-4)
    for times, expected in [(work.Exponential(), 0.8595), (work.Slow(work.Exponential()), 0.8741)]:
        rate = consensus_rate(ADPSGD(), ring, cost=Cost(times))
        assert (rate.factor**2, rate.exact) == (pytest.approx(expected, abs=1e-4), True)


def test_own_algorithm_is_measured_without_its_weight_decay():
    @dataclass(frozen=True)
    class Twice(DPSGD):
        def communicate(self, state, net):
            return super().communicate(super().communicate(state, net), net)

    rate = consensus_rate(Twice(partial(torch.optim.SGD, lr=0.5, weight_decay=0.5)), RING, rounds=100)
    assert (rate.factor, rate.exact) == (pytest.approx((1 - GAP) ** 2), False)


def test_measuring_changes_neither_an_own_compressor_nor_the_global_generator():
    class Counting:
        calls = 0

        def __call__(self, x, key=None):
            self.calls += 1
            torch.rand(1)
            return gossip.Identity()(x, key)

        def delta(self, d):
            return 1.0

    compressor = Counting()
    before = torch.get_rng_state()
    assert consensus_rate(Choco(compressor=compressor, gamma=0.5), RING, rounds=100).gap == pytest.approx(GAP / 2)
    assert compressor.calls == 0
    assert torch.equal(torch.get_rng_state(), before)


def test_rounded_messages_have_the_rate_of_exact_ones_above_a_floor():
    rate = consensus_rate(DPSGD(message_dtype="bfloat16"), RING, rounds=400)
    assert rate.gap == pytest.approx(GAP, rel=0.05)
    assert rate.rounds(0.01) < rate.rounds(1e-6) == math.inf


def test_unstable_gamma_gives_a_negative_gap():
    assert consensus_rate(Choco(compressor=gossip.RandK(0.1), gamma=1.0), RING, rounds=100).gap < 0


def test_too_short_measurement_warns():
    with pytest.warns(UserWarning, match="had not settled"):
        assert not consensus_rate(Choco(compressor=gossip.TopK(0.1)), graphs.ring(64), rounds=50).settled


@pytest.mark.integration
def test_signs_are_measured_at_the_true_length_and_their_rounds_come_from_the_curve(caplog):
    rate = consensus_rate(Choco(compressor=gossip.Sign()), RING, 4000, rounds=200)
    assert (rate.single_rate, rate.stand_in) == (False, None)
    assert "no single rate" in caplog.text
    x0 = torch.randn(RING.n, 4000, dtype=torch.float64, generator=torch.Generator().manual_seed(5))
    _, distances = gossip.consensus(x0, RING, 60, compressor=gossip.Sign(), history=True)
    rounds = 1 + int((distances <= 1e-2 * gossip.consensus_distance(x0)).nonzero()[0])
    assert rate.rounds(0.1) == pytest.approx(rounds, rel=0.1)


@pytest.mark.parametrize(
    ("compressor", "length", "is_logged"), [(gossip.Sign(), 111_200, True), (gossip.TopK(0.5), 400, False)]
)
def test_result_names_the_shorter_length_that_stood_in(compressor, length, is_logged, caplog):
    with warnings.catch_warnings():
        warnings.simplefilter("error" if is_logged else "ignore")
        rate = consensus_rate(Choco(compressor=compressor), graphs.ring(4), 10**7, rounds=4)
    assert rate.stand_in == pytest.approx(length, rel=0.1)
    assert ("may depend on the length" in caplog.text) == is_logged


def test_fit_tells_a_slow_decay_from_none():
    assert fit_rate([1.0] * 500).gap == 0
    assert fit_rate([(1 - 1e-5) ** (2 * t) for t in range(500)]).gap == pytest.approx(1e-5)


def test_ten_thousand_workers_get_an_exact_rate_or_a_reason():
    ring = graphs.as_schedule(graphs.ring(10_000))
    assert consensus_rate(DPSGD(), ring).gap == pytest.approx(2 / 3 * (1 - math.cos(math.tau / 10_000)))
    for algorithm in (ADPSGD(), Choco(compressor=gossip.Sign(), gamma="auto"), gossip.EXTRA()):
        with pytest.raises(ValueError, match="10000 workers .* would take too long"):
            consensus_rate(algorithm, ring)


@pytest.mark.parametrize(
    ("algorithm", "options", "message"),
    [
        (gossip.AllReduce(), {}, "AllReduce has no consensus rate"),
        (gossip.FedAvg(), {}, "FedAvg has no consensus rate"),
        (DPSGD(), {"faults": Kill(0, round=1)}, "may only hold Drop"),
        (Choco(), {"faults": Drop(0.1)}, "static"),
        (DPSGD(), {"d": 0}, "d must be"),
    ],
)
def test_runs_without_a_rate_are_refused(algorithm, options, message):
    with pytest.raises(ValueError, match=message):
        consensus_rate(algorithm, RING, **options)


@pytest.mark.filterwarnings("error")
def test_adpsgd_with_cards_neither_raises_nor_warns_where_workers_nearly_take_turns(monkeypatch, caplog):
    cost = gossip.Cost(gossip.work.Constant(0.01), gossip.Links(1e-4, nic=125e6))
    rate = partial(gossip.consensus_rate, gossip.ADPSGD(), graphs.ring(8), 8)
    assert not rate(cost=cost, rounds=20).settled
    assert "had not settled" in caplog.text
    monkeypatch.setattr("gossip.rates.measured.MAX_WORK", 1)  # as with 200 workers
    estimate = rate(cost=cost)
    assert (estimate.factor, estimate.exact) == (rate().factor, False)
    assert "assumes that the workers take turns" in caplog.text


def test_directed_circulant_graph_needs_no_curve_as_it_never_lags_behind_its_rate():
    rate = consensus_rate(DPSGD(), graphs.exponential(16))
    assert not rate._curve
    x = torch.randn(16, 4, generator=torch.Generator().manual_seed(0))
    curve = graphs.predict_consensus(graphs.exponential(16), x, 20).sqrt()
    assert (curve <= curve[0] * rate.factor ** torch.arange(21.0) + 1e-6).all()
