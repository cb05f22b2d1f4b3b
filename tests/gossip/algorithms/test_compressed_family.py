"""Checks CHOCO and the other compressed algorithms: their formulas, stability limits, initialization and bits sent."""

import dataclasses
import functools
from dataclasses import dataclass

import numpy as np
import pytest
import torch
from sklearn.datasets import load_digits

import gossip
import graphs
from gossip import BEER, ECDPSGD, EFDPSGD, Choco, Network, PowerGossip, Sign, TopK
from gossip.compress.compressor import compress, memory_of
from gossip.compress.difference import compress_difference
from gossip.network.payload import Dense
from gossip.state.optimizer import clipped
from tests.support import in_threads
from tests.support.placed import D, N, Problem, needed, sgd, start
from tests.support.trajectories import recursion, same, trajectory
from tests.support.variants import ALGORITHMS, RING, choices, final, schedule_for

W = RING(0).to_dense()
I = torch.eye(N, dtype=torch.float64)
LR = 0.05
GAMMA = 0.3


@dataclass(frozen=True)
class Grid:
    """Rounds to multiples of 1/100. It claims to be unbiased, so that formulas can be checked without randomness."""

    gamma = 1.0
    unbiased = True

    def __call__(self, x, key=None):
        return Dense((100 * x).round() / 100)

    def delta(self, d):
        return 1.0


class Same:
    """C(x) = x without a copy, so that the payload shares its memory with the input."""

    gamma = 1.0
    delta = staticmethod(lambda d: 1.0)

    def __call__(self, x, key=None):
        return Dense(x)


@pytest.mark.parametrize("compressor", [TopK(0.01), Sign(), gossip.RandK(0.01), gossip.WarmUp(), Same()])
def test_compress_difference_of_large_models_needs_scratch_for_one_worker(compressor):
    net, reference_net = (Network(graphs.as_schedule(graphs.ring(3))) for _ in range(2))
    x, x_hat = torch.randn(2, 3, 300_000, generator=torch.Generator().manual_seed(0))
    memory = memory_of(compressor, x)
    reference_memory = memory_of(compressor, x)
    q = compress_difference(compressor, x, x_hat, net, memory)
    assert torch.equal(q.dense(), compress(compressor, x - x_hat, reference_net.keys(), reference_memory).dense())
    assert net.scratch(x[:1]).nbytes == net.nbytes == x[:1].nbytes
    x[2, 5] = torch.nan
    if isinstance(compressor, TopK):
        with pytest.raises(gossip.NotFinite, match="Row 2 holds"):
            compress_difference(compressor, x, x_hat, net, memory)


@pytest.mark.parametrize("cls", [gossip.Choco, gossip.BEER, gossip.DeepSqueeze])
def test_payload_may_alias_the_compressor_input(cls):
    """Algorithms overwrite the input before the message is read."""
    b = torch.arange(4.0)[:, None]

    def simulate(compressor):
        records = gossip.simulate(lambda x, *_: x - b, cls(compressor=compressor), graphs.ring(4), 3, x0=torch.zeros(1))
        return torch.stack([record.x.clone() for record in records])

    assert torch.equal(simulate(Same()), simulate(gossip.Identity()))


def zeros():
    return torch.zeros(N, D, dtype=torch.float64)


# -- reference formulas --------------------------------------------------------------------------------------------------


def tracking(C, alpha, lam):
    """V += γ (W − I) Ĝ + λ (∇F − M), X += γ (W − I) Ĥ − η V, and the copies H and G."""
    H, G, V, M, mixed_x, mixed_v = (zeros() for _ in range(6))

    def step(k, x, g):
        nonlocal H, G, V, M, mixed_x, mixed_v
        weight = lam if k else 1.0
        V = V + GAMMA * mixed_v + weight * (g - M)
        M = (1 - weight) * M + weight * g
        x = x + GAMMA * mixed_x - LR * V
        q = C(x - H).dense()
        p = C(V - G).dense()
        mixed_x = (W - I) @ (H + q)
        mixed_v = (W - I) @ (G + p)
        H = H + alpha * q
        G = G + alpha * p
        return x

    return step


def overlapped_tracking(C, alpha, lam):
    """The messages first, then X += γ (W − I) Ĥ − η (V + Δ) and V += γ (W − I) Ĝ + Δ."""
    H, G, V, M = (zeros() for _ in range(4))

    def step(k, x, g):
        nonlocal H, G, V, M
        q = C(x - H).dense()
        p = C(V - G).dense()
        change = (lam if k else 1.0) * (g - M)
        x = x + GAMMA * (W - I) @ (H + q) - LR * (V + change)
        V = V + GAMMA * (W - I) @ (G + p) + change
        M = M + change
        H = H + alpha * q
        G = G + alpha * p
        return x

    return step


def extrapolation(C):
    """x⁺ = W x̂ − η g, z = (1 − s/2) x + s/2 x⁺, x̂ ← (1 − 2/s) x̂ + 2/s C(z)."""
    x_hat = zeros()

    def step(k, x, g):
        nonlocal x_hat
        x_next = W @ x_hat - LR * g
        s = k + 1
        x_hat = (1 - 2 / s) * x_hat + 2 / s * C((1 - s / 2) * x + s / 2 * x_next).dense()
        return x_next

    return step


def difference(C):
    """DCD-PSGD: x ← x + C(W x − η g − x), which the neighbours know."""
    return lambda k, x, g: x + C(W @ x - LR * g - x).dense()


def overlapped_choco(C):
    """x ← x − η g + γ (W − I) x̂ with the previous copies, then x̂ ← x̂ + C(x − x̂)."""
    x_hat = zeros()

    def step(k, x, g):
        nonlocal x_hat
        x = x - LR * g + GAMMA * (W @ x_hat - x_hat)
        x_hat = x_hat + C(x - x_hat).dense()
        return x

    return step


def deep_gradient_compression(C, clip):
    """u ← m u + clip(g), v ← v + u, q = C(v), v ← v − q, x ← x − η (1/n) Σ q."""
    u = zeros()
    v = zeros()

    def step(k, x, g):
        nonlocal u, v
        u = 0.9 * u + g * (clip / g.norm(dim=1, keepdim=True)).clamp(max=1)
        q = C(v + u).dense()
        v = v + u - q
        return x - LR * q.mean(0)

    return step


ALL = {"outer": sgd(1.0), "beta": 1.0, "over_senders": False}  # the mean over all workers of what they have left
CLIPPED = clipped(sgd(LR, momentum=0.9), 4.0)
FORMULAS = {
    "DGC": (gossip.SparseLoCo(CLIPPED, TopK(0.25), **ALL), deep_gradient_compression(TopK(0.25), 4.0)),
    "1-bit SGD": (gossip.SparseLoCo(CLIPPED, gossip.OneBit(), **ALL), deep_gradient_compression(gossip.OneBit(), 4.0)),
    "BEER": (BEER(sgd(LR), TopK(0.25), GAMMA), tracking(TopK(0.25), 1, 1)),
    "MoTEF": (BEER(sgd(LR), Sign(), GAMMA, momentum=0.3), tracking(Sign(), 1, 0.3)),
    "C-GT": (BEER(sgd(LR), Grid(), GAMMA, alpha=0.4), tracking(Grid(), 0.4, 1)),
    "BEER, order B": (BEER(sgd(LR), TopK(0.25), GAMMA), overlapped_tracking(TopK(0.25), 1, 1)),
    "MoTEF, order B": (BEER(sgd(LR), Sign(), GAMMA, momentum=0.3), overlapped_tracking(Sign(), 1, 0.3)),
    "C-GT, order B": (BEER(sgd(LR), Grid(), GAMMA, alpha=0.4), overlapped_tracking(Grid(), 0.4, 1)),
    "ECD-PSGD": (ECDPSGD(sgd(LR), Grid()), extrapolation(Grid())),
    "DCD-PSGD": (EFDPSGD(sgd(LR), Grid(), 1.0, discount=0.0), difference(Grid())),
    "CHOCO, order B": (Choco(sgd(LR), TopK(0.25), GAMMA), overlapped_choco(TopK(0.25))),
}


@pytest.mark.parametrize("name", FORMULAS)
def test_compressed_algorithm_matches_reference_formula(name):
    algorithm, step = FORMULAS[name]
    assert same(trajectory(algorithm, RING, overlap="order B" in name), recursion(step))


@pytest.mark.parametrize("algorithm", [ECDPSGD(sgd(LR)), EFDPSGD(sgd(LR), gamma=1.0, discount=0.0)], ids=["ECD", "DCD"])
def test_uncompressed_algorithm_matches_overlapped_dpsgd(algorithm):
    assert same(trajectory(algorithm, RING), trajectory(gossip.DPSGD(sgd(LR)), RING, overlap=True))


@pytest.mark.parametrize(("algorithm", "rows"), [(BEER(compressor=Sign()), 2), (ECDPSGD(compressor=gossip.LInf(8)), 1)])
def test_bits_sent_match_the_number_of_compressed_vectors_per_message(algorithm, rows):
    *_, last = gossip.simulate(lambda x, *_: x, algorithm, RING, 3, x0=torch.ones(1000))
    payload = algorithm.compressor(torch.ones(1, 1000), torch.zeros(1, dtype=torch.int64))
    assert last.bits == 3 * 16 * rows * payload.bits  # 3 rounds on 16 directed edges


# -- where it is stable --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("lr", "stable"), [(0.215, True), (0.23, False)])
def test_uncompressed_beer_has_the_stability_limit_of_diging(lr, stable):
    """η h < (1 + λ_n)² / 2 = 2/9 on an even ring."""
    x = final(BEER(sgd(lr)), RING, Problem.drawn(noise=0.0, curvature=1.0), 500)
    assert bool(x.abs().max() < 100) == stable


@pytest.mark.parametrize(
    ("momentum", "lr", "stable"), [(1.0, 0.36, True), (1.0, 0.39, False), (0.5, 0.8, True), (0.5, 1.1, False)]
)
def test_overlapped_beer_stability_matches_characteristic_roots(momentum, lr, stable):
    def largest_root(w):
        mixing = np.polymul([1, -2 * w, w * w], [1, momentum - 1])
        return abs(np.roots(np.polyadd(mixing, lr * momentum * np.polymul([1, -1], [1, 1 - w])))).max()

    assert (max(map(largest_root, torch.linalg.eigvalsh(W)[:-1].tolist())) < 1) == stable
    x = final(BEER(sgd(lr), momentum=momentum), RING, Problem.drawn(noise=0.0, curvature=1.0), 500, overlap=True)
    assert bool(x.abs().max() < 100) == stable


@pytest.mark.parametrize(("alpha", "stable"), [(1.0, False), (0.2, True)])
def test_small_alpha_stabilizes_beer_with_non_contractive_quantizer(alpha, stable):
    """QSGD with one level has ω = √13: α ≤ 1 / (1 + ω) = 0.217."""
    algorithm = BEER(sgd(0.05), gossip.QSGD(levels=1), 0.1, alpha=alpha)
    x = final(algorithm, RING, Problem.drawn(noise=0.0), 150)
    assert bool(x.abs().max() < 10) == stable


# -- PowerGossip ---------------------------------------------------------------------------------------------------------

SHAPES = ((20, 30), (30,), (10, 5))


def test_power_gossip_sends_one_factor_per_matrix_and_vectors_uncompressed():
    x = torch.randn(N, 680, generator=torch.Generator().manual_seed(0))
    rounds = gossip.simulate(lambda x, *_: 0 * x, PowerGossip(rank=2, layout=SHAPES), RING, 4, x0=x)
    bits = [record.bits for record in rounds]
    sent = [32 * 16 * size for size in (2 * (20 + 10) + 30, 2 * (30 + 5) + 30)]  # float32 on 16 directed edges
    assert [after - before for before, after in zip([0, *bits], bits)] == 2 * sent


def test_power_gossip_averages_two_models_that_differ_by_rank_one_in_two_rounds():
    """The first round finds one factor of the difference, and the second sends the other."""
    generator = torch.Generator().manual_seed(1)
    u, v, c = (torch.randn(n, generator=generator, dtype=torch.float64) for n in (20, 30, 600))
    x = torch.stack([c, c + torch.outer(u, v).flatten()])
    algorithm = PowerGossip(layout=((20, 30),))
    one, two = (r.x.clone() for r in gossip.simulate(lambda x, *_: 0 * x, algorithm, graphs.complete(2), 2, x0=x))
    assert (one - x.mean(0)).abs().max() > 0.1
    assert (two - x.mean(0)).abs().max() < 1e-12


def test_power_gossip_gets_the_shapes_of_the_model():
    model = torch.nn.Linear(4, 3)
    prepared = gossip.prepare(PowerGossip(), RING, 15, gossip.Layout.of(model))
    assert prepared.layout.shapes == ((3, 4), (3,))
    with pytest.raises(ValueError, match="has 16 elements, but the layout expects 15"):
        prepared.init(torch.zeros(N, 16), Network(RING))


@pytest.mark.parametrize("compressor", [gossip.TopK(), gossip.RandK(), gossip.BlockTopK(), gossip.LowRank()], ids=repr)
def test_choco_runs_on_a_model_without_parameters(compressor):
    algorithm = gossip.Choco(compressor=compressor, gamma="auto")
    *_, last = gossip.simulate(lambda x, *_: x, algorithm, RING, 2, x0=torch.zeros(0))
    assert last.x.shape == (N, 0)


# -- initialization ------------------------------------------------------------------------------------------------------

COMPRESSING = [cls for cls in ALGORITHMS if "compressor" in choices(cls)]


@pytest.mark.parametrize("cls", COMPRESSING, ids=lambda cls: cls.__name__)
def test_compressed_algorithms_are_translation_invariant(cls):
    """Shifting the start and the data by 1000 only shifts the run, because the public copies begin at the start."""
    algorithm = cls(**needed(cls), compressor=choices(cls)["compressor"][1])
    if hasattr(algorithm, "gamma"):
        algorithm = dataclasses.replace(algorithm, gamma=0.1)
    schedule = schedule_for(algorithm, "ring")
    problem = Problem.drawn()
    shift = 1000.0
    shifted_problem = dataclasses.replace(problem, b=problem.b + shift)
    original = trajectory(algorithm, schedule, 20)
    shifted = trajectory(algorithm, schedule, 20, shifted_problem, torch.full((D,), shift).double())
    assert (shifted - shift - original).abs().max() < 1e-8


def test_all_processes_agree_on_the_common_start():
    """The common start is the model if all are equal. Otherwise it is 0, or after a restart their metered average."""

    def find_common_starts(placement, transport):
        net = Network(RING, placement, transport)
        x = torch.ones(N, 3, dtype=torch.float64)[net.workers]
        starts = [net.common(x), net.common(x * net.workers[:, None])]
        bits_before_restart = int(net.meter.bits.sum())
        net.goes_on = True
        return [*starts, net.common(x * net.workers[:, None])], bits_before_restart, int(net.meter.bits.sum()) > 0

    for blocks in ([range(N)], [range(5), range(5, N)]):
        for rows, bits_before_restart, metered in in_threads(blocks, find_common_starts):
            assert [row.unique().tolist() for row in rows] == [[1.0], [0.0], [3.5]]
            assert bits_before_restart == 0
            assert metered


def test_restart_initializes_public_copies_near_the_models():
    """If the workers restart at 100 ± 0.1, their messages are as small as their differences."""
    x = 100 + 0.1 * start(3)
    net = Network(graphs.as_schedule(graphs.ring(3)))
    algorithm = Choco(compressor=TopK(0.25), gamma=0.1)
    state = algorithm.restart(algorithm.init(x.clone(), net), x, torch.arange(3), net)
    assert algorithm.unsent(state).abs().max() < 0.1


# -- published behaviour on real data ------------------------------------------------------------------------------------


@functools.cache
def suboptimality_on_digits(algorithm) -> float:
    """Distance from the optimum .41167 of logistic regression after 10 epochs of single examples, shuffled, on a ring of 9.

    (1/m) Σ log(1 + exp(−y a·x)) + ‖x‖² / 2m, rows a of norm 1, y = 1 for the digits from 5 on, η = 0.3 m / (t + d).
    """
    data = load_digits()
    generator = torch.Generator().manual_seed(1)
    A = torch.tensor(data.data)
    y = torch.where(torch.tensor(data.target) < 5, -1.0, 1.0).double()
    A, (m, d) = A / A.norm(dim=1, keepdim=True), A.shape
    shards = torch.randperm(m, generator=generator)[: m // 9 * 9].view(9, -1)
    picks = torch.randint(m // 9, (10 * (m // 9), 9), generator=generator)

    def gradient(x, workers, step):
        i = shards[workers, picks[step, workers]]
        return -(y[i] * torch.sigmoid(-y[i] * (A[i] * x).sum(1)))[:, None] * A[i] + x / m

    decayed = functools.partial(torch.optim.lr_scheduler.LambdaLR, lr_lambda=lambda t: 0.3 * m / (t + d))
    algorithm = dataclasses.replace(algorithm, optimizer=gossip.scheduled(sgd(1.0), decayed))
    x0 = torch.zeros(d, dtype=torch.float64)
    *_, last = gossip.simulate(gradient, algorithm, graphs.ring(9), len(picks), x0=x0, every=len(picks))
    x = last.x.mean(0)
    return float(torch.nn.functional.softplus(-y * (A @ x)).mean() + x.square().sum() / (2 * m)) - 0.4116724563226499


@pytest.mark.slow
@pytest.mark.parametrize(
    "algorithm",
    [
        Choco(compressor=TopK(6 / 64), gamma=0.2),
        Choco(compressor=gossip.QSGD(16, rescaled=True), gamma=0.5),
        Choco(compressor=Sign(), gamma=0.4),
        EFDPSGD(compressor=gossip.QSGD(16), gamma=1.0, discount=0.0),
    ],
    ids=["top-6", "QSGD", "sign", "DCD"],
)
def test_compressed_algorithms_converge_like_dpsgd_on_iid_data(algorithm):
    """The suboptimality is 2.07e-3 without compression, and 2.06e-3 to 2.31e-3 with it."""
    assert suboptimality_on_digits(gossip.DPSGD()) == pytest.approx(2.07e-3, rel=0.2)
    assert suboptimality_on_digits(algorithm) == pytest.approx(suboptimality_on_digits(gossip.DPSGD()), rel=0.2)


@pytest.mark.slow
def test_ecd_psgd_diverges_with_qsgd():
    """ECD-PSGD ends at 3e3 with the quantiser that costs DCD-PSGD nothing."""
    assert not suboptimality_on_digits(ECDPSGD(compressor=gossip.QSGD(16))) < 1
