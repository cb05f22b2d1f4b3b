"""A budget buys the most rounds that cost no more, for every algorithm, in `simulate` and in a loop under `wrap`."""

import pickle
import random
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import CosineAnnealingLR

import gossip
import graphs
from gossip.faults import Cut, Drop, Kill
from gossip.local_steps import keep_distance
from tests.support.variants import VARIANTS, quick, schedule_for
from tests.support.wrapped_threads import wrapped_in_threads

D, ROUNDS = 23, 13
RING = graphs.as_schedule(graphs.ring(4))
LINKS = gossip.Links(latency=0.01, nic=1e4)
WAN = gossip.Cost(gossip.work.Slow(gossip.work.Constant(0.01), 3, (1,)), LINKS)
RANDOM = gossip.Cost(gossip.work.Exponential(0.01), LINKS, processing=0.001)
SGD = partial(torch.optim.SGD, lr=0.05)
TOPK = gossip.TopK(0.2)


def make_task(n=4):
    """Quadratics in a matrix and a vector; `calls` counts the gradients."""
    layout = gossip.Layout.of(
        [("w", torch.zeros(4, 5, dtype=torch.float64)), ("b", torch.zeros(3, dtype=torch.float64))]
    )
    b = 0.1 * torch.randn(n, D, dtype=torch.float64, generator=torch.Generator().manual_seed(0))

    def gradient(x, workers, step):
        task.calls += 1
        return x - b[workers], (x - b[workers]).square().sum(1) / 2

    task = SimpleNamespace(n=n, layout=layout, initial=lambda: torch.zeros_like(b[0]), gradient=gradient, calls=0)
    return task


def check_lengths(algorithm, schedule, rounds=ROUNDS, axes=("simulated", "megabytes"), **options):
    """The cost of a real run after so many rounds buys these, and a little less buys fewer. Counts its gradients."""
    records = list(gossip.simulate(make_task(schedule.n), algorithm, schedule, rounds + 8, **options))
    task = make_task(schedule.n)
    for axis in axes:
        costs = [r.seconds if axis == "simulated" else r.bits / 8e6 / schedule.n for r in records]
        for amount in (costs[rounds - 1], costs[rounds - 1] * (1 - 1e-7)):
            expected = sum(cost <= amount for cost in costs)
            assert gossip.fit_rounds(f"{axis}:{amount!r}", task, algorithm, schedule, **options) == expected
    return task.calls


@pytest.mark.integration
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("name", quick(VARIANTS))
def test_dry_run_predicts_simulated_time_of_real_run(name):
    algorithm = VARIANTS[name]
    check_lengths(algorithm, schedule_for(algorithm), axes=["simulated"], cost=WAN)


CHOCO = gossip.Choco(SGD, TOPK, gamma=0.3)
STAGES = gossip.Choco(SGD, gossip.WarmUp(gossip.TopK(0.1), stages=2, rounds=5, factor=2), gamma=0.2)
SITUATIONS = {
    "random steps": (CHOCO, RING, {"cost": RANDOM, "local_steps": 3, "overlap": 2}),
    "accumulation": (gossip.AllReduce(SGD), RING, {"cost": RANDOM, "accumulate": 2}),
    "interval": (gossip.DiLoCo(SGD), RING, {"cost": RANDOM, "interval": 0.03}),
    "fragments": (gossip.DiLoCo(SGD, fragments=5), RING, {"local_steps": 2, "overlap": 1}),
    "two hops": (gossip.DiLoCo(SGD, compressor=gossip.NearestRounding(4)), RING, {"local_steps": 9, "overlap": True}),
    "stages": (STAGES, RING, {}),
    "period": (gossip.DPSGD(SGD), graphs.one_peer_exponential(8), {"rounds": 40, "overlap": True}),
    "pauses": (gossip.DPSGD(SGD), graphs.every(5, RING), {"rounds": 30}),
    "random graphs": (gossip.DPSGD(SGD), graphs.matchings(graphs.ring(6)), {}),
    "a cut": (CHOCO, RING, {"faults": Cut((0, 1), round=3, until=7)}),
    "a return": (CHOCO, RING, {"faults": Kill(2, round=3, back=7), "axes": ["simulated"]}),
    "lost messages": (gossip.SGP(SGD), RING, {"faults": Drop(0.3)}),
    "pairs": (CHOCO, RING, {"clock": gossip.Asynchronous()}),
    "a server": (gossip.AllReduce(SGD), RING, {"clock": gossip.Asynchronous(), "cost": RANDOM}),
}


@pytest.mark.parametrize("name", SITUATIONS)
def test_budget_is_fitted_without_computing_gradients(name):
    algorithm, schedule, options = SITUATIONS[name]
    assert check_lengths(algorithm, schedule, **{"cost": WAN} | options) == 0


@dataclass(frozen=True)
class Triggered(gossip.DPSGD):
    """It sends only once the models have moved."""

    def communicate(self, state, net):
        if state.x.abs().max() > 0.02:
            net.mix(state.x)
        return state


def test_data_dependent_cost_is_fitted_with_real_gradients():
    assert check_lengths(Triggered(SGD), RING, axes=["megabytes"]) > 0
    assert check_lengths(gossip.DPSGD(SGD), RING, axes=["simulated"], cost=WAN, local_steps=keep_distance(1e-2)) > 0


def test_trial_runs_preserve_global_rng_state():
    def gradient_with_dropout(x, workers, step):
        return nn.functional.dropout(x - 1) + 0 * (random.random() + np.random.rand())  # noqa: NPY002

    def read_states():
        return torch.get_rng_state().tolist(), random.getstate(), pickle.dumps(np.random.get_state())  # noqa: NPY002

    before = read_states()
    assert gossip.fit_rounds("megabytes:0.001", gradient_with_dropout, Triggered(SGD), RING, x0=torch.zeros(D)) == 5
    assert read_states() == before


def test_simulate_fits_the_scheduler_to_messages_of_variable_length():
    def make_algorithm(rounds):
        optimizer = gossip.scheduled(SGD, partial(CosineAnnealingLR, T_max=rounds))
        return gossip.Choco(optimizer, gossip.Threshold(0.2), gamma=0.3)

    def run(rounds):
        return list(gossip.simulate(make_task(), make_algorithm(rounds), RING, rounds))[-1]

    *_, last = gossip.simulate(make_task(), make_algorithm, RING, budget="megabytes:0.002")
    assert torch.equal(last.x, run(last.round).x)
    assert last.bits / 8e6 / 4 <= 0.002 < run(last.round + 1).bits / 8e6 / 4


def test_wrapped_loop_meets_byte_budget_fitted_from_model():
    def make_model():
        return nn.Sequential(nn.Linear(5, 4).requires_grad_(False), nn.BatchNorm1d(4), nn.Linear(4, 3))

    options = {"local_steps": 2, "buffers": "mix"}
    rounds = gossip.fit_rounds("megabytes:0.001", make_model(), CHOCO, RING, **options)

    def train(transport):
        model, sent = make_model(), []
        optimizer = gossip.wrap(SGD(model.parameters()), CHOCO, RING, transport=transport, model=model, **options)
        for _ in range(2 * (rounds + 1)):
            optimizer.zero_grad()
            model(torch.randn(8, 5)).square().mean().backward()
            optimizer.step()
            sent.append(int(optimizer.net.meter.bits.sum()) / 8e6)
        return sent

    for sent in wrapped_in_threads(4, train):
        assert sent[2 * rounds - 1] <= 0.001 < sent[-1]


def test_float_rounding_does_not_shorten_fitted_run():
    cost = gossip.Cost(gossip.work.Constant(0.1))
    found = [gossip.fit_rounds(f"simulated:{s}", make_task(), gossip.DPSGD(), RING, cost=cost) for s in (0.3, 1e4)]
    assert found == [3, 100_000]


@pytest.mark.parametrize(
    ("budget", "n", "message"),
    [
        ("simulated", 4, "must have the form AXIS:NUMBER"),
        ("simulated:7.5s", 4, "must have the form AXIS:NUMBER"),
        ("mb:3", 4, "must count .* got mb:3"),
        *[(f"megabytes:{amount}", 4, "must have a finite amount above 0") for amount in ("0", "-1", "nan", "inf")],
        ("megabytes:1e-6", 4, "spent before round 1 ends, at megabytes:0.000368"),
        ("megabytes:1e12", 4, r"buys about 2.7e\+15 rounds"),
        ("megabytes:1", 1, "rounds in a row send nothing"),
        ("simulated:1", 4, "without a cost"),
    ],
)
def test_malformed_or_unsatisfiable_budget_raises(budget, n, message):
    with pytest.raises(ValueError, match=message):
        gossip.fit_rounds(budget, make_task(n), gossip.DPSGD(), graphs.complete(1) if n == 1 else RING)


def test_ambiguous_run_length_or_trial_without_data_raises():
    for length in ({}, {"rounds": 3, "budget": "megabytes:1"}):
        with pytest.raises(TypeError, match="exactly one of rounds and budget"):
            next(gossip.simulate(make_task(), gossip.DPSGD(), RING, **length))
    with pytest.raises(ValueError, match="Linear without data"):
        gossip.fit_rounds("megabytes:1", nn.Linear(9, 9), gossip.Choco(SGD, gossip.Threshold(0.2), gamma=0.3), RING)


class Alternating(gossip.Algorithm):
    """It rounds every second message. Its exchange is the library's, and follows the schedule."""

    mixes, traffic_period = ("x",), 2

    def init(self, x, net):
        self.net = net
        return gossip.ModelState(x, None)

    def compute(self, state, grad):
        return state

    @property
    def message_dtype(self):
        return "bfloat16" if hasattr(self, "net") and self.net.round % 2 else None


@pytest.mark.parametrize("algorithm", [gossip.DiLoCo(SGD, fragments=2), Alternating()], ids=["averages", "gossip"])
def test_budget_accounts_for_periods_of_algorithm_and_schedule(algorithm):
    check_lengths(algorithm, graphs.one_peer_exponential(8), rounds=61, axes=["megabytes"])


class Tiring(gossip.Cost):
    def compute(self, workers, steps):
        return super().compute(workers, steps) * (1 + 2 * (steps >= 20))


@dataclass(frozen=True)
class Adaptive:
    """It keeps more once there are gradients."""

    def __call__(self, x, key=None):
        return gossip.TopK(0.5 if x.any() else 0.05)(x, key)

    def delta(self, d):
        return 0.05


def test_custom_cost_or_compressor_is_not_assumed_constant():
    check_lengths(gossip.DPSGD(SGD), RING, rounds=30, axes=["simulated"], cost=Tiring(gossip.work.Constant(0.01)))
    assert check_lengths(gossip.Choco(SGD, Adaptive(), gamma=0.3), RING, axes=["megabytes"]) > 0


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("compressor", [gossip.Threshold(0.2), STAGES.compressor], ids=["trial", "rehearsal"])
def test_no_scheduler_runs_past_its_end(compressor):
    def make_algorithm(rounds):
        def factor(step):
            assert step <= rounds
            return 1 - step / rounds

        scheduler = partial(torch.optim.lr_scheduler.LambdaLR, lr_lambda=factor)
        return gossip.Choco(gossip.scheduled(SGD, scheduler), compressor, gamma=0.3)

    *_, last = gossip.simulate(make_task(), make_algorithm, RING, budget="megabytes:0.003", every=10**6)
    assert 0.0028 < last.bits / 8e6 / 4 <= 0.003


@pytest.mark.parametrize("clock", [None, gossip.Asynchronous()])
@pytest.mark.parametrize(("factor", "miss"), [(2.0, "above"), (0.5, "more than a round below")])
def test_a_run_that_misses_its_budget_warns(clock, factor, miss, monkeypatch):
    fit = gossip.run.budget.fit_budget

    def mistaken(budget, *args, **options):
        return fit(budget.scaled(factor), *args, **options)

    monkeypatch.setattr("gossip.simulation.fit_budget", mistaken)
    with pytest.warns(UserWarning, match=f"which is {miss} its budget"):
        list(gossip.simulate(make_task(), gossip.DPSGD(SGD), RING, budget="megabytes:0.01", clock=clock))


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("as_function", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_divergence_after_first_trial_raises(as_function):
    def gradient(x, workers, step):
        return (x - 1 - workers[:, None]) * (1 if step < 310 else torch.inf)

    algorithm = gossip.Choco(SGD, gossip.Threshold(0.2), gamma=0.3)
    given = (lambda rounds: algorithm) if as_function else algorithm
    with pytest.raises(gossip.NotFinite):
        list(gossip.simulate(gradient, given, RING, budget="megabytes:0.2", x0=torch.zeros(D), every=10**6))


@pytest.mark.slow
def test_a_trial_may_end_before_a_fault():
    options = {"faults": Kill(2, round=305), "cost": WAN, "local_steps": lambda round, x: 1}
    assert gossip.fit_rounds("simulated:25", make_task(), lambda rounds: gossip.DPSGD(SGD), RING, **options) > 305


ROUTED = gossip.Cost(gossip.work.Constant(0.01), gossip.routed(graphs.ring(4), bandwidth=1e4, latency=0.01))


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    ("algorithm", "schedule", "options"),
    [
        (gossip.DPSGD(SGD), graphs.one_peer_exponential(4), {"cost": ROUTED, "overlap": True}),
        (gossip.AllReduce(SGD, by="graph"), RING, {"cost": ROUTED}),
        (gossip.DiLoCo(SGD, by="graph", compressor=gossip.NearestRounding(4), fragments=2), RING, {"cost": WAN}),
        (gossip.RandomWalk(SGD), RING, {"cost": WAN}),
    ],
    ids=["shared lines", "averages along the graph", "compressed averages", "idle workers"],
)
def test_budgets_hold_where_rounds_differ(algorithm, schedule, options):
    assert check_lengths(algorithm, schedule, **options) == 0
