"""SPICE and `recipe=gasloc` against Algorithm 1 of their papers, written here worker by worker."""

import functools
import math

import pytest
import torch
from hydra.utils import instantiate

import gossip
import graphs
from experiments.config.options import make_config
from gossip import SPICE
from gossip.attacks import SignFlip
from gossip.clocks.live.pair import refuse_unless_pairwise
from gossip.compress.coding.blockwise import BlockwiseSparse
from gossip.faults import Faults, Kill
from gossip.testing import check_algorithm
from tests.support.placed import Problem, sgd
from tests.support.wrapped_threads import wrapped_in_threads

N, D = 6, 21
PROBLEM, WORKERS = Problem.drawn(N, D), torch.arange(N)
X0 = torch.linspace(-1, 1, D, dtype=torch.float64)
NO_SELF_WEIGHTS = (torch.eye(N).roll(1, 1) + torch.eye(N).roll(2, 1)) / 2
SMALL = functools.partial(SPICE, sgd(0.1), density=0.25, block=8)  # blocks of 8, 8 and 5 numbers


def models(algorithm, mixing, rounds=8, **options):
    records = gossip.simulate(PROBLEM.gradient, algorithm, mixing, rounds, x0=X0, **options)
    return torch.stack([record.x.clone() for record in records])


def reference(schedule, local_steps, density, rate, momentum, rounds=8, overlap=False, beta=0.95):
    """The models after each round. With density 1 it is Algorithm 1 of GASLoC."""
    x, history = X0.repeat(N, 1), []
    y, error, velocity = x.clone(), torch.zeros_like(x), torch.zeros_like(x)
    for k in range(rounds):
        stepped = y
        for t in range(k * local_steps, (k + 1) * local_steps):
            stepped = stepped - 0.1 * PROBLEM.gradient(stepped, WORKERS, t)
        y = y if overlap else stepped
        accumulated, mask = beta * error + x - y, torch.zeros_like(x)
        for block, marks in zip(accumulated.split(8, 1), mask.split(8, 1)):
            order = block.abs().argsort(dim=1, descending=True, stable=True)
            marks.scatter_(1, order[:, : round(density * block.shape[1])], 1.0)
        z, error = y - mask * beta * error, (1 - mask) * accumulated
        residual, W = torch.empty_like(x), schedule(k).to_dense()
        for i in range(N):
            for c in range(D):
                senders = [j for j in range(N) if j == i or (W[i, j] and mask[j, c])]
                residual[i, c] = x[i, c] - z[senders, c].mean()
        velocity = momentum * velocity + residual
        x = x - rate * (residual + momentum * velocity)
        y = x + stepped - y
        history.append(y)
    return torch.stack(history)


@pytest.mark.parametrize(
    ("peers", "local_steps", "overlap"), [(1, 1, False), (2, 3, False), (3, 1, True), (4, 2, True), (5, 1, False)]
)
def test_spice_follows_its_formula(peers, local_steps, overlap):
    circle = graphs.random_circle(N, peers, seed=2)
    found = models(SMALL(), circle, local_steps=local_steps, overlap=overlap)
    assert (found - reference(circle, local_steps, 0.25, 0.9, 0.2, overlap=overlap)).abs().max() < 1e-12


@pytest.mark.parametrize("overlap", [False, True])
def test_wrapped_spice_matches_reference_formula(overlap):
    circle = graphs.random_circle(N, 3, seed=2)

    def train(transport):
        x = torch.nn.Parameter(X0.clone())
        options = {"transport": transport, "local_steps": 2, "overlap": overlap}
        optimizer = gossip.wrap(torch.optim.SGD([x], lr=0.1), SMALL(), circle, **options)
        for step in range(6):
            x.grad = PROBLEM.gradient(x.detach()[None], WORKERS[[transport.rank]], step)[0]
            optimizer.step()
        return x.detach().clone()

    wanted = reference(circle, 2, 0.25, 0.9, 0.2, rounds=3, overlap=overlap)[-1]
    assert (torch.stack(wrapped_in_threads(N, train)) - wanted).abs().max() < 1e-12


def test_beta_sets_the_decay_of_the_error_feedback():
    circle = graphs.random_circle(N, 2, seed=2)
    assert (models(SMALL(beta=0.5), circle) - reference(circle, 1, 0.25, 0.9, 0.2, beta=0.5)).abs().max() < 1e-12


def test_the_recipe_gasloc_is_algorithm_1_of_its_paper():
    recipe = make_config(["recipe=gasloc", f"n={N}"])
    assert recipe["optimizer"]["_target_"] == "torch.optim.AdamW"
    algorithm = instantiate({**recipe["algorithm"], "optimizer": None}, optimizer=sgd(0.1))
    circle, outer = instantiate(recipe["schedule"]), recipe["algorithm"]["outer"]
    assert (circle(0).to_dense() > 0).sum(1).tolist() == [3] * N
    wanted = reference(circle, 3, 1.0, outer["lr"], outer["momentum"])
    assert (models(algorithm, circle, local_steps=3) - wanted).abs().max() < 1e-12
    equation_2 = gossip.GASLoC(sgd(0.1), outer["lr"], outer["momentum"])
    assert (models(equation_2, circle, local_steps=3) - wanted).abs().max() > 0.01


@pytest.mark.parametrize("mixing", [graphs.star(N), graphs.epidemic(N, 2), NO_SELF_WEIGHTS])
def test_dense_spice_matches_noloco_and_dpsgd_for_any_mixing_matrix(mixing):
    assert models(SMALL(), mixing).isfinite().all()
    outer = sgd(0.5, momentum=0.3, nesterov=True)
    dense = models(SMALL(outer, density=1.0), mixing, local_steps=2)
    assert (dense - models(gossip.NoLoCo(sgd(0.1), outer), mixing, local_steps=2)).abs().max() < 1e-12
    overlapped = models(SMALL(sgd(1.0), density=1.0), mixing, overlap=True)
    assert (overlapped - models(gossip.DPSGD(sgd(0.1)), mixing, overlap=True)).abs().max() < 1e-12


def test_a_value_of_zero_counts_as_sent():
    steps = torch.tensor([[1.0, 0.0], [0.0, 0.5]])  # worker 0 moves its first number to 0
    algorithm = SPICE(sgd(1.0), sgd(1.0), density=0.5)
    *_, last = gossip.simulate(lambda *_: steps, algorithm, graphs.complete(2), 1, x0=torch.ones(2))
    assert last.x.tolist() == [[0.0, 0.75], [0.5, 0.5]]


@pytest.mark.parametrize("d", [1, 33, 4096, 4097, 3 * 4096 + 100])
def test_an_index_takes_12_bits(d):
    x = torch.randn(3, d, generator=torch.Generator().manual_seed(d))
    sparse = gossip.TopK(1 / 32, "plain", 4096)(x)
    payload = BlockwiseSparse.encode(sparse.values, sparse.index, d, 4096, 128)
    assert torch.equal(payload.like(payload.parts()).dense(), sparse.dense())
    k = sparse.values.shape[1]
    net, algorithm = gossip.Network(graphs.random_circle(3, 2)), SPICE()
    algorithm.communicate(algorithm.init(x, net), net)
    assert net.meter.bits.tolist() == [2 * (32 * k + 8 * math.ceil(12 * k / 8))] * 3


def test_spice_passes_conformance_checks_on_random_circle():
    check_algorithm(SMALL(), graphs.random_circle(5, 3))


def test_sign_flip_attack_changes_values_but_not_indices():
    steps = torch.tensor([[2.0, 0.0, 1.0], [0.0, 4.0, 1.0]])
    algorithm = SPICE(sgd(1.0), sgd(1.0), density=1 / 3)
    *_, last = gossip.simulate(
        lambda *_: steps, algorithm, graphs.complete(2), 1, x0=torch.zeros(3), attack=SignFlip((1,))
    )
    assert last.x[0].tolist() == [-2.0, 2.0, -1.0]


def test_the_live_clock_is_refused():
    with pytest.raises(gossip.Incompatible, match="one exchange in flight"):
        refuse_unless_pairwise(SPICE())


def test_training_recovers_after_worker_fails_and_rejoins():
    x = models(SMALL(), graphs.random_circle(N, 4), rounds=30, faults=Faults((Kill(1, round=2, back=4),)))
    assert x[5:].isfinite().all()
    assert (x[-1].mean(0) - PROBLEM.optimum).norm() < 0.5 * (X0 - PROBLEM.optimum).norm()


@pytest.mark.parametrize(
    "options", [{"density": 0}, {"density": 32}, {"density": "1/32"}, {"block": 4097}, {"block": 0}, {"beta": 1.5}]
)
def test_bad_options_are_refused(options):
    with pytest.raises(ValueError, match=next(iter(options))):
        SPICE(**options)
