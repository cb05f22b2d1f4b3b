"""Checks algorithms against their formulas, against the algorithms that they generalize, and against published values."""

import functools

import pytest
import torch

import gossip
import graphs
from gossip import Incompatible, Network, lockstep
from tests.support.placed import SCHEDULES, D, N, Problem, pushed, sgd, start
from tests.support.trajectories import recursion, same, trajectory
from tests.support.variants import (
    ALGORITHMS,
    OPTIMIZERS,
    RING,
    VARIANTS,
    J,
    accepts,
    final,
    is_mini_batch_sgd,
    with_optimizer,
)


@pytest.mark.parametrize("schedule", [s for s in SCHEDULES if SCHEDULES[s].doubly_stochastic])
def test_dpsgd_matches_its_formula_with_and_without_overlap(schedule):
    schedule = SCHEDULES[schedule]
    lr = 0.05
    W = [schedule(k).to_dense() for k in range(12)]
    algorithm = gossip.DPSGD(sgd(lr))
    sequential = recursion(lambda k, x, g: W[k] @ (x - lr * g))
    overlapped = recursion(lambda k, x, g: W[k] @ x - lr * g)
    assert same(trajectory(algorithm, schedule), sequential)
    assert same(trajectory(algorithm, schedule, overlap=True), overlapped)


@pytest.mark.parametrize("overlap", [False, True])
@pytest.mark.parametrize("optimizer", OPTIMIZERS)
def test_choco_with_identity_and_gamma_one_is_dpsgd(overlap, optimizer):
    choco = gossip.Choco(OPTIMIZERS[optimizer], gossip.Identity(), 1.0)
    dpsgd = gossip.DPSGD(OPTIMIZERS[optimizer])
    assert same(trajectory(choco, RING, overlap=overlap), trajectory(dpsgd, RING, overlap=overlap))


@pytest.mark.parametrize("compressor", [gossip.TopK(0.25), gossip.Sign(), gossip.Identity()], ids=repr)
@pytest.mark.parametrize("overlap", [False, True])
def test_choco_matches_formula_with_explicit_public_copies(compressor, overlap):
    """With x̂ written out: q_i = C(x_i − x̂_i), x̂_i += q_i, x_i += γ Σ_j W_ij (x̂_j − x̂_i)."""
    W = RING(0).to_dense()
    lr = 0.05
    gamma = 0.3
    x_hat = torch.zeros(N, D, dtype=torch.float64)

    def step(k, x, g):
        nonlocal x_hat
        stepped = x - lr * g
        sent = x if overlap else stepped
        q = compressor(sent - x_hat).dense()
        x_hat = x_hat + q
        return stepped + gamma * (W @ x_hat - x_hat)

    assert same(trajectory(gossip.Choco(sgd(lr), compressor, gamma), RING, overlap=overlap), recursion(step))


@pytest.mark.parametrize("overlap", [False, True])
@pytest.mark.parametrize("schedule", ["ring", "directed", "one peer", "idle"])
def test_sgp_on_doubly_stochastic_weights_is_dpsgd(schedule, overlap):
    schedule = SCHEDULES[schedule]
    for optimizer in OPTIMIZERS.values():
        sgp = gossip.SGP(optimizer)
        dpsgd = gossip.DPSGD(optimizer)
        assert same(trajectory(sgp, schedule, overlap=overlap), trajectory(dpsgd, schedule, overlap=overlap))
    net = Network(schedule)
    initial_state = gossip.SGP().init(start(), net)
    for _, state in lockstep(gossip.SGP(), lambda x, step: x, net, initial_state, 20):
        assert (state.w - 1).abs().max() < 1e-13


@pytest.mark.parametrize("overlap", [False, True])
def test_sgp_matches_its_formula_on_an_irregular_digraph(overlap):
    P = pushed()
    lr = 0.05
    problem = Problem.drawn()
    x = torch.zeros(N, D, dtype=torch.float64)
    w = torch.ones(N, 1, dtype=torch.float64)
    iterates = []
    for k in range(12):
        g = problem.gradient(x / w, torch.arange(N), k)
        x = P @ x - lr * g if overlap else P @ (x - lr * g)
        w = P @ w
        iterates.append(x / w)
    assert same(trajectory(gossip.SGP(sgd(lr)), SCHEDULES["push"], overlap=overlap), torch.stack(iterates))
    assert (w - 1).abs().max() > 0.1


def test_push_sum_finds_the_average_where_plain_mixing_does_not():
    """Digraph 0→1, 0→2, 1→2, 2→0 with self loops, x = (0, 3, 6): raw limit (3, 2, 4), weights (1, 2/3, 4/3), truth 3."""
    P = torch.tensor([[1 / 3, 0, 1 / 2], [1 / 3, 1 / 2, 0], [1 / 3, 1 / 2, 1 / 2]], dtype=torch.float64)
    net = Network(graphs.static(P))
    initial_state = gossip.SGP().init(torch.tensor([[0.0], [3.0], [6.0]], dtype=torch.float64), net)
    *_, (_, state) = lockstep(gossip.SGP(), lambda x, step: torch.zeros_like(x), net, initial_state, 100)
    assert state.x[:, 0].tolist() == pytest.approx([3, 2, 4])
    assert state.w[:, 0].tolist() == pytest.approx([1, 2 / 3, 4 / 3])
    assert gossip.SGP().params(state)[:, 0].tolist() == pytest.approx([3, 3, 3])


@pytest.mark.parametrize("lazy", [False, True])
def test_exact_diffusion_matches_two_term_recursion(lazy):
    """x^{t+1} = W̄ (2x^t − x^{t−1} − η g^t + η g^{t−1}), first W̄ (x^0 − η g^0)."""
    schedule = SCHEDULES["dense"]
    lr = 0.05
    W = schedule(0).to_dense()
    W = (W + torch.eye(N, dtype=torch.float64)) / 2 if lazy else W
    before: list = []

    def step(k, x, g):
        past = 2 * x - before[0] + lr * before[1] if before else x
        before[:] = x, g
        return W @ (past - lr * g)

    assert same(trajectory(gossip.ExactDiffusion(sgd(lr), lazy), schedule), recursion(step))


@pytest.mark.parametrize("schedule", ["ring", "directed", "one peer"])
def test_gradient_tracking_matches_its_formula(schedule):
    """y^k = W y^{k−1} + g^k − g^{k−1}, x^{k+1} = W (x^k − η y^k)."""
    schedule = SCHEDULES[schedule]
    lr = 0.05
    y = previous_gradient = torch.zeros(N, D, dtype=torch.float64)

    def step(k, x, g):
        nonlocal y, previous_gradient
        y = (schedule(k - 1).to_dense() @ y if k else y) + g - previous_gradient
        previous_gradient = g
        return schedule(k).to_dense() @ (x - lr * y)

    assert same(trajectory(gossip.GradientTracking(sgd(lr)), schedule), recursion(step))


def test_local_steps_at_complete_averaging_are_local_sgd():
    problem = Problem.drawn()
    lr = 0.05
    x = torch.zeros(N, D, dtype=torch.float64)
    for k in range(5):
        for t in range(3):
            x = x - lr * problem.gradient(x, torch.arange(N), 3 * k + t)
        x = x.mean(0).expand(N, D)
    assert same(final(gossip.DPSGD(sgd(lr)), graphs.static(J), problem, 5, local_steps=3), x)


def test_dpsgd_with_and_without_overlap_reaches_published_fixed_points():
    """Two workers, f_i = a_i (x − b_i)² / 2, a = (1, 3), b = (0, 4), W = 1/2, η = 0.1 (Bluefog PR 63)."""
    problem = Problem(torch.tensor([[1.0], [3.0]]).double(), torch.tensor([[0.0], [4.0]]).double())
    W = torch.full((2, 2), 0.5, dtype=torch.float64)
    algorithm = gossip.DPSGD(sgd(0.1))
    x0 = torch.zeros(1, dtype=torch.float64)
    sequential_end = final(algorithm, graphs.static(W), problem, 150, x0)
    overlapped_end = final(algorithm, graphs.static(W), problem, 150, x0, overlap=True)
    assert sequential_end[:, 0].tolist() == pytest.approx([3, 3], abs=1e-6)
    assert overlapped_end[:, 0].tolist() == pytest.approx([2.6087, 3.1304], abs=1e-4)


def test_exact_diffusion_matches_correction_form_under_lr_schedule():
    """x^{t+1} = W̄ (x^t − η_t g + c), c ← c + x^{t+1} − (x^t − η_t g + c), and it still finds the exact optimum."""
    W = (RING(0).to_dense() + torch.eye(N, dtype=torch.float64)) / 2
    c = torch.zeros(N, D, dtype=torch.float64)
    decay = functools.partial(torch.optim.lr_scheduler.StepLR, step_size=5, gamma=0.5)

    def step(k, x, g):
        nonlocal c
        phi = x - 0.2 * 0.5 ** (k // 5) * g + c
        c = c + W @ phi - phi
        return W @ phi

    assert same(trajectory(gossip.ExactDiffusion(gossip.scheduled(sgd(0.2), decay)), RING), recursion(step))
    problem = Problem.drawn(noise=0.0)
    decay_once = functools.partial(torch.optim.lr_scheduler.MultiStepLR, milestones=[20])
    x = final(gossip.ExactDiffusion(gossip.scheduled(sgd(0.8), decay_once)), RING, problem, 350)
    assert (x - problem.optimum).abs().max() < 1e-6


@pytest.mark.parametrize(
    ("algorithm", "optimizer", "local_steps", "exact"),
    [
        (gossip.GradientTracking, sgd(0.05, momentum=0.5, nesterov=True), 1, True),
        (gossip.ExactDiffusion, sgd(0.05, momentum=0.5, nesterov=True), 1, True),
        (gossip.GradientTracking, sgd(0.03), 3, True),
        (gossip.ExactDiffusion, sgd(0.03), 3, True),  # local exact diffusion
        (gossip.GradientTracking, functools.partial(torch.optim.Adam, lr=0.02), 1, True),
        # Σ c = 0 balances the steps, not the gradients.
        (gossip.ExactDiffusion, functools.partial(torch.optim.Adam, lr=0.02), 1, False),
    ],
)
def test_exact_convergence_depends_on_optimizer_and_local_steps(algorithm, optimizer, local_steps, exact):
    problem = Problem.drawn(noise=0.0)
    x = final(algorithm(optimizer), SCHEDULES["ring"], problem, 400, local_steps=local_steps)
    error = float((x - problem.optimum).abs().max())
    assert error < 1e-6 if exact else error > 1e-3


@pytest.mark.parametrize(("lr", "overlap", "stable"), [
    (0.65, True, True), (0.68, True, False), (1.95, False, True), (2.05, False, False),
])  # fmt: skip
def test_overlap_is_stable_below_one_plus_the_smallest_eigenvalue(lr, overlap, stable):
    """η h < 1 + λ_n = 2/3 on an even ring with overlap, and η h < 2 without."""
    problem = Problem.drawn(noise=0.0, curvature=1.0)
    x = final(gossip.DPSGD(optimizer=sgd(lr)), RING, problem, 600, overlap=overlap)
    assert bool(x.abs().max() < 100) == stable


def test_local_momentum_amplifies_the_bias():
    """The fixed point of momentum (η, β) is that of plain steps with η / (1 − β)."""
    problem = Problem.drawn(noise=0.0)
    with_momentum = final(gossip.DPSGD(optimizer=sgd(0.05, momentum=0.5)), RING, problem, 600)
    plain = final(gossip.DPSGD(optimizer=sgd(0.1)), RING, problem, 600)
    assert torch.allclose(with_momentum, plain, rtol=0, atol=1e-10)


def test_known_algorithms_declare_mini_batch_sgd_equivalence():
    known = {gossip.DPSGD, gossip.GradientTracking, gossip.Choco, gossip.SGP, gossip.AllReduce, gossip.ExactDiffusion}
    assert {type(a) for a in VARIANTS.values() if is_mini_batch_sgd(a)} >= known & set(ALGORITHMS)


def test_d2_rejects_eigenvalue_at_or_below_minus_one_third():
    """Even rings have λ_n = −1/3 exactly; a 2×4 torus −0.384 (Bluefog issue 26). Exact diffusion accepts both."""
    grid = graphs.from_edges([(0, 1), (1, 2), (2, 3), (4, 5), (5, 6), (6, 7), (0, 4), (1, 5), (2, 6), (3, 7)])
    for topology, smallest in ((graphs.ring(8), -1 / 3), (grid, None)):
        W = graphs.metropolis(topology)
        lowest = float(torch.linalg.eigvalsh(W.to_dense())[0])
        if smallest is not None:
            assert lowest == pytest.approx(smallest)
        if lowest <= -1 / 3 + 1e-9:
            with pytest.raises(Incompatible, match=f"λ_min = {lowest:.6f}.*lazy=True"):
                gossip.check(gossip.ExactDiffusion(lazy=False), graphs.static(W))
        problem = Problem.drawn(noise=0.0)
        x = final(gossip.ExactDiffusion(optimizer=sgd(0.1)), graphs.static(W), problem, 600)
        assert (x - problem.optimum).abs().max() < 1e-6


@pytest.mark.parametrize("optimizer", [*OPTIMIZERS, "foreach"])
@pytest.mark.parametrize(
    "algorithm", [gossip.GradientTracking(), gossip.ExactDiffusion(), gossip.ExactDiffusion(lazy=False)], ids=repr
)
def test_the_mean_of_a_tracked_gradient_is_the_mean_gradient(algorithm, optimizer):
    """Mean(y) is mean(g), and the correction c of exact diffusion has mean zero."""
    foreach = sgd(0.02, momentum=0.9, nesterov=True, foreach=True)
    algorithm = with_optimizer(algorithm, OPTIMIZERS.get(optimizer, foreach))
    problem = Problem.drawn()
    for schedule in (s for s in SCHEDULES.values() if accepts(algorithm, s)):
        net = Network(schedule)
        last = {}

        def oracle(x, step, net=net, last=last):
            last["g"] = problem.gradient(x, net.workers, step)
            return last["g"]

        initial_state = algorithm.init(torch.zeros(N, D, dtype=torch.float64), net)
        for _, state in lockstep(algorithm, oracle, net, initial_state, 8):
            if "y" in state._fields:
                assert (state.y.mean(0) - last["g"].mean(0)).abs().max() < 1e-12
            if "c" in state._fields:
                assert state.c.mean(0).abs().max() < 1e-12
            assert state.x.isfinite().all()


def test_only_linear_optimizers_match_centralized_training_on_complete_graph():
    b = torch.tensor([[1.0], [5.0], [-2.0]]).double()
    h = torch.tensor([[1.0], [10.0], [0.1]]).double()
    momentum = functools.partial(torch.optim.SGD, lr=0.05, momentum=0.9)
    adam = functools.partial(torch.optim.Adam, lr=0.1)
    for make_optimizer, is_linear in ((momentum, True), (adam, False)):
        x = torch.zeros(1, dtype=torch.float64)
        optimizer = make_optimizer([x])
        for _ in range(20):
            x.grad = (h * (x - b)).mean(0)
            optimizer.step()
        for algorithm, equal in ((gossip.DPSGD(make_optimizer), is_linear), (gossip.AllReduce(make_optimizer), True)):

            def gradient(x, workers, step):
                return h[workers] * (x - b[workers])

            *_, last = gossip.simulate(
                gradient, algorithm, graphs.complete(3), 20, x0=torch.zeros(1).double(), every=20
            )
            assert torch.allclose(last.x[0], x) == equal
