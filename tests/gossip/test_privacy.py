"""Private gossip: what noise costs and what it buys, against closed forms."""

import itertools
import math

import pytest
import torch

import gossip
import graphs
from experiments.runners.building import build
from gossip import DPSGD, Decor, Network, PrivateSGD, lockstep
from gossip.privacy import eavesdropper_sigma, epsilon, epsilon_renyi, noise_multiplier, pairwise_loss
from gossip.wrapping.base import get_manager
from tests.support import in_threads
from tests.support.placed import SCHEDULES, D, N, Problem, sgd, start

PROBLEM, RING = Problem.drawn(), SCHEDULES["ring"]


def noise(algorithm, d=20_000, rounds=1, mixed=False) -> torch.Tensor:
    """(n, d): what a step without gradient adds to the models of a ring of 8, before or after the exchange."""
    net = Network(RING)
    state = algorithm.init(torch.zeros(N, d, dtype=torch.float64), net)
    for k in range(rounds):
        net.begin(k)
        state = algorithm.compute(state, torch.zeros_like)
        state = algorithm.communicate(state, net) if mixed else state
    return state.x


# -- what noise buys -------------------------------------------------------------------------------------------------------


def test_renyi_epsilon_matches_reference_and_bounds_exact_epsilon():
    """The minimum over the Rényi order α of ρα + ln(1/δ)/(α − 1) is ρ + 2 √(ρ ln(1/δ)), with ρ = steps/2σ² and δ = 1e−5."""
    for (sigma, steps), known in {(10, 100): 5.298525912, (4, 10): 4.106067823}.items():
        assert epsilon_renyi(sigma, steps, sensitivity=1) == pytest.approx(known, abs=1e-9)
        assert 0.7 * known < epsilon(sigma, steps, sensitivity=1) < known


@pytest.mark.parametrize("sigma", [0.5, 1.0, 8.0])
def test_epsilon_matches_numerically_integrated_delta(sigma):
    """δ = max over events of P(S | x) − e^ε P(S | x′), which for two normal densities is an integral of their difference."""
    e, mu = epsilon(sigma, 4, 1e-3), 2 * 2 / sigma  # one example turns a gradient from C to −C, in each of 4 steps
    z = torch.linspace(-12, 12 + mu, 400_001, dtype=torch.float64)
    p, q = (torch.exp(-((z - m) ** 2) / 2) / math.sqrt(2 * math.pi) for m in (mu, 0.0))
    assert float(torch.trapezoid((p - math.exp(e) * q).clamp(min=0), z)) == pytest.approx(1e-3, rel=1e-3)


def test_on_a_ring_a_worker_recovers_every_noisy_value_that_reaches_it():
    assert pairwise_loss(graphs.ring(8), 5)[0, 1:5].tolist() == pytest.approx([1.0] * 4)
    assert pairwise_loss(graphs.path(40), 35)[:, 0].tolist() == pytest.approx([1.0] * 36 + [0.0] * 4)


@pytest.mark.parametrize("mixing", [graphs.star(5), graphs.torus(4, 4), graphs.one_peer_exponential(8)])
def test_pairwise_loss_equals_renyi_divergence_of_all_observed_messages(mixing):
    schedule = graphs.as_schedule(mixing)
    power, seen = torch.eye(schedule.n, dtype=torch.float64), []
    for t in range(3):
        W = schedule(t).to_dense()
        seen.append(power[W[1] != 0])
        power = W @ power
    A = torch.cat(seen)  # worker 1 sees N(A x, σ² A Aᵀ)
    divergence = 3 / 2 * (A.T @ torch.linalg.pinv(4 * A @ A.T, rtol=1e-10) @ A).diagonal()
    assert torch.allclose(pairwise_loss(mixing, 3, sigma=2.0, order=3.0)[:, 1], divergence)


# -- what it costs ---------------------------------------------------------------------------------------------------------


def test_gradients_are_clipped_and_the_noise_has_the_stated_size():
    lr, clip = 0.5, 3.0
    x = noise(PrivateSGD(sgd(lr), clip=clip, sigma=2.0, batch=4))
    assert x.std(1).tolist() == pytest.approx([lr * 2.0 * clip / 4] * N, rel=0.03)
    assert x.corrcoef().triu(1).abs().max() < 0.04
    net, big = Network(RING), 100 * start()
    state = PrivateSGD(sgd(1.0), clip=clip, sigma=0.0).init(torch.zeros_like(big), net)
    step = PrivateSGD(sgd(1.0), clip=clip, sigma=0.0).compute(state, lambda x: big).x
    assert torch.allclose(step, -clip * big / big.norm(dim=1, keepdim=True))


def test_several_exchanges_are_a_power_of_the_mixing_matrix():
    W = RING(0).to_dense()
    options = {"x0": start(), "rounds": 5}
    *_, last = gossip.simulate(PROBLEM.gradient, PrivateSGD(sgd(), math.inf, 0.0, exchanges=3), RING, **options)
    *_, power = gossip.simulate(PROBLEM.gradient, DPSGD(sgd()), W @ W @ W, **options)
    assert (last.x - power.x).abs().max() < 1e-13
    assert last.messages == 3 * 5 * 2 * N


def test_correlated_noise_sums_to_zero_and_has_closed_form_variance():
    """On a ring, a worker has the noise of two edges: 2 σ_c². In a mean of three workers the inner edges cancel: 2 σ_c²/9."""
    algorithm = Decor(sgd(1.0), clip=1.0, sigma=0.0, correlated=1.0)
    assert noise(algorithm).var(1).tolist() == pytest.approx([2.0] * N, rel=0.05)
    assert noise(algorithm, mixed=True).var(1).tolist() == pytest.approx([2 / 9] * N, rel=0.05)
    assert noise(algorithm, rounds=5, mixed=True).sum(0).abs().max() < 1e-12


@pytest.mark.parametrize(
    "algorithm", [PrivateSGD(sgd(), 1.0, 1.0), Decor(sgd(), 1.0, 1.0)], ids=["PrivateSGD", "Decor"]
)
def test_noise_is_fresh_across_steps_and_restarts_and_independent_of_placement(algorithm):
    def run(placement, transport):
        net = Network(RING, placement, transport, seed=3)
        first = algorithm.init(torch.zeros(len(net.workers), D, dtype=torch.float64), net)
        *_, (_, state) = lockstep(algorithm, lambda x, t: torch.zeros_like(x), net, first, 4)
        return state.x.clone()

    (here,) = in_threads([range(N)], run)
    assert (torch.cat(in_threads([(0, 1, 2), (3,), (4, 5, 6, 7)], run)) - here).abs().max() < 1e-13
    net = Network(RING)
    state, drawn = algorithm.init(torch.zeros(N, 50), net), []
    for _ in range(3):
        for _ in range(2):
            drawn.append(algorithm.compute(state, torch.zeros_like).g.clone())
        state = algorithm.restart(state, state.x, torch.arange(N), net)
    assert all((a - b).abs().max() > 1 for a, b in itertools.combinations(drawn, 2))


@pytest.mark.parametrize(
    "algorithm", [PrivateSGD(sgd(), 1.0, 1.0), Decor(sgd(), 1.0, 1.0)], ids=["PrivateSGD", "Decor"]
)
def test_restart_syncs_noise_counters_to_their_maximum(algorithm):
    """One that was restarted begins to count anew; keys of an edge must be drawn from at both ends alike."""
    net = Network(RING)
    state = algorithm.init(torch.zeros(N, D), net)
    state.t.copy_(torch.tensor([5] * (N - 2) + [0, 6]))
    assert algorithm.restart(state, state.x, torch.arange(N), net).t.tolist() == [6] * N


def test_wrap_draws_fresh_noise_after_averaging_or_worker_failure(tmp_path):
    transport = gossip.connect(0, 1, f"file://{tmp_path / 'store'}")
    x = torch.nn.Parameter(torch.zeros(D))
    optimizer = gossip.wrap(
        torch.optim.SGD([x], lr=1.0),
        PrivateSGD(clip=1.0, sigma=1.0),
        graphs.complete(1),
        transport=transport,
        on_loss="continue",
    )
    steps = []
    for between in (
        lambda: gossip.average_(optimizer),
        lambda: get_manager(optimizer).member.regroup(""),
        lambda: None,
    ):
        before, x.grad = x.detach().clone(), torch.zeros(D)
        optimizer.step()
        steps.append(x.detach() - before)
        between()
    gossip.disconnect()
    assert all((a - b).abs().max() > 0.1 for a, b in itertools.combinations(steps, 2))


@pytest.mark.parametrize("cls", [PrivateSGD, Decor])
def test_missing_or_invalid_clip_and_sigma_raise(cls):
    for options, said in [
        ({}, "clip=None"),
        ({"clip": 1.0}, "sigma=None"),
        ({"clip": -1.0, "sigma": 1.0}, "clip=-1.0"),
        ({"clip": math.inf, "sigma": 1.0}, "with clip=inf"),
    ]:
        with pytest.raises(ValueError, match=said):
            cls(**options)
    with pytest.raises(ValueError, match="Privacy needs sigma > 0"):
        epsilon(0.0, 10)


def test_the_oracle_clips_the_gradient_of_each_example():
    """One example cannot move the mean by more than C/B, whatever it is."""
    torch.manual_seed(0)
    model, loss = torch.nn.Linear(3, 2).double(), torch.nn.functional.mse_loss
    oracle = gossip.Oracle(model, loss, clip=0.5)
    x, (inputs, targets) = torch.randn(4, 8).double(), torch.randn(2, 4, 5, 3).double()
    targets = targets[..., :2]
    found, losses = oracle(x, inputs, targets)
    expected, plain = torch.zeros_like(x), gossip.Oracle(model, loss)
    for b in range(5):
        g = plain(x, inputs[:, b : b + 1], targets[:, b : b + 1])[0]
        expected += g * (0.5 / g.norm(dim=1, keepdim=True)).clamp(max=1) / 5
    assert torch.allclose(found, expected, rtol=0, atol=1e-14)
    assert torch.allclose(losses, plain(x, inputs, targets)[1])
    inputs[:, 0], targets[:, 0] = 1e6, -1e6
    assert (oracle(x, inputs, targets)[0] - found).norm(dim=1).max() <= 2 * 0.5 / 5


def test_cli_clips_per_example_when_algorithm_batch_is_set(tmp_path):
    from tests.support.short_runs import config

    options = ("algorithm=private_sgd", "algorithm.clip=0.3", "algorithm.sigma=1.0", "task=digits", "batch=4")
    task = build(config(*options, "algorithm.batch=${batch}")).task
    g, _ = task.gradient(task.initial().expand(4, -1), torch.arange(4), 0)
    assert g.norm(dim=1).max() <= 0.3
    with pytest.raises(ValueError, match="algorithm.batch=5 must equal the batch size .* batches of 4"):
        build(config(*options, "algorithm.batch=5"))


def test_secret_noise_has_stated_std_and_is_not_reproducible():
    algorithm = PrivateSGD(sgd(1.0), clip=1.0, sigma=2.0, secret=918273645)
    x = torch.cat([noise(algorithm), noise(algorithm)])
    assert x.std(1).tolist() == pytest.approx([2.0] * 2 * N, rel=0.05)  # ten standard errors
    assert x.corrcoef().triu(1).abs().max() < 0.07
    assert algorithm.secret is True


@pytest.fixture
def wrapped_step(tmp_path):
    """Return a function that wraps a new optimizer, and returns its first step without a gradient."""
    transport = gossip.connect(0, 1, f"file://{tmp_path / 'store'}")

    def step(algorithm):
        x = torch.nn.Parameter(torch.zeros(20_000))
        optimizer = gossip.wrap(torch.optim.SGD([x], lr=1.0), algorithm, graphs.complete(1), transport=transport)
        x.grad = torch.zeros_like(x)
        optimizer.step()
        return x.detach()

    yield step
    gossip.disconnect()


@pytest.mark.parametrize(("options", "repeats"), [({}, False), ({"secret": True}, False), ({"secret": False}, True)])
def test_noise_under_wrap_is_secret_by_default(wrapped_step, options, repeats, caplog):
    algorithm = PrivateSGD(clip=1.0, sigma=2.0, **options)
    first, second = wrapped_step(algorithm), wrapped_step(algorithm)
    assert first.equal(second) == repeats
    assert float(first.std()) == pytest.approx(2.0, rel=0.05)
    assert "noise" not in caplog.text


def test_noise_in_a_simulation_is_seeded_by_default():
    assert noise(PrivateSGD(clip=1.0, sigma=2.0)).equal(noise(PrivateSGD(clip=1.0, sigma=2.0, secret=False)))


def test_wrap_asks_for_secret_false_where_noise_cannot_be_secret(wrapped_step):
    class Own(DPSGD):
        adds_noise, clip, sigma = True, 1.0, 1.0

    for algorithm in (Decor(clip=1.0, sigma=1.0), Decor(clip=1.0, sigma=0.0), Own()):
        with pytest.raises(ValueError, match="secret ?= ?False"):
            wrapped_step(algorithm)
    assert float(wrapped_step(Decor(clip=1.0, sigma=2.0, secret=False)).std()) == pytest.approx(2.0, rel=0.05)


def test_a_class_with_batch_and_clip_must_say_whether_it_is_private(wrapped_step):
    class Own(DPSGD):
        batch, clip = 8, 1.0

    class Declared(Own):
        adds_noise = False

    for run in (
        wrapped_step,
        lambda algorithm: next(gossip.simulate(PROBLEM.gradient, algorithm, RING, 1, x0=start())),
    ):
        with pytest.raises(ValueError, match="set adds_noise = True"):
            run(Own())
        run(Declared())


def test_noise_is_divided_by_the_batch_only_if_own_code_clips_each_example(wrapped_step):
    def simulated_step(algorithm):
        return next(gossip.simulate(lambda x, *_: 0 * x, algorithm, graphs.complete(1), 1, x0=torch.zeros(20_000))).x

    for step in (wrapped_step, simulated_step):
        with pytest.raises(ValueError, match="divides its noise by 32.*clipped_examples=True"):
            step(PrivateSGD(sgd(1.0), 1.0, 2.0, batch=32))
        x = step(PrivateSGD(sgd(1.0), 1.0, 2.0, batch=32, clipped_examples=True))
        assert float(x.std()) == pytest.approx(2.0 / 32, rel=0.05)


@pytest.mark.parametrize(
    ("target", "steps", "delta"), [(0.01, 1, 1e-5), (1, 1, 1e-5), (3, 50, 1e-8), (8, 300, 1e-5), (1000, 10**6, 0.1)]
)
def test_noise_multiplier_is_the_least_noise_for_its_target(target, steps, delta):
    sigma = noise_multiplier(target, steps, delta)
    assert epsilon(sigma, steps, delta) <= target < epsilon(0.999999 * sigma, steps, delta)


@pytest.mark.parametrize("graph", [graphs.ring(8), graphs.star(6), graphs.path(5)])
def test_eavesdropper_sigma_follows_from_the_covariance_of_decors_noise(graph):
    algorithm = Decor(sgd(1.0), clip=1.0, sigma=0.5, correlated=0.7)
    state = algorithm.init(torch.zeros(graph.n, 50_000, dtype=torch.float64), Network(graphs.as_schedule(graph)))
    precision = algorithm.compute(state, torch.zeros_like).x.cov().inverse()
    assert eavesdropper_sigma(graph, 0.5, 0.7) == pytest.approx(float(precision.diag().max()) ** -0.5, rel=0.015)
    assert eavesdropper_sigma(graph, 0.5, 1e12) == pytest.approx(0.5 * math.sqrt(graph.n))


def test_eavesdropper_sigma_gives_the_epsilon_that_decors_authors_store():
    """The noises and ε are from their repository, elfirdoussilab1/DECOR."""
    sigma = eavesdropper_sigma(graphs.ring(16), 22.96953177, 94)
    assert epsilon_renyi(sigma, 3500) == pytest.approx(10.459689)


def test_noise_multiplier_and_eavesdropper_sigma_reject_invalid_arguments():
    for arguments in [(0, 1), (math.nan, 1), (math.inf, 1), (1, 0), (1, 1, 1)]:
        with pytest.raises(ValueError, match="target_epsilon > 0"):
            noise_multiplier(*arguments)
    for noises in [(0, 1), (1, -1), (1, math.nan), (1, math.inf)]:
        with pytest.raises(ValueError, match="correlated >= 0"):
            eavesdropper_sigma(RING, *noises)
    for mixing in (graphs.matchings(graphs.ring(4)), (torch.eye(4) + torch.eye(4).roll(1, 0)).double() / 2):
        with pytest.raises(ValueError, match="fixed undirected graph"):
            eavesdropper_sigma(mixing, 1, 1)


@pytest.mark.parametrize("delta", [1e-5, 1e-16, 1e-20, 1e-100])
def test_a_small_delta_is_reached(delta):
    def reached(budget, sigma):
        mu = 2 * math.sqrt(60) / sigma
        lower, upper = (math.erfc((budget / mu + side * mu / 2) / math.sqrt(2)) / 2 for side in (-1, 1))
        return lower - math.exp(budget) * upper

    assert reached(1.0, noise_multiplier(1.0, 60, delta)) / delta == pytest.approx(1)
    assert reached(epsilon(60.0, 60, delta), 60.0) / delta == pytest.approx(1)
