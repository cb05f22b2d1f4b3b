"""`gossip.plan` in one's own loop: every process chooses the same, what links and data ask for, and hears when links change."""

import math
import pickle
from collections import namedtuple
from dataclasses import replace
from functools import cache

import pytest
import torch
from torch import nn

import gossip
import graphs
from experiments.runners.processes import launch
from gossip.planning import Planned, choices
from gossip.planning.candidates import METHODS
from gossip.planning.profile import heterogeneity, measure_heterogeneity, sketch_halves
from gossip.planning.seconds import Profile
from gossip.wrapping.options import WrapOptions, check_algorithm, check_values, fill_defaults

MODEL = 4e6  # bytes
SHAPES = [(256, 784), (256,), (128, 256), (128,), (10, 128), (10,)]
WAN = gossip.Cost(gossip.work.Constant(0.03), gossip.Links(latency=0.01, nic=12.5e6, handshake=True))


@cache
def planned_for(cost, h=0.3):
    bytes, profile = 4.0 * sum(map(math.prod, SHAPES)), Profile(4, SHAPES, heterogeneity=h)
    return Planned(tuple(choices(cost, 8, bytes, profile)), cost, bytes, profile)


def at(**links):
    return gossip.Cost(gossip.work.Constant(0.03), gossip.Links(**links))


def test_an_all_reduce_is_advised_where_messages_take_no_time():
    planned = planned_for(at(latency=1e-5, nic=1e10))
    assert planned.choices[0].name == "all-reduce"
    assert "Best: all-reduce. It averages over all workers: gossip does not win here." in str(planned)
    assert "DiLoCo was tried" not in str(planned)


def test_on_a_wan_a_hypercube_is_advised_with_a_warning_that_a_tuned_diloco_may_win():
    cost = gossip.Cost(gossip.work.Constant(0.01), gossip.Links(latency=0.01, nic=12.5e6))
    planned = Planned(tuple(choices(cost, 8, 220_000)), cost, 220_000)
    assert planned.choices[0].name == "CHOCO, block signs, hypercube, overlap"
    assert "DiLoCo was tried with one outer optimizer only" in str(planned)


def test_slow_links_favour_overlap_and_unpacking_gives_best_choice_without_options():
    planned = planned_for(WAN)
    best = planned.choices[0]
    assert (best.method.partition(",")[0], best.options) == ("CHOCO", {"overlap": True})
    plain = min((c for c in planned.choices if (c.local_steps, c.overlap) == (1, False)), key=lambda c: c.score)
    assert list(planned) == [plain.algorithm, plain.mixing]
    assert f"Best without options of wrap: {plain.name}." in str(planned)
    assert all(method in str(planned) for method in METHODS)
    assert all(c.slowdown >= 1 and math.isfinite(c.seconds) for c in planned.choices)
    assert next(c for c in planned.choices if c.name == "all-reduce").algorithm.by == "direct"


def test_corrected_choco_is_advised_for_skewed_data_with_sgd_and_not_with_adam():
    choices = planned_for(at(latency=1e-3, nic=3e7), 0.33).choices
    plain, corrected = (
        next(c for c in choices if c.name == f"{kind}CHOCO, 3 bits, ring") for kind in ("", "corrected ")
    )
    assert corrected.score < plain.score
    assert corrected.adaptive_score > 1.5 * plain.adaptive_score
    assert not any(c.options for c in choices if c.method == corrected.method)


def test_workers_with_the_same_data_take_more_local_steps():
    same, skewed = (planned_for(at(latency=0.1, nic=1e7), h).choices[0] for h in (0.0, 0.5))
    assert same.local_steps > skewed.local_steps


@pytest.mark.parametrize(
    "name",
    [
        "all-reduce",
        "PowerSGD, rank 4",
        "local SGD, 4 local steps",
        "DiLoCo, 2 local steps, overlap",
        "DiLoCo, 8 bits, 8 local steps",
        "DiLoCo, 4 bits, 4 local steps",
        "DiLoCo, 8 bits, 2 local steps, overlap",
        "DiLoCo, 4 bits, 32 local steps, overlap",
        "corrected CHOCO, 3 bits, ring",
        "D-PSGD, 16 bits, one-peer exponential, overlap",
        "CHOCO, 3 bits, exponential, 2 local steps",
        "CHOCO, block signs, ring",
    ],
)
def test_predicted_round_time_matches_simulation(name):
    """Of the algorithm's own messages, on links where their bytes decide."""
    planned = planned_for(at(latency=1e-3, nic=1e5))
    choice = next(c for c in planned.choices if c.name == name)
    algorithm = replace(choice.algorithm, layout=SHAPES) if "PowerSGD" in name else choice.algorithm
    x0, known = torch.zeros(round(planned.bytes / 4)), {"cost": planned.cost, **choice.options}
    first, second = gossip.simulate(lambda x, *_: x + 1, algorithm, choice.mixing, 2, x0=x0, **known)
    assert choice.seconds == pytest.approx(second.seconds - first.seconds, rel=0.01)


def skew(alpha, model, loss=None, pack=lambda x, y: (x, y)):
    """Of 8 workers whose inputs are alike; a worker's label is its own with probability alpha."""
    draws, found = torch.Generator().manual_seed(0), []
    for rank in range(8):
        x, y = 1 + torch.randn(64, 6, generator=draws), torch.randint(8, (64,), generator=draws)
        y[torch.rand(64, generator=draws) < alpha] = rank
        found.append(sketch_halves(model, pack(x, y), loss))
    return heterogeneity(torch.stack([halves for halves, _ in found]), [size for _, size in found])


def test_heterogeneity_grows_with_label_skew_for_any_batch_format():
    torch.manual_seed(0)
    model = nn.Linear(6, 8)
    same, some, all_ = (skew(alpha, model) for alpha in (0, 0.5, 1))
    assert same < 0.02 < 0.08 < some < 0.2 < 0.4 < all_

    def summed(model, batch):
        return nn.functional.cross_entropy(model(batch["x"]), batch["more"].y, reduction="sum")

    More = namedtuple("More", "y note")
    assert skew(0.5, model, summed, lambda x, y: {"x": x, "more": More(y, "text")}) == pytest.approx(some, rel=1e-3)


@pytest.fixture
def alone(monkeypatch):
    """`planned.wrap` for the choices of 8 workers, which returns what it gives to `gossip.wrap`."""
    monkeypatch.setattr("gossip.planning.planned.wrap", lambda optimizer, *given, **options: (*given, options))
    return replace(planned_for(WAN))


def sgd(kind=torch.optim.SGD):
    return kind(nn.Linear(2, 2).parameters(), lr=0.1)


def test_plan_picks_powersgd_for_adam_on_skewed_data(alone):
    alone.wrap(sgd(torch.optim.AdamW))
    assert alone.chosen.name == "PowerSGD, rank 4"
    assert "Best guess with Adam and the like: PowerSGD, rank 4." in str(alone)


@pytest.mark.parametrize(
    "options",
    [
        {"local_steps": 4},
        {"local_steps": 3},
        {"overlap": False},
        {"buckets": 4},
        {"nonfinite": "skip"},
        {"clock": "live"},
    ],
    ids=str,
)
def test_plan_wrap_keeps_user_options_and_picks_compatible_algorithm(alone, options):
    algorithm, mixing, given = alone.wrap(sgd(), **options)
    assert options.items() <= given.items()
    checked = fill_defaults(WrapOptions, given)
    check_values(checked)
    check_algorithm(checked, algorithm, graphs.as_schedule(mixing))
    if options in ({"local_steps": 4}, {"overlap": False}):
        assert alone.chosen is next(c for c in alone.choices if options.items() <= vars(c).items())
    if "clock" in options:
        assert alone.chosen.graph not in ("", "one-peer exponential")


@pytest.mark.slow
@pytest.mark.parametrize("wrapped", [False, True])
def test_replan_reports_slow_link_and_suggests_alternative(alone, wrapped):
    if wrapped:
        alone.wrap(sgd(), local_steps=2, overlap=False)
    used = alone.chosen or next(c for c in alone.choices if not c.options)
    normal = (used.seconds - 0.03 * used.local_steps) / 7
    waits = [{j: normal for j in range(8) if j != i} for i in range(8)]
    assert alone.replanned(waits) is None
    waits[2][3] += 2.0
    said = alone.replanned(waits)
    assert "Worker 2 waits 2e+03 ms a round longer for worker 3" in said
    assert said.endswith(f"as fast as {used.name}.")
    assert wrapped or "local steps" not in said


class Alone:
    """A transport whose two processes say the same."""

    size = 2
    gather = staticmethod(lambda value: [value, value])
    deal = staticmethod(lambda parts, what: parts[0])


def test_replan_after_resume_uses_only_newly_timed_rounds():
    cost = gossip.Cost(gossip.work.Constant(0.01), gossip.Links(latency=1e-3, nic=1e8))
    planned = Planned(tuple(c for c in choices(cost, 2, MODEL) if c.name == "all-reduce"), cost, MODEL)
    planned = replace(planned, choices=(replace(planned.choices[0], seconds=0.05, slowdown=2.0),))
    said = planned.replan({"rounds": 10_010, "rounds timed": 10, "seconds waited for 1": 20.0}, Alone())
    assert "Worker 0 waits 1.96e+03 ms a round longer for worker 1" in said


def test_replan_rejects_report_of_live_optimizer():
    with pytest.raises(ValueError, match="has no rounds .*a live optimizer"):
        Planned((), gossip.Cost(), MODEL).replan({"steps": 100}, Alone())


def _train(model, optimizer, rank, steps):
    for _ in range(steps):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(torch.randn(32, 8)), torch.full((32,), rank)).backward()
        optimizer.step()


def _planned(rank, transport, send):
    torch.manual_seed(rank)
    if rank:  # another processor rounds otherwise, and finds another order
        gossip.planning.planned.choices = lambda *known: choices(*known)[::-1]
    model = nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16), nn.Linear(16, 2))
    before, batch = {name: value.clone() for name, value in model.state_dict().items()}, torch.randn(256, 8)
    random = torch.get_rng_state()
    found = gossip.plan(model, (batch, torch.full((256,), rank)), transport, seconds=0.05)
    assert all(torch.equal(value, before[name]) for name, value in model.state_dict().items())
    assert torch.equal(random, torch.get_rng_state())
    assert found.profile.heterogeneity > 0.1  # each worker has one class
    assert not transport.waited_for  # what was measured is no part of the training's report
    algorithm, mixing = found
    optimizer = gossip.wrap(torch.optim.SGD(model.parameters(), lr=0.1), algorithm, mixing, transport=transport)
    _train(model, optimizer, rank, 3)
    report = optimizer.report()
    assert report["rounds"] == 3
    assert report["rounds timed"] <= 6  # without those of the plan
    found.replan(report, transport)
    for method in METHODS:
        choice = max((c for c in found.choices if c.method == method), key=lambda c: (c.local_steps == 2, c.overlap))
        model, one = nn.Linear(8, 2), replace(found, choices=(choice,))
        optimizer = one.wrap(torch.optim.SGD(model.parameters(), lr=0.1))
        assert (type(optimizer.algorithm), optimizer.overlap) == (type(choice.algorithm), choice.overlap)
        _train(model, optimizer, rank, 4)
        assert optimizer.rounds == 4 // choice.local_steps
        optimizer.finish()
    assert str(pickle.loads(pickle.dumps(found))) == str(found)
    half = gossip.plan(nn.Linear(8, 2).bfloat16(), torch.randn(256, 8).bfloat16(), transport, seconds=0.01)
    assert half.bytes == 4 * 18  # rows are sent in float32
    assert half.profile.heterogeneity < 0.05  # the same data, and other weights

    def fussy(model, inputs):
        assert inputs is batch or not rank
        return model(inputs)

    assert measure_heterogeneity(nn.Linear(8, 2), batch, fussy, transport) is None
    assert measure_heterogeneity(nn.Linear(8, 2 + rank), batch, None, transport) is None
    assert measure_heterogeneity(nn.Linear(8, 2), batch[:1], None, transport) is None
    return str(found), repr(found.choices[0].algorithm)


@pytest.mark.integration
def test_ranks_agree_on_plan_and_wrap_accepts_its_choices():
    first, second = launch.run_processes(_planned, (), 2)
    assert first == second
