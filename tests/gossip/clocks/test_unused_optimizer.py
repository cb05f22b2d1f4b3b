"""A user's class that never steps its optimizer is told what the run loses."""

import logging
from dataclasses import dataclass
from functools import partial

import pytest
import torch
from torch.optim.lr_scheduler import StepLR

import experiments
import gossip
import graphs
from experiments.config.options import make_config
from experiments.jobs import job
from tests.support.replay import Normalized, needs_compiler
from tests.support.wrapped_threads import wrapped_in_threads

SGD = partial(torch.optim.SGD, lr=0.1)
HALVING = partial(StepLR, step_size=2, gamma=0.5)
EVERYTHING = gossip.scheduled(gossip.clipped(partial(SGD, momentum=0.9, weight_decay=0.1), 1.0), HALVING)
MODES = {
    "lockstep": {},
    "asynchronous": {"clock": gossip.Asynchronous()},
    "interval": {"interval": 2.0, "cost": gossip.Cost(gossip.work.Constant(1.0))},
    "a failure": {"faults": gossip.faults.Kill(1, round=5)},
    "compiled": {"compile": True},
    "compiled events": {"compile": True, "clock": gossip.Asynchronous()},
}


@dataclass(frozen=True)
class ByHand(Normalized):
    scale: float = 1.0
    overlaps = True

    def compute(self, state, grad):
        state.x.sub_(self.scale * state.opt.lr * grad(state.x))
        return state


@dataclass(frozen=True)
class NowAndThen(Normalized):
    """Steps its optimizer in every fourth round."""

    follows_rounds = True

    def compute(self, state, grad):
        return state

    def communicate(self, state, net):
        if net.round % 4 == 3:
            state.opt.step(state.x, state.x.clone())
        return super().communicate(state, net)


def simulate(algorithm, caplog, rounds=6, **options):
    with caplog.at_level(logging.WARNING, "gossip"):
        list(
            gossip.simulate(
                lambda x, w, _: x - w[:, None], algorithm, graphs.ring(4), rounds, x0=torch.ones(2), **options
            )
        )
    return [text for text in caplog.messages if "not stepped" in text]


@pytest.mark.parametrize(
    ("optimizer", "lost"),
    [
        (gossip.scheduled(SGD, HALVING), "the scheduler"),
        (partial(SGD, momentum=0.9), "the momentum"),
        (partial(SGD, weight_decay=0.1), "the weight decay"),
        (gossip.clipped(SGD, 1.0), "the clipping"),
        (torch.optim.Adam, "the update rule of Adam"),
        (EVERYTHING, "the scheduler, the momentum, the weight decay and the clipping"),
    ],
)
def test_caveat_names_what_is_lost_and_the_cure(optimizer, lost, caplog):
    [text] = simulate(ByHand(optimizer), caplog)
    assert text.startswith(
        f"ByHand has not stepped its optimizer. Unless it does that work itself, the run loses {lost}. To leave that work"
    )
    assert "call state.opt.step(state.x, direction)" in text


@pytest.mark.parametrize(
    "mode", [pytest.param(x, marks=[needs_compiler, pytest.mark.integration]) if "compiled" in x else x for x in MODES]
)
def test_only_a_class_without_steps_is_told_in_every_kind_of_run(mode, caplog):
    decaying = partial(SGD, weight_decay=0.1)
    assert simulate(Normalized(decaying), caplog, **MODES[mode]) == []
    assert simulate(ByHand(SGD), caplog, **MODES[mode]) == []
    assert len(simulate(ByHand(decaying), caplog, **MODES[mode])) == 1


def test_class_that_makes_no_optimizer_from_its_option_is_told(caplog):
    class Without(Normalized):
        def init(self, x, net):
            return gossip.ModelState(x, None)

        def compute(self, state, grad):
            state.x.sub_(0.1 * grad(state.x))
            return state

    assert simulate(Without(SGD), caplog) == []
    [text] = simulate(Without(gossip.scheduled(SGD, HALVING)), caplog)
    assert "loses the scheduler." in text


def test_scheduler_that_the_asynchronous_clock_steps_is_not_lost(caplog):
    assert simulate(ByHand(gossip.scheduled(SGD, HALVING)), caplog, clock=gossip.Asynchronous()) == []


def test_class_that_steps_now_and_then_is_not_told(caplog):
    assert simulate(NowAndThen(EVERYTHING), caplog) == []
    assert simulate(ByHand(EVERYTHING), caplog, rounds=0) == []


@pytest.mark.parametrize(("algorithm", "momentum", "count"), [(ByHand, 0.9, 2), (ByHand, 0, 0), (Normalized, 0.9, 0)])
@pytest.mark.parametrize("finishes", [False, True])
@pytest.mark.filterwarnings("ignore:Detected call of `lr_scheduler.step")
def test_wrap_loses_the_momentum_but_not_the_scheduler(algorithm, momentum, count, finishes, caplog):
    def train(transport):
        x = torch.nn.Parameter(torch.ones(2))
        optimizer = gossip.wrap(SGD([x], momentum=momentum), algorithm(), graphs.path(2), transport=transport)
        scheduler = HALVING(optimizer)
        for _ in range(3 if finishes else 25):
            x.grad = torch.ones(2)
            optimizer.step()
            scheduler.step()
        if finishes:
            optimizer.finish()

    with caplog.at_level(logging.WARNING, "gossip"):
        wrapped_in_threads(2, train)
    assert ["loses the momentum." in text for text in caplog.messages] == [True] * count


@pytest.mark.integration
@pytest.mark.parametrize("options", ["", "clock=asynchronous", "clock=live launch=workers"])
def test_caveat_reaches_a_comparison(options, tmp_path):
    options += (
        f" algorithm={__file__}:ByHand task=quadratic n=2 rounds=4 optimizer.weight_decay=0.1 track=off progress=false"
    )
    job.run(make_config(options.split()), tmp_path / "run")
    assert "does not step its optimizer, so it loses the weight decay" in str(experiments.compare(tmp_path / "run"))
