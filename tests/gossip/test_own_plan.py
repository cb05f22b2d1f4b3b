"""`gossip.plan` in one's own loop: every process chooses the same, what the links ask for, and hears when they change."""

import math

import pytest
import torch
from torch import nn

import gossip
from experiments.runners import launch
from gossip import planning
from gossip.planning import Planned, choices

MODEL = 4e6  # bytes


@pytest.mark.parametrize(
    ("links", "first"),
    [
        (gossip.Links(latency=1e-5, nic=1e10), "all-reduce"),  # messages take no time
        (gossip.Links(latency=1e-3, nic=1e6), "CHOCO, signs"),  # 4 s a message, of signs an eighth
        (gossip.Links(latency=0.5, nic=1e9), "D-PSGD"),  # an all-reduce takes 14 delays
    ],
)
def test_the_choice_is_what_the_links_ask_for(links, first):
    found = choices(gossip.Cost(gossip.work.Constant(0.01), links), 8, MODEL)
    assert found[0].name.startswith(first)
    assert found[0].score == min(choice.score for choice in found)


def test_no_mixing_is_as_good_as_an_average():
    for choice in choices(gossip.Cost(), 8, MODEL):
        assert choice.slowdown >= 1
        assert math.isfinite(choice.seconds)


@pytest.mark.slow
def test_a_link_that_became_slow_is_named_and_another_choice_proposed():
    cost = gossip.Cost(gossip.work.Constant(0.01), gossip.Links(latency=1e-3, nic=1e8))
    planned = Planned(tuple(choices(cost, 8, MODEL)), cost, MODEL)
    normal = max(0.0, planned.choices[0].seconds - 0.01) / 7
    waits = [{j: normal for j in range(8) if j != i} for i in range(8)]
    assert planned.replanned(waits) is None
    worst = Planned(planned.choices[::-1], cost, MODEL)
    late = [{j: max(0.0, worst.choices[0].seconds - 0.01) / 7 for j in each} for each in waits]
    assert worst.replanned(late) is None  # nothing has changed
    waits[2][3] += 2.0
    said = planned.replanned(waits)
    assert said is not None
    assert "Worker 2 waits 2e+03 ms a round longer for worker 3" in said


class Alone:
    """A transport whose two processes say the same."""

    size = 2
    gather = staticmethod(lambda value: [value, value])
    deal = staticmethod(lambda parts, what: parts[0])


def test_after_a_resume_only_the_new_rounds_are_compared():
    cost = gossip.Cost(gossip.work.Constant(0.01), gossip.Links(latency=1e-3, nic=1e8))
    planned = Planned(tuple(choices(cost, 2, MODEL))[::-1], cost, MODEL)
    said = planned.replan({"rounds": 10_010, "rounds timed": 10, "seconds waited for 1": 20.0}, Alone())
    assert "Worker 0 waits 1.96e+03 ms a round longer for worker 1" in said


def test_the_report_of_a_live_optimizer_is_refused():
    with pytest.raises(ValueError, match="has no rounds, as that of a live optimizer"):
        Planned((), gossip.Cost(), MODEL).replan({"steps": 100}, Alone())


def _planned(rank, transport, send):
    torch.manual_seed(rank)
    if rank:  # another processor rounds otherwise, and finds another order
        planning.choices = lambda *known: choices(*known)[::-1]
    model = nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16), nn.Linear(16, 2))
    before = {name: value.clone() for name, value in model.state_dict().items()}
    found = gossip.plan(model, (torch.randn(32, 8), None), transport, seconds=0.05)
    same = all(torch.equal(value, before[name]) for name, value in model.state_dict().items())
    assert not transport.waited_for  # what was measured is no part of the training's report
    algorithm, mixing = found
    optimizer = gossip.wrap(torch.optim.SGD(model.parameters(), lr=0.1), algorithm, mixing, transport=transport)
    for _ in range(3):
        optimizer.zero_grad()
        model(torch.randn(32, 8)).square().mean().backward()
        optimizer.step()
    report = optimizer.report()
    assert report["rounds timed"] == 3  # without those of the plan
    found.replan(report, transport)
    half = gossip.plan(nn.Linear(8, 2).bfloat16(), torch.randn(4, 8).bfloat16(), transport, seconds=0.01)
    assert half.bytes == 4 * 18  # rows are sent in float32
    return found.choices[0].name, same, str(found).count("\n")


def test_processes_agree_on_a_plan_that_wrap_takes():
    answers = launch.run_processes(_planned, (), 2, timeout=60)
    assert len(set(answers)) == 1
    name, same, lines = answers[0]
    assert same
    assert lines >= 8
