"""`interval` in simulated seconds: the rule of `wrap`, for every algorithm and in every placement."""

import dataclasses
import math
import threading
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from torch.optim.lr_scheduler import CosineAnnealingLR, LambdaLR

import gossip
import graphs
from gossip.cost.intervals import Intervals
from gossip.membership.group import Status, View
from gossip.membership.recovery import recover
from gossip.run.lockstep import LockstepRun
from gossip.run.options import RunOptions
from gossip.state import tree
from tests.docs.tables_algorithms import ALGORITHMS, N, made, mixing
from tests.support import in_threads
from tests.support.wrapped_threads import wrapped_in_threads

D, ROUNDS, INTERVAL = 12, 3, 3.0
X0 = torch.linspace(-1, 1, D, dtype=torch.float64)
B = torch.randn(N, D, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
RANDOM = gossip.work.Slow(gossip.work.LogNormal(1.0, seed=1), factor=8, workers=(2,))
SGD = partial(torch.optim.SGD, lr=0.05, weight_decay=0.1)
ADAMW = partial(torch.optim.AdamW, lr=0.05, weight_decay=0.1)
MOMENTUM = partial(SGD, momentum=0.9)

CASES = {cls.__name__: dataclasses.replace(made(cls), optimizer=SGD) for cls in ALGORITHMS if made(cls).steps_locally}
CASES |= {
    "DiLoCo with AdamW": gossip.DiLoCo(ADAMW),
    "DiLoCo with 4 bits": gossip.DiLoCo(MOMENTUM, compressor=gossip.NearestRounding(bits=4)),
    "Choco with signs": gossip.Choco(MOMENTUM, compressor=gossip.Sign(), gamma=0.3),
    "SlowMo that resets": gossip.SlowMo(ADAMW, buffers="reset"),
    "SlowMo that averages": gossip.SlowMo(ADAMW, buffers="average"),
    "StateGossip with AdamW": gossip.StateGossip(ADAMW),
    "RandomWalk with momentum": gossip.RandomWalk(MOMENTUM),
}
RUNS = [(name, False) for name in CASES] + [(name, True) for name in CASES if CASES[name].overlaps]
# These divide by the steps of a round: under wrap each worker by its own, in a simulation all by those of the fastest.
SHARED_COUNT = ("ExactDiffusion", "EXTRA", "LEAD")


def gradient(x, workers, steps):
    """Differs from step to step, so that a batch that is skipped or repeated shows."""
    batch = torch.as_tensor(steps).expand(len(workers))[:, None].double().sin()
    return x - B[workers] + batch, (x - B[workers]).square().sum(1)


def simulated(algorithm, work, rounds=ROUNDS, task=gradient, **options):
    cost = gossip.Cost(work, gossip.Links(latency=0.25))
    return list(gossip.simulate(task, algorithm, mixing(algorithm), rounds, x0=X0, cost=cost, **options))


def assert_same(one, other):
    torch.testing.assert_close(one, other, rtol=0, atol=1e-10, equal_nan=True)


@pytest.mark.parametrize(("name", "overlap"), RUNS)
def test_interval_with_equal_speeds_matches_fixed_local_steps(name, overlap):
    algorithm, work = CASES[name], gossip.work.Constant(0.1)
    cosine = partial(CosineAnnealingLR, T_max=3 * ROUNDS)
    algorithm = dataclasses.replace(algorithm, optimizer=gossip.scheduled(algorithm.optimizer, cosine))
    algorithm = RunOptions(interval=0.3).fit_algorithm(algorithm)
    found, expected = (
        simulated(algorithm, work, overlap=overlap, **length)[-1] for length in ({"interval": 0.3}, {"local_steps": 3})
    )
    assert_same(found.x, expected.x)
    assert (found.loss, found.bits, found.seconds) == pytest.approx((expected.loss, expected.bits, expected.seconds))


def train_wrapped(algorithm, overlap, clock, transport):
    x, worker, step = torch.nn.Parameter(X0.clone()), torch.tensor([transport.rank]), torch.tensor([0])
    options = {"interval": INTERVAL, "overlap": overlap, "transport": transport}
    optimizer = gossip.wrap(algorithm.optimizer([x]), algorithm, mixing(algorithm), **options)

    def closure():
        g, loss = gradient(x.detach()[None], worker, step)
        x.grad = g[0]
        return loss[0]

    while optimizer.rounds < ROUNDS:
        clock.now = getattr(clock, "now", 0.0) + float(RANDOM(worker, step))
        optimizer.step(closure)
        step += 1
    return x.detach().clone()


@pytest.mark.integration
@pytest.mark.parametrize(("name", "overlap"), [run for run in RUNS if run[0] not in SHARED_COUNT])
def test_simulated_interval_run_matches_wrap(name, overlap, monkeypatch):
    clock = threading.local()
    monkeypatch.setattr("time.perf_counter", lambda: getattr(clock, "now", 0.0))
    models = wrapped_in_threads(N, partial(train_wrapped, CASES[name], overlap, clock))
    task = SimpleNamespace(gradient=gradient, layout=gossip.Layout.of(torch.nn.ParameterList([X0])))
    last = simulated(CASES[name], RANDOM, task=task, interval=INTERVAL, overlap=overlap)[-1]
    assert_same(last.x, torch.stack(models))


@pytest.mark.integration
@pytest.mark.parametrize("name", CASES)
def test_placements_agree_even_if_a_process_hosts_only_the_straggler(name):
    schedule = mixing(CASES[name])
    algorithm = gossip.prepare(CASES[name], schedule, D)
    options = RunOptions(interval=INTERVAL, cost=gossip.Cost(RANDOM, gossip.Links(latency=0.25)))

    def train(placement=None, transport=None):
        x = X0.expand(N if placement is None else len(placement.rows), -1).clone()
        run = LockstepRun(gradient, algorithm, schedule, x, options, placement, transport)
        with torch.no_grad():
            run.advance_to(ROUNDS)
        return run.models, run.simulated

    (models, seconds), blocks = train(), in_threads([[0, 1], [2], [3, 4, 5, 6, 7]], train)
    assert_same(torch.cat([rows for rows, _ in blocks]), models)
    assert [own for _, own in blocks] == [seconds] * 3


@pytest.mark.parametrize("name", SHARED_COUNT)
def test_exact_methods_reach_the_optimum_with_unequal_step_counts(name):
    algorithm = dataclasses.replace(CASES[name], optimizer=partial(torch.optim.SGD, lr=0.1))
    work, task = gossip.work.Constant([1.0, 1.5, 3.0, 1.0] * 2), lambda x, workers, steps: x - B[workers]
    (last,) = simulated(algorithm, work, 150, task, interval=INTERVAL, every=150)
    torch.testing.assert_close(last.x, B.mean(0).expand(N, -1), rtol=0, atol=1e-3)


@pytest.mark.parametrize(("name", "end"), [("KGT", 0.5), *((name, 0.75) for name in SHARED_COUNT)])
def test_under_wrap_only_kgt_gives_a_slow_worker_its_full_weight(name, end, monkeypatch):
    """Worker i has its optimum at i, and worker 1 takes three of four steps."""
    clock = threading.local()
    monkeypatch.setattr("time.perf_counter", lambda: getattr(clock, "now", 0.0))

    def train(transport):
        x, algorithm = torch.nn.Parameter(X0[:1].clone()), getattr(gossip, name)()
        sgd = torch.optim.SGD([x], lr=0.1)
        optimizer = gossip.wrap(sgd, algorithm, graphs.complete(2), interval=3.0, transport=transport)
        while optimizer.rounds < 100:
            clock.now = getattr(clock, "now", 0.0) + (3.0, 1.0)[transport.rank]
            x.grad = x.detach() - transport.rank
            optimizer.step()
        return x.item()

    assert wrapped_in_threads(2, train) == pytest.approx([end, end], abs=1e-3)


def test_each_worker_takes_its_own_batches_in_order_and_the_round_waits_for_the_last_step():
    taken = [[] for _ in range(N)]

    def task(x, workers, steps):
        for worker, step in zip(workers.tolist(), steps.tolist()):
            taken[worker].append(step)
        return x

    work = gossip.work.Constant([1.0, 10.0, 2.0, 0.5] * 2)
    records = simulated(gossip.DPSGD(), work, 2, task, interval=3.0)
    assert taken == [list(range(count)) for count in [6, 2, 4, 12] * 2]
    assert records[0].seconds == 10.25
    assert simulated(gossip.DPSGD(), work, 1, task, interval=3.0, overlap=True)[0].seconds == 10.0


def test_an_accumulated_step_takes_the_time_of_all_its_batches():
    found, expected = (
        simulated(gossip.DPSGD(), gossip.work.Constant(1.0), accumulate=2, **length)[-1]
        for length in ({"interval": 5.0}, {"local_steps": 3})
    )
    assert_same(found.x, expected.x)
    assert found.seconds == expected.seconds


def test_lr_schedule_follows_mean_step_count():
    """Half of the workers take 3 steps in a round and half take 1, so the means before the steps are 0, 1, 1 and 2, 3, 3."""
    factory = gossip.scheduled(partial(torch.optim.SGD, lr=1.0), partial(LambdaLR, lr_lambda=lambda t: 10.0**t))
    work, task = gossip.work.Constant([1.0, 3.0] * 4), lambda x, *_: -torch.ones_like(x)
    last = simulated(gossip.DPSGD(factory), work, 2, task, interval=3.0)[-1]
    assert float((last.x - X0).mean()) == pytest.approx((2121 + 101) / 2)


def test_rejoining_worker_copies_optimizer_state_and_keeps_its_speed():
    options = RunOptions(interval=3.0, cost=gossip.Cost(gossip.work.Constant([1.0, 3.0, 1.0, 1.0])))
    options = dataclasses.replace(options, faults=gossip.Faults(gossip.faults.Kill(1, round=1, back=2)))
    run = LockstepRun(gradient, gossip.DiLoCo(ADAMW), graphs.as_schedule(graphs.ring(4)), X0.repeat(4, 1), options)
    run.advance_to(3)
    assert tree.leaves(run.engine.state)["opt.step"].tolist() == [9, 7, 9, 9]
    assert run.simulated == 9.0


def test_recovery_mid_exchange_continues_from_largest_step_count():
    options = RunOptions(interval=3.0, cost=gossip.Cost(gossip.work.Constant([1.0, 3.0])))
    schedule = graphs.as_schedule(graphs.complete(2))

    def train(placement, transport):
        run = LockstepRun(gradient, gossip.DiLoCo(ADAMW), schedule, X0[None].clone(), options, placement, transport)
        run.advance_to(1)
        view = View(0, (0, 1), schedule, transport, dict.fromkeys((0, 1), Status(1, phase="interrupted")))
        recover(run.engine, view, run.connect((0, 1), schedule), run.models)
        run.advance_to(2)
        return tree.leaves(run.engine.state)["opt.step"].tolist()

    assert in_threads([[0], [1]], train) == [[6], [4]]


def test_nonfinite_skip_resets_the_workers_optimizer_buffers():
    def task(x, workers, steps):
        return torch.where(((workers == 3) & (steps == 1))[:, None], math.nan, x)

    options = {"interval": 3.0, "nonfinite": "skip"}
    *_, last = simulated(gossip.DPSGD(MOMENTUM), gossip.work.Constant(1.0), task=task, **options)
    expected = simulated(gossip.DPSGD(MOMENTUM), gossip.work.Constant(1.0), task=task, local_steps=3, nonfinite="skip")
    assert_same(last.x, expected[-1].x)


def test_step_counts_with_random_step_times_match_reference_loop():
    intervals, times = Intervals(RANDOM, N, 20.0), RANDOM(torch.zeros(3000, dtype=torch.int64), torch.arange(3000))
    ends, elapsed = [], 0.0
    for step, seconds in enumerate(times.tolist(), 1):
        elapsed += seconds
        if elapsed >= 20.0:
            ends.append(step)
            elapsed = 0.0
    assert [intervals.count_steps(k + 1)[0] for k in range(len(ends))] == ends


def test_count_rounds_adds_no_round_at_exact_step_boundary():
    intervals = Intervals(gossip.work.Constant([1.0, 3.0]), 2, 3.0)  # a mean of two steps in a round
    assert [intervals.count_rounds(steps) for steps in (5.9, 6, 6 + 1e-12, 6.1)] == [3, 3, 3, 4]


def test_rounding_of_the_step_times_adds_no_step():
    assert Intervals(gossip.work.Constant(0.1), 1, 1.0).count_steps(3).tolist() == [30]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        *[({"interval": bad}, "must be a positive number of seconds") for bad in (-1.0, math.nan, "1")],
        ({"interval": math.inf}, "would never end"),
        ({"cost": None}, "without a cost"),
        ({"cost": gossip.Cost(gossip.work.Constant(0.0))}, "100,000 local steps of worker 0 take only 0 s"),
        ({"local_steps": 2}, "both define when to exchange"),
        ({"local_steps": lambda round, x: 2}, "both define when to exchange"),
        ({"clock": gossip.Asynchronous()}, "the clock's own option interval"),
        ({"overlap": 2}, "overlap=2"),
        ({"algorithm": gossip.AllReduce()}, "so it has no local steps"),
    ],
)
def test_invalid_interval_options_raise(options, message):
    options = {"algorithm": gossip.DPSGD(), "interval": 1.0, "cost": gossip.Cost()} | options
    with pytest.raises(ValueError, match=message):
        list(gossip.simulate(gradient, mixing=graphs.ring(N), rounds=1, x0=X0, **options))
