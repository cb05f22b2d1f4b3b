"""Low-communication algorithms (many local steps, an outer optimizer) against their numbers, identities and limits."""

from functools import partial

import numpy as np
import pytest
import torch

import gossip
import graphs
from gossip import DPSGD, DeMo, DiLoCo, Network, NoLoCo, SparseLoCo, lockstep
from gossip.algorithms.compressed.demo import cosines
from gossip.clocks.rounds import Rounds
from gossip.state.by_shape import ByShape
from tests.support import in_threads
from tests.support.placed import D, N, Problem, sgd, start
from tests.support.variants import J

PROBLEM = Problem.drawn()
COMPLETE = graphs.static(J)


def trajectory(algorithm, schedule=COMPLETE, rounds=8, task=PROBLEM.gradient, x0=None, **options) -> torch.Tensor:
    x0 = torch.zeros(D, dtype=torch.float64) if x0 is None else x0
    return torch.stack([r.x.clone() for r in gossip.simulate(task, algorithm, schedule, rounds, x0=x0, **options)])


def two_quadratics(x, workers, step):
    """Two workers, h = (1, 3), b = (1, −1); in the second coordinate twice that b."""
    h, b = torch.tensor([[1.0], [3.0]]).to(x), torch.tensor([[1.0, 2.0], [-1.0, -2.0]]).to(x)
    return h[workers] * (x - b[workers, : x.shape[1]])


# -- DiLoCo and Streaming DiLoCo -------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("overlap", "known"), [(0, (-0.7053962119, -0.4519382149)), (1, (0.47385656, -0.6958231232))])
def test_streaming_diloco_matches_reference_values(overlap, known):
    """φ after 8 steps, by our second implementation. Each of two fragments has one coordinate, and is sent every 4 steps."""
    net = Network(graphs.as_schedule(graphs.complete(2)))
    algorithm = DiLoCo(sgd(0.1), fragments=2, alpha=0.0)
    first = algorithm.init(torch.tensor([[5.0, -2.0]], dtype=torch.float64).repeat(2, 1), net)
    oracle = lambda x, t: two_quadratics(x, net.workers, t)  # noqa: E731
    *_, (_, state) = lockstep(algorithm, oracle, net, first, 4, local_steps=2, overlap=overlap)
    assert state.phi[0].tolist() == pytest.approx(known, abs=1e-8)


@pytest.mark.parametrize(("overlap", "limit"), [(0, -0.37687987), (1, -0.386 / 0.928)])
def test_diloco_with_alpha_zero_discards_overlapped_steps(overlap, limit):
    """With α = 0 the fixed point is that of DiLoCo with H − τ steps, here 4 − 1."""
    x0, algorithm = torch.tensor([5.0], dtype=torch.float64), DiLoCo(sgd(0.1), alpha=0.0)
    x = trajectory(algorithm, graphs.complete(2), 200, two_quadratics, x0, local_steps=4, overlap=overlap)[-1]
    assert x.flatten().tolist() == pytest.approx([limit] * 2, abs=1e-8)


def test_overlapped_diloco_with_a_plain_outer_step_is_overlapped_local_sgd():
    options = {"local_steps": 3, "overlap": True}
    plain = partial(torch.optim.SGD, lr=1.0)
    assert (trajectory(DiLoCo(sgd(), plain), **options) - trajectory(DPSGD(sgd()), **options)).abs().max() < 1e-14


@pytest.mark.parametrize(("lr", "momentum"), [(0.7, 0.9), (1.0, 0.99), (0.8, 0.0)])
def test_overlapped_diloco_follows_stable_characteristic_polynomial(lr, momentum):
    """(z − 1)(z + a)(z − μ) + λ a ((1 + μ) z − μ) = 0, where an outer step of the round before diverges from λ a = 0.25 on."""
    outer = partial(torch.optim.SGD, lr=lr, momentum=momentum, nesterov=momentum > 0)
    for a in (0.05, 0.62, 1.0):
        left = np.polymul(np.polymul([1, -1], [1, a]), [1, -momentum])
        p = np.polyadd(left, lr * a * np.array([1 + momentum, -momentum]))
        assert abs(np.roots(p)).max() < 1
        x0 = torch.ones(1, dtype=torch.float64)
        x = trajectory(DiLoCo(sgd(a), outer), graphs.complete(1), 8, lambda x, *_: x, x0, overlap=True).flatten()
        assert np.abs(np.convolve(x, p, "valid")).max() < 1e-14


def test_in_flight_average_can_be_saved_and_replayed():
    """Of an average, too, `in_flight` is what `replay` sends; the model moves meanwhile."""

    def run(placement, transport, broken):
        net = Network(COMPLETE, placement, transport)
        algorithm = DiLoCo(sgd(), fragments=2)
        x = torch.zeros(len(net.workers), D, dtype=torch.float64)
        rounds = Rounds(algorithm, net, algorithm.init(x, net), overlap=True)
        for k in range(6):
            rounds.step(lambda x, k=k: PROBLEM.gradient(x, net.workers, k))
            rounds.send()
            if broken and k == 3:
                parts = tuple(part.clone() for part in net.in_flight)
                net.finish_average(torch.empty_like(parts[0]))  # the process ends, and another one begins
                x = rounds.state.x.clone()
                rounds.state.x.add_(1.0)  # what moves after the message has left is not in it
                rounds.resend(parts)
                rounds.state.x.copy_(x)
        return rounds.models.clone()

    blocks = [(0, 1, 2), (3,), (4, 5, 6, 7)]
    whole, again = (torch.cat(in_threads(blocks, partial(run, broken=broken))) for broken in (False, True))
    assert torch.equal(whole, again)
    assert (whole - in_threads([range(N)], partial(run, broken=False))[0]).abs().max() < 1e-13


# -- NoLoCo ----------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("pull", [1.0, 0.5])
def test_noloco_matches_diloco_on_complete_graph(pull):
    outer = partial(torch.optim.Adam, lr=0.1)
    for fragments in (1, 3):
        a = trajectory(NoLoCo(sgd(), outer, pull, fragments), local_steps=3)
        assert (a - trajectory(DiLoCo(sgd(), outer, fragments), local_steps=3)).abs().max() < 1e-8


def test_noloco_matches_paper_formula_with_one_vector_per_message():
    """m_i ← α m_i − β Σ_j W_ij Δ_j + γ (Σ_j W_ij φ_j − φ_i), φ_i ← φ_i + m_i."""
    alpha, beta, gamma, lr = 0.5, 0.7, 0.4, 0.05
    W, phi = graphs.metropolis(graphs.ring(N)).to_dense(), start()
    m = torch.zeros_like(phi)
    outer = partial(torch.optim.SGD, lr=beta, momentum=alpha)
    found = trajectory(NoLoCo(sgd(lr), outer, gamma / beta), graphs.ring(N), 10, x0=start())
    for k in range(10):
        delta = lr * PROBLEM.gradient(phi, torch.arange(N), k)
        m = alpha * m - beta * W @ delta + gamma * (W @ phi - phi)
        phi = phi + m
        assert (found[k] - phi).abs().max() < 1e-13
    *_, last = gossip.simulate(PROBLEM.gradient, NoLoCo(), graphs.ring(N), 1, x0=torch.zeros(D))
    assert last.bits == 2 * N * 32 * D


@pytest.mark.parametrize(("lr", "momentum", "factor"), [(0.7, 0.5, 0.700101), (0.7, 0.9, 1.098494), (1.0, 0.0, 0.5)])
def test_noloco_consensus_rate_on_random_pairs_matches_theory(lr, momentum, factor):
    """The mean square's factor per round among many workers. With DiLoCo's defaults, 0.7 and 0.9, they drift apart.

    It is the spectral radius of the recursion of (A, B, C) = (E φ², E φm, E m²), with rate η and momentum β:
    C' = β²C + η²A/2 − βηB, A' = A + C' + 2p and B' = p + C', where p = βB − ηA/2.
    """
    n, numbers = 600, np.random.default_rng(0)

    def pairs(k):
        one, two = torch.from_numpy(numbers.permutation(n)).view(2, -1)
        i, j = torch.cat([one, two, one, two]), torch.cat([one, two, two, one])
        return torch.sparse_coo_tensor(
            torch.stack([i, j]), torch.full((2 * n,), 0.5, dtype=torch.float64), (n, n), check_invariants=True
        )

    net = Network(graphs.Schedule(n, pairs, None))
    algorithm = NoLoCo(outer=partial(torch.optim.SGD, lr=lr, momentum=momentum))
    x = torch.from_numpy(numbers.standard_normal((n, 20)))
    distance = [
        gossip.consensus_distance(state.x)
        for _, state in lockstep(algorithm, lambda x, t: torch.zeros_like(x), net, algorithm.init(x, net), 40)
    ]
    assert (distance[-1] / distance[9]) ** (1 / 30) == pytest.approx(factor, rel=0.01)


def test_noloco_rejects_pull_above_stability_limit():
    """On a fixed W models without gradients follow z² − (1 + α − c β (1 − λ_n)) z + α = 0 at the latest."""
    flat = lambda x, *_: torch.zeros_like(x)  # noqa: E731
    for nesterov, factor in ((False, 1.0), (True, 1 + 2 * 0.5)):
        outer = partial(torch.optim.SGD, lr=0.7, momentum=0.5, nesterov=nesterov)
        limit = 2 * 1.5 / factor / 0.7 / (1 + 1 / 3)  # λ_n = −1/3 on a ring of even size
        below = trajectory(NoLoCo(outer=outer, pull=0.95 * limit), graphs.ring(N), 200, flat, start())
        assert gossip.consensus_distance(below[-1]) < 1e-2 * gossip.consensus_distance(below[0])
        with pytest.raises(graphs.Incompatible, match=f"needs a pull below {limit:.3g} on"):
            trajectory(NoLoCo(outer=outer, pull=1.01 * limit), graphs.ring(N))
        with pytest.warns(UserWarning, match="forced although incompatible"):
            above = trajectory(NoLoCo(outer=outer, pull=1.05 * limit), graphs.ring(N), 200, flat, start(), force=True)
        assert gossip.consensus_distance(above[-1]) > 10 * gossip.consensus_distance(above[0])
    with pytest.raises(graphs.Incompatible, match="needs a pull below 2.14 on"):
        trajectory(NoLoCo(pull=5), graphs.matchings(graphs.complete(N)))


def test_noloco_rejects_unstable_momentum_on_periodic_schedule():
    outer, schedule = partial(torch.optim.SGD, lr=0.7, momentum=0.9), graphs.one_peer_exponential(N)
    NoLoCo().check(schedule)
    with pytest.raises(graphs.Incompatible, match="pull below 0.0985 on .* pull=1[.]"):
        NoLoCo(outer=outer).check(schedule)
    NoLoCo(outer=outer, pull=0.09).check(schedule)


def test_noloco_pull_limit_uses_learning_rate_after_warmup():
    warm = partial(torch.optim.lr_scheduler.LambdaLR, lr_lambda=lambda round: min(1.0, round / 10))
    outer = gossip.scheduled(partial(torch.optim.SGD, lr=0.5), warm)
    NoLoCo(outer=outer, pull=2.9).check(graphs.as_schedule(graphs.ring(N)))
    with pytest.raises(graphs.Incompatible, match="needs a pull below 3 on"):  # 2 / (1 + 1/3) / 0.5
        NoLoCo(outer=outer, pull=3.1).check(graphs.as_schedule(graphs.ring(N)))


def test_diloco_rejects_fragments_with_outer_muon():
    layout = gossip.Layout.of(torch.nn.Linear(3, 2))
    muon = ByShape(partial(gossip.BatchedMuon, lr=0.1), partial(torch.optim.SGD, lr=0.1), layout=layout)
    outer = gossip.scheduled(muon, partial(torch.optim.lr_scheduler.ConstantLR))
    with pytest.raises(
        ValueError, match="fragments=2 cannot be used with an outer optimizer that steps whole matrices"
    ):
        DiLoCo(outer=outer, fragments=2).init(torch.zeros(N, layout.d), Network(COMPLETE))


def test_fragments_shrink_messages_and_invalid_options_raise():
    schedule = graphs.one_peer_exponential(N)
    *_, last = gossip.simulate(PROBLEM.gradient, NoLoCo(fragments=13), schedule, 1, x0=torch.zeros(D))
    assert last.bits == N * 32
    with pytest.raises(graphs.Incompatible, match="fragments=6 has a common divisor .* period 3"):
        trajectory(NoLoCo(fragments=6), schedule)
    for cls in (DiLoCo, NoLoCo):
        with pytest.raises(ValueError, match="fragments must be an integer >= 1, got 0"):
            cls(fragments=0)
    for cls, options in (
        (DiLoCo, {"alpha": 1.0}),
        (NoLoCo, {"pull": 0.0}),
        (SparseLoCo, {"beta": 2.0}),
        (DeMo, {"beta": 1.0}),
    ):
        with pytest.raises(ValueError, match="{0}={1}|{0} must be .*, got {1}".format(*next(iter(options.items())))):
            cls(**options)


# -- SparseLoCo and DeMo ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("over_senders", [True, False])
def test_sparseloco_matches_reference_values(over_senders):
    """With e ← 0.95 e + Δ, the largest entries are 4, 1.95 · 3 and 1.95 · 4 in turn. A mean over both workers halves them."""
    delta = torch.tensor([[4.0, 3.0, 2.0, 1.0], [1.0, 2.0, 3.0, 4.0]], dtype=torch.float64)
    algorithm = SparseLoCo(sgd(1.0), gossip.TopK(0.25), over_senders=over_senders)
    x = trajectory(algorithm, graphs.complete(2), 3, lambda x, *_: delta, torch.zeros(4, dtype=torch.float64))
    known = torch.tensor([[-4, 0, 0, -4], [-4, -5.85, -5.85, -4], [-11.8, -5.85, -5.85, -11.8]], dtype=torch.float64)
    assert (x[:, 0] - known * (1 if over_senders else 0.5)).abs().max() < 1e-12


def test_sparseloco_without_compression_is_diloco():
    a = trajectory(SparseLoCo(sgd(), gossip.Identity(), DiLoCo().outer), local_steps=3)
    assert (a - trajectory(DiLoCo(sgd()), local_steps=3)).abs().max() < 1e-13


def test_demo_matches_reference_values():
    """The values come from our second implementation, whose momentum includes the learning rate 0.1."""
    g = torch.tensor([[1.0, 2.0, 3.0, 4.0], [4.0, 3.0, 2.0, 2.0]], dtype=torch.float64)
    net = Network(graphs.as_schedule(graphs.complete(2)))
    algorithm = DeMo(sgd(0.1), gossip.TopK(0.25), chunk=4)
    x, m = [], []
    for _, state in lockstep(algorithm, lambda x, t: g, net, algorithm.init(torch.zeros_like(g), net), 3):
        x.append(state.x.clone())
        m.append(0.1 * state.m[0])
    known = torch.tensor([[-0.1] * 4, [-0.2] * 4, [-0.1, -0.3, -0.3, -0.3]], dtype=torch.float64)
    assert (torch.stack(x) - known[:, None]).abs().max() < 1e-14
    assert (m[0] - torch.tensor([-0.15, -0.05, 0.05, 0.15])).abs().max() < 1e-7


def test_uncompressed_demo_on_one_worker_matches_signsgd():
    """Also where a gradient is 0 and the transforms leave a rounding error, whose sign says nothing."""
    task = lambda x, workers, step: PROBLEM.gradient(x, workers, step) * (torch.arange(D) % 3 > 0)  # noqa: E731
    x = trajectory(DeMo(sgd(0.1), gossip.Identity(), chunk=5), graphs.complete(1), 5, task)
    expected = torch.zeros(1, D, dtype=torch.float64)
    for k in range(5):
        expected = expected - 0.1 * task(expected, torch.arange(1), k).sign()
        assert torch.equal(x[k], expected)


def test_demo_matches_reference_formula_with_padded_last_chunk():
    """Five numbers in chunks of three: the padding has a momentum, too."""
    B, problem = cosines(3), Problem.drawn(d=5)
    x, m, found = torch.zeros(N, 5, dtype=torch.float64), torch.zeros(N, 6, dtype=torch.float64), []
    for k in range(30):
        m = 0.9 * m + torch.nn.functional.pad(problem.gradient(x, torch.arange(N), k), (0, 1))
        q = gossip.TopK(1 / 3)((m.view(-1, 3) @ B.T).view(N, 6)).dense()
        m = m - (q.view(-1, 3) @ B).view(N, 6)
        change = (q.sum(0) / (q != 0).sum(0).clamp(min=1)).view(2, 3) @ B
        x = x - 0.1 * change.where(change.abs() > 1e-12, 0.0).sign().flatten()[:5]
        found.append(x)
    algorithm, x0 = DeMo(sgd(0.1), gossip.TopK(1 / 3), beta=0.9, chunk=3), torch.zeros(5, dtype=torch.float64)
    assert (trajectory(algorithm, COMPLETE, 30, problem.gradient, x0) - torch.stack(found)).abs().max() < 1e-12


@pytest.mark.parametrize("cls", [SparseLoCo, DeMo])
def test_replicas_are_equal_to_the_last_bit_in_any_placement(cls):
    """A mean that is summed up in another order at each worker would let them drift, and turn signs."""

    def run(placement, transport):
        net, algorithm = Network(COMPLETE, placement, transport), cls(sgd(), gossip.TopK(0.3))
        first = algorithm.init(torch.zeros(len(net.workers), D), net)
        for _, state in lockstep(algorithm, lambda x, t: PROBLEM.gradient(x, net.workers, t), net, first, 6):
            x = state.x.clone()
        return x, net.meter.edges

    (here, sent), *_ = in_threads([range(N)], run)
    parts = in_threads([(6,), (0, 3, 5, 7), (4, 1, 2)], run)
    x = torch.cat([x for x, _ in parts])
    assert torch.equal(x, here)
    assert torch.equal(x, x[:1].expand_as(x))
    assert {edge: told for _, edges in parts for edge, told in edges.items()} == sent
    each = gossip.TopK(0.3)(torch.ones(1, D if cls is SparseLoCo else 64)).bits
    assert set(sent.values()) == {(6 * (N - 1), 6 * (N - 1) * each)}


# -- DES-LOC ---------------------------------------------------------------------------------------------------------------


def test_desloc_mixes_each_of_adams_states_at_its_own_period():
    """Adam by hand, with m ← W m in every second round and v ← W v in every third; steps and bias correction are local."""
    W, x, lr = graphs.metropolis(graphs.ring(N)).to_dense(), torch.zeros(N, D, dtype=torch.float64), 0.05
    m, v = torch.zeros_like(x), torch.zeros_like(x)
    desloc = gossip.StateGossip(partial(torch.optim.Adam, lr=lr), {"exp_avg": 2, "exp_avg_sq": 3})
    found = trajectory(desloc, graphs.ring(N), 7)
    for k in range(7):
        g = PROBLEM.gradient(x, torch.arange(N), k)
        m, v = 0.9 * m + 0.1 * g, 0.999 * v + 0.001 * g * g
        x = W @ (x - lr * m / (1 - 0.9 ** (k + 1)) / ((v / (1 - 0.999 ** (k + 1))).sqrt() + 1e-8))
        m, v = (W @ m if k % 2 == 1 else m), (W @ v if k % 3 == 2 else v)
        assert (found[k] - x).abs().max() < 1e-12, k


# -- local steps that adapt ------------------------------------------------------------------------------------------------


def test_callable_local_steps_sets_steps_per_round():
    """Rounds of 1, 2, 3, … steps, by hand; they take 1, 2, 3, … seconds."""
    W, x, t = graphs.metropolis(graphs.ring(N)).to_dense(), torch.zeros(N, D, dtype=torch.float64), 0
    options = {"local_steps": lambda k, x: 1 + k, "cost": gossip.Cost(gossip.work.Constant(1.0))}
    for r in gossip.simulate(PROBLEM.gradient, DPSGD(sgd()), graphs.ring(N), 4, x0=x[0].clone(), **options):
        for _ in range(r.round):
            x, t = x - 0.05 * PROBLEM.gradient(x, torch.arange(N), t), t + 1
        x = W @ x
        assert (r.x - x).abs().max() < 1e-13
        assert r.seconds == t
    with pytest.raises(ValueError, match="local_steps must be an integer >= 1, got 0"):
        trajectory(DPSGD(), local_steps=lambda k, x: 0)
    with pytest.raises(graphs.Incompatible, match="no local steps"):
        trajectory(gossip.AllReduce(), local_steps=lambda k, x: 1)
    with pytest.raises(ValueError, match="local_steps is a function.*simulate.*no_sync"):
        gossip.check(DPSGD(), COMPLETE, local_steps=lambda k, x: 1)  # as wrap does


@pytest.mark.parametrize("accumulate", ["gradient", "update"])
def test_demo_matches_reference_formula_during_warmup(accumulate):
    from scipy.fft import dct, idct

    gradients = torch.randn(12, 1, 4, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    x0, x, m = torch.zeros(3, 4, dtype=torch.float64)
    for step, (g,) in enumerate(gradients):
        lr = 0.1 * 2**step
        m = 0.999 * m + (lr * g if accumulate == "update" else g)
        c = dct(m.numpy(), norm="ortho")
        sent = torch.from_numpy(idct(c * (abs(c) == abs(c).max()), norm="ortho"))
        m, x = m - sent, x - lr * sent.sign()
    optimizer = gossip.scheduled(sgd(0.1), lambda made: torch.optim.lr_scheduler.ExponentialLR(made, 2.0))
    algorithm = DeMo(optimizer, gossip.TopK(0.25), chunk=4, accumulate=accumulate)
    *_, last = gossip.simulate(lambda x, _, step: gradients[step], algorithm, graphs.complete(1), 12, x0=x0)
    assert torch.allclose(last.x[0], x)
