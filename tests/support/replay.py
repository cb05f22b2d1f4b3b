"""Runs a simulation with and without compiled rounds, for the tests that compare them."""

import contextlib
import logging
from dataclasses import dataclass
from functools import partial

import pytest
import torch
from torch.nn import functional

import gossip
import graphs
from experiments.data.tasks.quadratic import quadratic
from gossip.clocks.asynchronous.run import AsynchronousRun
from gossip.replay import choice
from gossip.utils import native

N, D = 5, 12
SGD = partial(torch.optim.SGD, lr=0.02)
RING = graphs.as_schedule(graphs.ring(N))
DECLINED = "The rounds are not compiled, because "
needs_compiler = pytest.mark.skipif(native.compiler() is None, reason="needs a C++ compiler")


@dataclass(frozen=True)
class Normalized(gossip.Algorithm):
    """A user's simplest subclass of `Algorithm`."""

    optimizer: gossip.OptimizerFactory = SGD
    mixes = ("x",)

    def init(self, x, net):
        return gossip.ModelState(x, gossip.LocalOptimizer(self.optimizer, x))

    def compute(self, state, grad):
        state.opt.step(state.x, 5 * functional.normalize(grad(state.x), dim=1))
        return state


def make_task(n=N, d=D, dtype="float64", sigma=0.1):
    return quadratic(n, d, curvature=(0.5, 2), sigma=sigma, dtype=dtype)


def restart_stopwatch(monkeypatch, seconds=0.0):
    """Let the note on `compile` come as in a new process, after so many seconds."""
    monkeypatch.setattr(choice, "SLOW_SECONDS", seconds)
    monkeypatch.setattr(choice._Stopwatch, "seconds", 0.0)
    monkeypatch.setattr(choice._Stopwatch, "has_told", False)


@contextlib.contextmanager
def collect_warnings():
    """Yield a list that receives the text of each warning that `gossip` logs."""
    texts = []
    handler = logging.Handler(logging.WARNING)
    handler.emit = lambda record: texts.append(record.getMessage())
    logging.getLogger("gossip").addHandler(handler)
    try:
        yield texts
    finally:
        logging.getLogger("gossip").removeHandler(handler)


def compare(algorithm, task=None, mixing=RING, rounds=30, every=11, tolerance=1e-9, **options):
    """Assert that `compile=True` gives the ordinary records. Return None if the rounds were compiled, and otherwise why not."""
    task = make_task() if task is None else task
    expected = list(gossip.simulate(task, algorithm, mixing, rounds, every=every, **options))
    with collect_warnings() as texts, count_ordinary_rounds() as ordinary:
        found = list(gossip.simulate(task, algorithm, mixing, rounds, every=every, compile=True, **options))
    for ours, theirs in zip(found, expected, strict=True):
        assert (ours.round, ours.bits, ours.messages) == (theirs.round, theirs.bits, theirs.messages)
        assert ours.seconds == pytest.approx(theirs.seconds, rel=0, abs=0, nan_ok=True)
        assert (ours.x - theirs.x).norm() <= tolerance * theirs.x.norm()
        assert ours.loss == pytest.approx(theirs.loss, rel=tolerance, nan_ok=True)
        assert ours.metrics == pytest.approx(theirs.metrics, rel=1000 * tolerance, nan_ok=True)
    reasons = [text.removeprefix(DECLINED) for text in texts if text.startswith(DECLINED)]
    assert len(reasons) <= 1
    assert reasons or len(ordinary) <= 3, f"{len(ordinary)} rounds were not compiled, and nothing says so"
    return reasons[0] if reasons else None


@contextlib.contextmanager
def count_ordinary_rounds():
    """Yield a list that receives the number of each round, or wave of events, that runs in Python and is kept."""
    rounds = []
    run_round = gossip.run.lockstep.LockstepRun.run_round
    run_wave = AsynchronousRun._run_wave
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(AsynchronousRun, "_run_wave", lambda run, wave: rounds.append(run.round) or run_wave(run, wave))
        patch.setattr(
            gossip.run.lockstep.LockstepRun, "run_round", lambda run: rounds.append(run.round) or run_round(run)
        )
        yield rounds
