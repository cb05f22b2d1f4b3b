"""A slow worker must not decide the model: a law for every algorithm under every clock without rounds.

Four workers have f_i(x) = (x − b_i)²/2 with b = 4, 0, 0, 0, and worker 0 is four times slower. As the rate decays, the mean
ends at Σ p_i b_i. The p_i are the workers' shares of all steps, or equal if the method corrects for that. A straggler that
trains on alone takes the mean above 2.
"""

import dataclasses
import math
from functools import partial

import pytest
import torch
from torch.optim.lr_scheduler import ChainedScheduler, CosineAnnealingLR, ExponentialLR, LambdaLR, ReduceLROnPlateau

import gossip
import graphs
from experiments.runners.building import build
from experiments.runners.trainer import train
from gossip.wrapping.position.batches import RepeatedBatches
from gossip.wrapping.position.progress import FollowingScheduler
from tests.docs.tables_algorithms import ALGORITHMS, asynchronous, live, made
from tests.support import PATIENCE, launch, until, values
from tests.support.configs import config
from tests.support.pairwise import sampled
from tests.support.variants import adaptive

B = torch.tensor([4.0, 0.0, 0.0, 0.0]).double()
SECONDS = [4.0, 1.0, 1.0, 1.0]
STEP_WEIGHTED_MEAN = 4 / 13
OPTIMUM = 1.0
STEPS = 80
COST = gossip.Cost(gossip.work.Constant(SECONDS))


def decaying(lr):
    return gossip.scheduled(partial(torch.optim.SGD, lr=lr), partial(CosineAnnealingLR, T_max=STEPS))


def final_mean(algorithm, local_steps=1, **options):
    algorithm = dataclasses.replace(algorithm, optimizer=decaying(0.15))
    rounds = STEPS // local_steps
    *_, last = gossip.simulate(
        lambda x, workers, steps: x - B[workers, None],
        algorithm,
        graphs.ring(4),
        rounds,
        every=rounds,
        local_steps=local_steps,
        x0=torch.zeros(16).double(),
        cost=COST,
        clock=gossip.Asynchronous(**options),
    )
    return float(last.x.mean())


ASYNCHRONOUS = [(cls, reweight) for cls in ALGORITHMS if asynchronous(made(cls)) for reweight in (False, True)]


@pytest.mark.parametrize(("cls", "reweight"), sampled(ASYNCHRONOUS))
def test_asynchronous_straggler_bias_matches_theory(cls, reweight):
    algorithm = made(cls)
    mean = final_mean(algorithm, reweight=reweight)
    pushes = "column_stochastic" in algorithm.requires  # a worker that pushes rarely gathers weight in proportion
    corrects_bias = algorithm.exact and not algorithm.averages_gradients
    if (reweight and not adaptive(algorithm)) or pushes or corrects_bias:
        assert mean == pytest.approx(OPTIMUM, abs=0.2)
    elif adaptive(algorithm) or cls is gossip.AdaGossip:
        # Normalised steps lead from the mean of the b_i towards their median.
        assert -0.05 < mean < OPTIMUM + 0.05
    elif cls is gossip.SPICE:  # a number that is not sent stays near each worker's own b_i
        assert STEP_WEIGHTED_MEAN < mean < OPTIMUM
        assert final_mean(dataclasses.replace(algorithm, density=1.0)) == pytest.approx(STEP_WEIGHTED_MEAN, abs=0.08)
    else:
        assert mean == pytest.approx(STEP_WEIGHTED_MEAN, abs=0.08)


CLOCKS = {
    "adapt first": {"adapt_first": True},
    "no wait": {"wait": False},
    "swarm": {"geometric": True, "wait": False, "local_steps": 2},
    "paced": {"interval": 4.0, "phases": [[0, "synchronous"]]},
    "adaptive": {"waiting": (0.2, 0.5)},
    "hybrid": {"groups": [[0], [1, 2, 3]]},
}


@pytest.mark.parametrize("name", CLOCKS)
def test_straggler_bias_matches_theory_for_every_clock_variant(name):
    assert final_mean(gossip.DPSGD(), **CLOCKS[name]) == pytest.approx(STEP_WEIGHTED_MEAN, abs=0.08)
    assert final_mean(gossip.DPSGD(), reweight=True, **CLOCKS[name]) == pytest.approx(OPTIMUM, abs=0.2)


@pytest.mark.parametrize("cls", [gossip.DPSGD, gossip.AllReduce])
def test_lr_schedule_follows_mean_step_count_across_workers(cls):
    """With gradients of 1, the mean moves by Σ_t η_t, whoever has computed them."""
    factory = gossip.scheduled(partial(torch.optim.SGD, lr=1.0), partial(LambdaLR, lr_lambda=lambda t: 0.9**t))
    clock = gossip.Asynchronous()
    x = torch.zeros(4, 1).double()
    run = clock.start(cls(factory), lambda x, *_: torch.ones_like(x), graphs.as_schedule(graphs.ring(4)), x, cost=COST)
    run.advance(updates=40)
    model = run.progress.state.s[0] if cls is gossip.AllReduce else run.models.mean()
    assert float(model) == pytest.approx(-sum(0.9**t for t in range(10)), abs=1e-12)


def test_the_scheduler_of_an_outer_optimizer_follows_the_rounds():
    outer = gossip.scheduled(partial(torch.optim.SGD, lr=1.0), partial(ExponentialLR, gamma=0.5))
    algorithm = gossip.NoLoCo(decaying(0.1), outer=outer)
    schedule = graphs.as_schedule(graphs.ring(4))
    run = gossip.Asynchronous().start(algorithm, lambda x, *_: x, schedule, torch.ones(4, 1), local_steps=5)
    run.advance(updates=3 * 4 * 5)
    assert run.progress.state.outer[0].lr == 0.25
    assert run.progress.state.opt.lr == pytest.approx(0.05 * (1 + math.cos(math.pi * 14 / STEPS)))


def final_evaluation(run_config):
    rows = []
    train(run_config, build(run_config), rows.append)
    return rows[-1]


def test_cli_reweight_reduces_straggler_bias():
    overrides = [
        "task=random_quadratic",
        "n=4",
        "algorithm=adpsgd",
        "cost=stragglers",
        "cost.work.factor=4",
        "rounds=200",
    ]
    overrides += ["scheduler=cosine", "optimizer.lr=0.05", "evaluate_every=200", "track=off"]
    plain, reweighted = (
        final_evaluation(config(*overrides, f"clock.reweight={value}"))["eval/average/suboptimality"]
        for value in ("false", "true")
    )
    assert reweighted < plain / 10


# -- in real time --------------------------------------------------------------------------------------------------------

LIVE = [cls for cls in ALGORITHMS if live(made(cls))]


def live_run(transport, due, algorithm, reweight):
    """Run one worker's loop. It is paced by the shared times `due` (n,), so that the load of the machine does not matter."""
    rank = transport.rank
    x = torch.nn.Parameter(torch.zeros(16).double())
    optimizer = torch.optim.SGD([x], lr=0.15)
    optimizer = gossip.wrap(optimizer, algorithm, graphs.ring(4), transport=transport, clock="live", reweight=reweight)
    scheduler = optimizer.follow(CosineAnnealingLR(optimizer, STEPS))
    for _ in optimizer.until(STEPS):
        until(lambda: due[rank] <= due.min())
        x.grad = x.detach() - B[rank]
        optimizer.step()
        scheduler.step()
        if optimizer.steps > 1 and due.min() > 4:  # all have stepped, and so they answer
            with optimizer.live.lock:
                assert optimizer.live.lock.wait_for(
                    lambda: not any(e.pending for e in optimizer.live.edges.values()), PATIENCE
                )
        due[rank] += SECONDS[rank]
    due[rank] = math.inf
    optimizer.finish()
    return float(x.detach().mean())


def live_runs(rank, size, store, due):
    transport = gossip.connect(rank, size, store)
    cases = [(cls, reweight) for cls in LIVE for reweight in (False, True)]
    results = {
        (cls.__name__, reweight): live_run(transport, times, made(cls), reweight)
        for times, (cls, reweight) in zip(due, cases)
    }
    gossip.disconnect()
    return results


def test_live_straggler_bias_matches_theory(tmp_path):
    due = torch.tensor(SECONDS).repeat(2 * len(LIVE), 1).share_memory_()
    workers = values(launch(live_runs, 4, tmp_path, due, timeout=400))
    for cls in LIVE:
        plain, reweighted = (workers[0][cls.__name__, reweight] for reweight in (False, True))
        if adaptive(made(cls)):
            assert -0.05 < plain < reweighted < OPTIMUM + 0.05, cls
        else:
            assert plain == pytest.approx(STEP_WEIGHTED_MEAN, abs=0.08), cls
            assert reweighted == pytest.approx(OPTIMUM, abs=0.2), cls


@pytest.mark.parametrize("chained", [False, True])
def test_following_scheduler_tracks_progress_regardless_of_step_calls(chained):
    optimizer = torch.optim.SGD([torch.zeros(1)], lr=1.0)
    progress = [0]
    cosine = CosineAnnealingLR(optimizer, 4)
    scheduler = FollowingScheduler(ChainedScheduler([cosine]) if chained else cosine, lambda: progress[0], every=10)
    rates = []
    for progress[0] in (0, 9, 20, 20, 29, 40, 70):
        scheduler.step()
        rates += scheduler.get_last_lr()
    assert rates == pytest.approx([1, 1, 0.5, 0.5, 0.5, 0, 0])
    assert scheduler.optimizer is optimizer
    with pytest.raises(TypeError, match="mean_steps"):
        FollowingScheduler(ReduceLROnPlateau(optimizer), lambda: 0)


def test_repeat_batches_reshuffles_each_pass():
    sampler = torch.utils.data.DistributedSampler(range(20), 1, 0)
    stream = RepeatedBatches(torch.utils.data.DataLoader(range(20), 20, sampler=sampler))
    first = next(stream).tolist()
    second = next(stream).tolist()
    assert first != second
    assert sorted(first) == sorted(second)
    with pytest.raises(ValueError, match="no batch from its list_iterator in pass 2"):
        list(RepeatedBatches(iter([1])))
