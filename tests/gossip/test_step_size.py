"""The probe of γ, and the algorithms that feed compression errors back (gossip/step_size, deepsqueeze.py, ef_dpsgd.py)."""

from dataclasses import dataclass, replace
from types import SimpleNamespace
from typing import Any, NamedTuple

import pytest
import torch

import gossip
import graphs
from experiments.jobs import job
from gossip import (
    EFDPSGD,
    Choco,
    DeepSqueeze,
    Identity,
    Layout,
    LowRank,
    PerLayer,
    RandK,
    RangeCoded,
    Sign,
    TopK,
    WarmUp,
)
from gossip.compress.surrogate import surrogate_of
from gossip.compress.threshold import DenseThreshold
from gossip.network.payload import Dense
from gossip.step_size import search
from gossip.step_size.search import CAP, gamma_is_unstable, prepare, probe, stable
from tests.support import slow_unless
from tests.support.compressors import ALL
from tests.support.placed import SCHEDULES, D, N, Problem, sgd
from tests.support.variants import ALGORITHMS, fields, stood

RING = SCHEDULES["ring"]


# -- the probe ------------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_top_k_stability_limit_on_ring_of_25_matches_reference():
    """In our second implementation of CHOCO-Gossip, γ = 0.046 is stable at d = 2000, and 0.06 is not."""
    found = probe(Choco(compressor=TopK(0.01)), graphs.ring(25), 2000)
    assert 0.05 < found.limit < 0.063
    assert 0.035 < found.gamma < 0.05


@pytest.mark.slow
def test_random_k_stability_limit_on_ring_of_25_matches_reference():
    """0.011 (the paper's) is stable and 0.016 is not."""
    found = probe(Choco(compressor=RandK(0.01)), graphs.ring(25), 2000)
    assert 0.011 < found.limit < 0.017
    assert 0.008 < found.gamma < 0.0135


@pytest.mark.parametrize(
    ("k", "gamma", "stands"),
    [slow_unless(gamma == 0.3, k, gamma, stands) for k, gamma, stands in (
        (1, 1.0, False), (1, 0.3, False), (1, 0.1, True), (4, 1.0, False), (4, 0.3, True), (20, 1.0, True),
    )],
)  # fmt: skip
def test_top_k_stability_on_ring_of_8_matches_reference(k, gamma, stands):
    """ChocoSGD issue 7: d = 20."""
    assert stable(Choco(compressor=TopK(k / 20), gamma=gamma), graphs.ring(8), 20) == stands


def test_probe_without_compression_returns_gamma_one_and_capped_limit():
    assert probe(Choco(), graphs.ring(9), 30) == (1.0, pytest.approx(CAP, abs=0.05))
    assert not stable(Choco(gamma=1.6), graphs.ring(8), 30)  # 2 / (1 − λ_n) = 1.5


@pytest.mark.slow
def test_stability_depends_on_the_graph():
    algorithm = Choco(compressor=TopK(0.1), gamma=0.3)
    assert not gamma_is_unstable(algorithm, graphs.ring(8), 50)
    assert gamma_is_unstable(algorithm, graphs.complete(8), 50)


@pytest.mark.parametrize(("n", "d"), [(1, 10), (8, 0)])
def test_any_gamma_is_stable_for_single_worker_or_empty_model(n, d):
    assert probe(Choco(compressor=gossip.Sign()), graphs.complete(n), d).gamma == 1
    assert not gamma_is_unstable(Choco(compressor=gossip.Sign(), gamma=2.0), graphs.complete(n), d)


@pytest.mark.slow
def test_low_rank_probe_keeps_the_padding_of_reshaped_vectors():
    assert surrogate_of(gossip.LowRank(1), 200)[:2] == (gossip.LowRank(1), 200)
    assert surrogate_of(gossip.LowRank(1), 20_000)[0].shape is None
    assert not stable(Choco(compressor=gossip.LowRank(1), gamma=1.0), graphs.star(9), 200)
    assert gamma_is_unstable(Choco(compressor=gossip.LowRank(1), gamma=0.5), graphs.star(9), 200)


@pytest.mark.parametrize(
    ("cls", "compressor"),
    [(EFDPSGD, Identity()), *(slow_unless(False, cls, TopK(0.2)) for cls in (EFDPSGD, DeepSqueeze))],
)
def test_consensus_and_simulate_resolve_auto_gamma(cls, compressor):
    x = torch.randn(8, 40, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
    _, distance = gossip.consensus(x, graphs.ring(8), 200, compressor=compressor, gamma="auto", history=True)
    assert distance[-1] < 1e-6 * distance[0]
    algorithm = cls(sgd(0.05), compressor, "auto")
    with pytest.raises(ValueError, match=r'gamma="auto" has not been resolved.*Call gossip\.prepare'):
        _ = algorithm.step
    *_, last = gossip.simulate(Problem.drawn().gradient, algorithm, RING, 30, x0=torch.zeros(D, dtype=torch.float64))
    assert last.x.isfinite().all()
    with pytest.raises(ValueError, match="gamma must be in .*, got 'much'"):
        Choco(gamma="much")
    for ask in (probe, gamma_is_unstable):
        for algorithm in (gossip.DPSGD(), gossip.MoniquaSGD(theta=1.0)):
            with pytest.raises(ValueError, match=f"{type(algorithm).__name__} has no consensus step size to probe"):
                ask(algorithm, RING, 10)


@pytest.mark.slow
def test_an_unbiased_compressor_of_high_variance_has_no_stable_gamma():
    with pytest.raises(ValueError, match="No consensus step size above .* is stable.*not a contraction"):
        probe(Choco(compressor=RandK(0.05, unbiased=True), gamma=0.1), graphs.ring(5), 60)


def test_prepare_passes_model_layout_to_per_layer_compressor():
    layout = Layout.of(torch.nn.Linear(6, 5))
    algorithm = prepare(Choco(compressor=PerLayer(LowRank(1)), gamma=0.1), RING, layout.d, layout)
    assert algorithm.compressor.shapes == ((5, 6), (5,))
    own = Choco(compressor=PerLayer(LowRank(1), layout=[(35,)]), gamma=0.1)
    assert prepare(own, RING, 35, layout) == own


def test_probe_surrogate_uses_the_most_compressed_part():
    layout = Layout.of(torch.nn.Sequential(torch.nn.Linear(40, 30), torch.nn.Linear(30, 4)))
    assert surrogate_of(PerLayer(LowRank(2), layout=layout), layout.d)[:2] == (LowRank(2, shape=(30, 30)), 900)
    assert surrogate_of(WarmUp(TopK(0.01)), 10**6)[:2] == (TopK(0.01, "plain"), 400)
    assert surrogate_of(RangeCoded(TopK(0.001)), 10**7)[:2] == (TopK(0.001, "plain"), 3200)
    assert surrogate_of(Sign(), 10**7)[:2] == (Sign(), 400)
    assert surrogate_of(TopK(0.5), 20)[:2] == (TopK(0.5, "plain"), 20)


# -- algorithms and compressors of a user's own ----------------------------------------------------------------------------


class Model(NamedTuple):
    """A state without x, x̂ or e, the names in our own algorithms."""

    model: torch.Tensor


@dataclass(frozen=True)
class Mine(gossip.Algorithm):
    """x ← x + γ (W − I) C(x): no optimizer, no `step`, and no word on the compression error."""

    compressor: Any = Identity()
    gamma: Any = 0.5

    def init(self, x, net):
        return Model(x)

    def compute(self, state, grad):
        state.model.sub_(grad(state.model), alpha=0.1)
        return state

    def params(self, state):
        return state.model

    def send(self, state, net):
        net.send(self.compressor(state.model, net.keys()))

    def receive(self, state, net):
        net.receive(state.model, scale=self.gamma)
        return state


@pytest.mark.parametrize(("gamma", "unstable"), [(0.3, False), (1.0, False), (1.6, True)])
def test_probe_supports_custom_algorithm(gamma, unstable):
    """Without compression 2 / (1 − λ_n) = 1.5 on a ring of eight."""
    assert gossip.gamma_is_unstable(Mine(gamma=gamma), graphs.ring(8), 30) is unstable
    assert gossip.gamma_is_unstable(Mine(TopK(0.5), gamma), graphs.ring(8), 30) in (True, False)
    assert gossip.prepare(Mine(gamma="auto"), graphs.ring(8), 30).gamma == 1.0


@dataclass(frozen=True)
class OfOneSize(Mine):
    """An algorithm whose models have seven numbers."""

    def init(self, x, net):
        return Model(x * torch.ones(7))


@pytest.mark.parametrize("algorithm", [Mine("none", "much"), OfOneSize(Sign())], ids=repr)
def test_cli_warns_and_continues_if_probe_fails(algorithm, caplog):
    class Task:
        def initial(self):
            return torch.zeros(900)

    setup: Any = SimpleNamespace(algorithm=algorithm, schedule=RING, task=Task())
    said: list[str] = []
    config = {"algorithm": {"gamma": algorithm.gamma, "compressor": {}}}
    assert job._resolve_gamma(config, setup, said.append, job.NoteLog(said.append)) == config
    assert f"γ of {type(algorithm).__name__} is not checked for stability" in caplog.text
    assert said == []


def test_custom_compressor_needs_only_call_and_delta():
    """A quantiser without δ is a contraction of nobody, but its γ can be given; per layer it is no matrix's."""

    class Half:
        def __call__(self, x, key=None):
            return Dense(x / 2)

        def delta(self, d):
            return 0.75

    assert not gossip.gamma_is_unstable(Choco(compressor=Half(), gamma=0.5), graphs.ring(8), 10**6)
    assert surrogate_of(Half(), 10**6).size == 400
    layered = PerLayer(Half(), layout=[(2, 3), (4,)])
    assert torch.equal(layered(torch.ones(1, 10)).dense(), torch.full((1, 10), 0.5))
    with pytest.raises(
        ValueError,
        match="gamma=None, but the compressor Half has no default consensus step size. It has no property `gamma`. Pass gamma",
    ):
        Choco(compressor=Half())


def test_lead_accepts_only_fully_unbiased_compressors():
    for compressor in (
        gossip.QSGD(),
        RangeCoded(gossip.QSGD()),
        PerLayer(gossip.LInf(8)),
        gossip.Compose(RandK(0.5, True), gossip.QSGD()),
    ):
        assert gossip.LEAD(compressor=compressor).compressor == compressor
    for compressor in (
        TopK(),
        RandK(),
        gossip.QSGD(rescaled=True),
        gossip.Compose(TopK(), gossip.QSGD()),
        PerLayer(TopK()),
    ):
        with pytest.raises(ValueError, match="is biased"):
            gossip.LEAD(compressor=compressor)


@pytest.mark.parametrize("cls", [cls for cls in ALGORITHMS if {"gamma", "compressor"} <= fields(cls)])
def test_algorithm_accepts_surrogates_of_supported_compressors(cls):
    """LEAD called the surrogates of all quantisers biased."""
    taken = [c for c in ALL if stood(cls, c)]
    assert taken
    for compressor in taken:
        cls(compressor=surrogate_of(compressor, 5000).compressor, gamma=0.1)


@pytest.mark.slow
def test_probe_handles_oscillations_of_lead():
    lead = gossip.LEAD(compressor=gossip.LInf(), gamma="auto")
    assert prepare(lead, graphs.ring(8), 2000).gamma == 1
    assert not gamma_is_unstable(gossip.LEAD(compressor=gossip.LInf()), graphs.ring(25), 2000)
    assert gamma_is_unstable(gossip.LEAD(compressor=gossip.LInf(2)), graphs.ring(8), 2000)


@pytest.mark.slow
@pytest.mark.parametrize("probed", [False, slow_unless(False, True)])
def test_the_remedy_for_a_coarse_unbiased_compressor_is_a_smaller_alpha(monkeypatch, probed):
    if not probed:
        monkeypatch.setattr(search, "_stable", lambda *trial: False)
    lead = gossip.LEAD(compressor=RandK(0.2, unbiased=True))
    with pytest.raises(ValueError, match=r"is stable with RandK.* Set alpha=0.2, or use a finer compressor"):
        probe(lead, graphs.ring(5), 60)
    monkeypatch.undo()
    assert not gamma_is_unstable(replace(lead, alpha=0.2, gamma=0.003), graphs.ring(5), 60)


# -- quantisers whose ω grows with d --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("levels", "d", "stands", "falls"),
    [slow_unless(False, *case) for case in ((7, 1000, 0.35, 0.7), (7, 9610, 0.1, 0.3), (1, 1000, 0.03, 0.1))],
)
def test_probed_qsgd_limit_accounts_for_full_model_size(levels, d, stands, falls):
    """One norm for all of d = 9610 has ω = 13: γ = 0.7 made the distance 10²⁸ times as large in 400 rounds."""
    quantiser = gossip.QSGD(levels, rescaled=True)
    found = probe(Choco(compressor=quantiser, gamma="auto"), graphs.torus(4, 4), d)
    assert stands < found.limit < falls
    assert not gamma_is_unstable(Choco(compressor=quantiser, gamma=found.gamma), graphs.torus(4, 4), d)
    assert gamma_is_unstable(Choco(compressor=quantiser, gamma=falls), graphs.torus(4, 4), d)
    assert not stable(Choco(compressor=quantiser, gamma=falls), graphs.torus(4, 4), d)  # the rows themselves


def test_qsgd_stability_check_accounts_for_full_model_size():
    for gamma, unstable in ((0.35, False), (0.7, True)):
        algorithm = Choco(compressor=gossip.QSGD(7, rescaled=True), gamma=gamma)
        assert gamma_is_unstable(algorithm, graphs.torus(4, 4), 1000) is unstable


@pytest.mark.slow  # the quick suite checks a long row above, and the start value of buckets below
@pytest.mark.parametrize(
    "quantiser", [gossip.QSGD(7, rescaled=True), gossip.QSGD(7, bucket=512, rescaled=True)], ids=repr
)
def test_auto_gamma_converges_on_large_models(quantiser):
    d = 9610
    x = torch.randn(16, d, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
    options = {"compressor": quantiser, "history": True}
    _, distance = gossip.consensus(x, graphs.torus(4, 4), 150, gamma="auto", **options)
    assert distance[-1] < 0.3 * distance[0]


@pytest.mark.parametrize(
    ("quantiser", "d", "size"),
    [
        (gossip.QSGD(7, rescaled=True), 9_800, 200),
        (gossip.QSGD(3), 900, 300),
        (gossip.QSGD(7, bucket=512, rescaled=True), 512, 400),
        (gossip.QSGD(3, "linf", rescaled=True), 2_000, 400),
        (gossip.TernGrad(rescaled=True), 2_000, 400),
        (gossip.LInf(3), 2_000, 400),
        (gossip.StochasticRounding(2), 2_000, 400),
    ],
    ids=repr,
)
def test_a_shortened_quantiser_has_the_error_of_the_long_one(quantiser, d, size):
    """‖C(x) − x‖² / ‖x‖² of Gaussian rows."""
    m, errors = 600, []
    for compressor, length in ((quantiser, d), (quantiser.shortened(d, size), size)):
        x = torch.randn(m, length, generator=torch.Generator().manual_seed(1), dtype=torch.float64)
        q = compressor(x, gossip.rng.key(0, "shortened", torch.arange(m))).dense()
        errors.append(float(((q - x).square().sum(1) / x.square().sum(1)).mean()))
    assert errors[0] == pytest.approx(errors[1], rel=0.04)


def test_composed_quantiser_surrogate_accounts_for_number_of_kept_values():
    """Top-1 % of 10⁷ leaves 10⁵ numbers to one norm of seven levels, and of 400 only 4."""
    found, size, *_ = surrogate_of(gossip.Compose(TopK(0.01), gossip.QSGD(7)), 10**7)
    assert found.quantiser == gossip.QSGD(7).shortened(10**5, TopK(0.01).kept(size))
    assert found.quantiser.step * TopK(0.01).kept(size) ** 0.5 == pytest.approx(10**2.5 / 7)


@pytest.mark.parametrize(("ratio", "graph"), [(0.1, graphs.complete(8)), (0.2, graphs.ring(8))], ids=str)
def test_default_gamma_of_top_k_is_stable(ratio, graph):
    compressor = TopK(ratio)
    assert not gamma_is_unstable(Choco(compressor=compressor, gamma=compressor.gamma), graph, 100)


@pytest.mark.parametrize(
    ("compressor", "d"),
    [
        (TopK(0.1), 14),
        (gossip.BlockTopK(0.1, block=4), 56),
        (gossip.Threshold(ratio=0.1), 14),
        (gossip.RangeCoded(TopK(0.1, chunk=14)), 42),
        (PerLayer(TopK(0.1), layout=[(14,), (40,)]), 54),
    ],
    ids=repr,
)
def test_default_gamma_shrinks_when_kept_fraction_is_below_ratio(compressor, d):
    """One of 14 is less than a tenth."""
    assert prepare(Choco(compressor=compressor), graphs.complete(8), d).gamma == pytest.approx(compressor.gamma / 1.4)
    x = torch.randn(8, d, generator=torch.Generator().manual_seed(0))
    assert float(gossip.consensus(x, graphs.complete(8), 300, compressor=compressor).std(0).max()) < 0.01


def test_default_gamma_of_bucketed_qsgd_is_stable():
    quantiser = gossip.QSGD(127, bucket=512, rescaled=True)
    assert not gamma_is_unstable(Choco(compressor=quantiser), graphs.star(9), 10**6)
    assert probe(Choco(compressor=quantiser), graphs.ring(8), 10**6).limit > 1  # of gamma=None too
    with pytest.raises(ValueError, match="has no default consensus step size.*so set one, such as bucket=512"):
        Choco(compressor=gossip.QSGD(7, rescaled=True))


@pytest.mark.slow
@pytest.mark.parametrize(("levels", "bucket", "graph"), [(1, 512, graphs.ring(25)), (7, 4096, graphs.star(9))], ids=str)
def test_default_gamma_of_coarse_bucketed_qsgd_is_stable(levels, bucket, graph):
    assert not gamma_is_unstable(Choco(compressor=gossip.QSGD(levels, bucket=bucket, rescaled=True)), graph, 10**6)


def test_dense_threshold_matches_threshold():
    x = torch.randn(6, 90, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
    for threshold in (gossip.Threshold(), gossip.Threshold(0.8, 0.5), gossip.Threshold(1.5, 0.4, relative=False)):
        assert torch.equal(DenseThreshold(threshold)(x).dense(), threshold(x).dense())


# -- DeepSqueeze and error feedback --------------------------------------------------------------------------------------


def trajectory(algorithm, schedule=RING, rounds=12, **options) -> torch.Tensor:
    records = gossip.simulate(
        Problem.drawn().gradient, algorithm, schedule, rounds, x0=torch.zeros(D, dtype=torch.float64), **options
    )
    return torch.stack([r.x.clone() for r in records])


def same(a, b) -> bool:
    return torch.allclose(a, b, rtol=0, atol=1e-12)


@pytest.mark.parametrize("overlap", [False, True])
@pytest.mark.parametrize("schedule", ["ring", "directed", "one peer"])
def test_deepsqueeze_without_compression_is_dpsgd(schedule, overlap):
    a, b = DeepSqueeze(sgd(0.05), Identity(), 1.0), gossip.DPSGD(sgd(0.05))
    assert same(
        trajectory(a, SCHEDULES[schedule], overlap=overlap), trajectory(b, SCHEDULES[schedule], overlap=overlap)
    )


@pytest.mark.parametrize("compressor", [TopK(0.25), Sign()], ids=repr)
def test_deepsqueeze_matches_its_formula(compressor):
    """v = x − η g + e, c = C(v), e = v − c, x ← x − η g + γ (W − I) c."""
    W, lr, gamma, problem = RING(0).to_dense(), 0.05, 0.1, Problem.drawn()
    x = e = torch.zeros(N, D, dtype=torch.float64)
    found = trajectory(DeepSqueeze(sgd(lr), compressor, gamma))
    for k in range(12):
        x = x - lr * problem.gradient(x, torch.arange(N), k)
        c = compressor(x + e).dense()
        e = x + e - c
        x = x + gamma * (W @ c - c)
        assert same(found[k], x)


def test_deepsqueeze_treats_rounds_without_exchange_as_local_steps():
    """Rounds without an exchange are local steps, also for the compression error."""
    algorithm = DeepSqueeze(sgd(0.05), TopK(0.25), 0.1)
    assert same(trajectory(algorithm, graphs.every(3, RING))[2::3], trajectory(algorithm, rounds=4, local_steps=3))


def test_deepsqueeze_message_plus_error_equals_uncompressed_value():
    """c_i + e_i = v_i exactly, at each worker by itself (PowerSGD issue 3)."""
    net = gossip.Network(RING)
    algorithm = DeepSqueeze(sgd(), TopK(0.25), 0.1)
    state = algorithm.init(torch.randn(N, D, dtype=torch.float64, generator=torch.Generator().manual_seed(0)), net)
    for k in range(3):
        net.begin(k)
        v = state.x - state.e
        algorithm.send(state, net)
        (values, packed) = net.in_flight
        sent = TopK(0.25)(torch.zeros(N, D, dtype=torch.float64)).like((values, packed)).dense()
        assert torch.allclose(sent - state.e, v, rtol=0, atol=1e-15)
        state = algorithm.receive(state, net)


@pytest.mark.parametrize("steps", [1, 4])
def test_error_feedback_without_compression_is_overlapped_dpsgd(steps):
    a, b = EFDPSGD(sgd(0.05), Identity(), 1.0), gossip.DPSGD(sgd(0.05))
    assert same(trajectory(a, local_steps=steps), trajectory(b, local_steps=steps, overlap=True))


@pytest.mark.parametrize("discount", [1.0, 0.5, 0.0])
def test_error_feedback_matches_its_formula(discount):
    W, lr, gamma, problem, compressor = RING(0).to_dense(), 0.05, 0.2, Problem.drawn(), TopK(0.25)
    hat = e = torch.zeros(N, D, dtype=torch.float64)
    found = trajectory(EFDPSGD(sgd(lr), compressor, gamma, discount))
    for k in range(12):
        x = hat + e - lr * problem.gradient(hat, torch.arange(N), k) + gamma * (W @ hat - hat)
        hat = hat + compressor(x - hat).dense()
        e = discount * (x - hat)
        assert same(found[k], hat)
    with pytest.raises(ValueError, match=r"discount must be in \[0, 1\], got 1.5"):
        EFDPSGD(discount=1.5)


@pytest.mark.slow
def test_dcd_diverges_with_coarse_random_k_but_error_feedback_does_not():
    """DCD-PSGD (arXiv 1803.06443) with random-k against error feedback with the same coordinates, unscaled."""
    problem, ends = Problem.drawn(noise=0.0, curvature=0.8), []
    for compressor, gamma, discount in ((RandK(0.1, unbiased=True), 1.0, 0.0), (RandK(0.1), 0.02, 1.0)):
        algorithm = EFDPSGD(sgd(0.05), compressor, gamma, discount)
        *_, last = gossip.simulate(problem.gradient, algorithm, RING, 400, x0=torch.zeros(D, dtype=torch.float64))
        ends.append(float((last.x.mean(0) - problem.optimum).abs().max()))
    assert ends[0] > 1e3
    assert ends[1] < 0.5


@pytest.mark.parametrize("cls", [Choco, DeepSqueeze, EFDPSGD])
def test_compressed_gossip_preserves_the_mean(cls):
    """The gossip step keeps the average, whatever the compressor drops."""
    x = torch.randn(N, D, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    net, algorithm = gossip.Network(RING), cls(sgd(), TopK(0.1), 0.05)
    state = algorithm.init(x.clone(), net)
    for k in range(30):
        net.begin(k)
        state = algorithm.communicate(state, net)
        assert torch.allclose(algorithm.invariant(state)[0].mean(0), x.mean(0), rtol=0, atol=1e-13)


@pytest.mark.parametrize(("gamma", "is_unstable"), [(0.01, False), (0.017, True)])
def test_check_of_rand_k_agrees_with_its_mean_square_limit(gamma, is_unstable):
    """The second moments follow a linear recursion, which is stable up to 0.0151. CHOCO-SGD's authors use 0.01."""
    assert gamma_is_unstable(Choco(compressor=gossip.RandK(0.01), gamma=gamma), graphs.ring(9), 2000) is is_unstable


@pytest.mark.parametrize("gamma", [0.79, 0.8, 0.81])
def test_error_on_a_plateau_is_no_divergence(gamma):
    """This is the setting of recipe=choco_sign."""
    assert not gamma_is_unstable(Choco(compressor=gossip.Sign(), gamma=gamma), graphs.ring(16), 9610)
