"""A run says once that compression leaves a part of its model behind; healthy runs say nothing."""

import dataclasses
import logging
import logging.handlers
import pickle
import random
import re
import subprocess
import sys
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn

import gossip
import graphs
from experiments.config.options import make_config
from experiments.data import models
from experiments.data.partition import dirichlet
from experiments.data.tasks.digits import digits
from experiments.runners.building import build
from experiments.runners.trainer import train
from gossip.step_size import lag, search
from tests.support import launch, script, values
from tests.support.wrapped_threads import wrapped_in_threads

ROUNDS = lag.EVERY * (lag.LOOKS + 1)
SPARSE, BLOCKS = gossip.TopK(0.01), gossip.Sign(bucket=256)


def model() -> nn.Module:
    return models.seeded(0, nn.ModuleDict, {"body": nn.Linear(64, 64), "head": nn.Linear(64, 8)})


def quarrel(n: int) -> SimpleNamespace:
    """A task whose workers agree on everything but head.weight."""
    layout = gossip.Layout.of(model())
    start = 0.1 * torch.randn(layout.d, generator=torch.Generator().manual_seed(0))
    goals = start.repeat(n, 1)
    layout.views(goals)["head.weight"].add_(torch.randn(n, 8, 64, generator=torch.Generator().manual_seed(1)))
    return SimpleNamespace(
        n=n, layout=layout, initial=lambda: start, gradient=lambda x, workers, step: x - goals[workers]
    )


def said(caplog) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.name == lag.log.name]


def final(task, algorithm, n=4, **options) -> gossip.Record:
    *_, last = gossip.simulate(task, algorithm, graphs.ring(n), ROUNDS, every=ROUNDS, **options)
    return last


def test_gossip_alone_gets_no_lag_warning(caplog):
    task = quarrel(4)
    starts = task.initial() - task.gradient(task.initial().repeat(4, 1), torch.arange(4), 0)
    final(task, gossip.Choco(partial(torch.optim.SGD, lr=0.0), compressor=SPARSE), x0=starts)
    assert not said(caplog)


@pytest.mark.parametrize("defaults", [{"lr": None}, {}], ids=["as Adafactor of Transformers", "no key"])
def test_optimizer_without_a_rate_is_watched_too(defaults):
    class Unrated(torch.optim.Optimizer):
        def __init__(self, params):
            super().__init__(params, dict(defaults))

        def step(self, closure=None): ...

    def step(transport):
        layer = nn.Linear(64, 64)
        optimizer = gossip.wrap(
            Unrated(layer.parameters()), gossip.Choco(compressor=SPARSE), graphs.ring(3), transport=transport
        )
        for _ in range(lag.EVERY):
            layer.weight.sum().backward()
            optimizer.step()
        return optimizer.steps

    assert wrapped_in_threads(3, step) == [lag.EVERY] * 3


@pytest.mark.parametrize(
    ("kind", "options"),
    [
        (gossip.Choco, {}),
        (gossip.Choco, {"overlap": True}),
        (gossip.Choco, {"clock": gossip.Asynchronous()}),
        (gossip.EFDPSGD, {}),
        (gossip.CompressedPushSum, {}),
    ],
)
def test_lag_warning_names_the_parameter_and_the_remedy_once(kind, options, caplog):
    final(quarrel(4), kind(compressor=BLOCKS), **options)
    assert not said(caplog)
    final(quarrel(4), kind(compressor=SPARSE), **options)
    (notice,) = said(caplog)
    assert notice.startswith(
        "Compressed gossip is not keeping the workers' copies of the parameter head.weight of shape (8, 64) in sync"
    )
    assert "gossip.Sign(bucket=256)" in notice
    assert "compressor=block_sign" in notice


def test_beer_is_watched(caplog):
    final(quarrel(4), gossip.BEER(compressor=SPARSE))
    assert "head.weight" in "".join(said(caplog))


def test_every_run_of_one_algorithm_warns_and_watching_changes_nothing(caplog, monkeypatch):
    algorithm = gossip.Choco(compressor=SPARSE)
    watched = [final(quarrel(4), algorithm) for _ in range(2)]
    assert len(said(caplog)) == 2
    assert gossip.prepare(dataclasses.replace(algorithm, gamma=0.1), graphs.ring(4), 999) == gossip.Choco(
        compressor=SPARSE, gamma=0.1
    )
    monkeypatch.setattr(lag.LagWatch, "observe", lambda *_: None)
    plain = final(quarrel(4), algorithm)
    assert torch.equal(plain.x, watched[0].x)
    assert plain.bits == watched[0].bits


def test_lag_warning_names_an_index_range_without_a_layout(caplog):
    task = quarrel(4)
    final(task.gradient, gossip.Choco(compressor=SPARSE), x0=task.initial())
    (notice,) = said(caplog)
    assert "x[3510:4680]" in notice


def test_a_small_gamma_is_blamed_only_with_compression(caplog):
    final(quarrel(4), gossip.Choco(gamma=0.02))
    assert not said(caplog)
    final(quarrel(4), gossip.Choco(compressor=BLOCKS, gamma=0.02))
    assert "Raise gamma from 0.02" in said(caplog)[0]


def test_lag_warning_advises_lowering_an_unstable_gamma(caplog):
    final(quarrel(4), gossip.Choco(compressor=SPARSE, gamma=0.8))
    (notice,) = said(caplog)
    assert "Lower gamma from 0.8 to" in notice


def read_gamma(advice: str) -> float:
    return float(re.search(r"to (\S+), where", advice)[1])


def sgd(lr: float):
    return partial(torch.optim.SGD, lr=lr)


@pytest.mark.parametrize(
    ("kind", "lr"),
    [
        (gossip.Choco, 2.02),
        (partial(gossip.CorrectedChoco, correction=0), 2.02),
        (gossip.CompressedPushSum, 2.02),
        (gossip.EFDPSGD, 0.4),
        (gossip.BEER, 1.0),
    ],
)
def test_following_the_advice_stops_a_growing_lag(kind, lr, caplog):
    def run(lr, gamma):
        caplog.clear()
        last = final(quarrel(4), kind(optimizer=sgd(lr), compressor=BLOCKS, gamma=gamma))
        return "".join(said(caplog)).partition("keeps growing. ")[2], float(last.x.abs().max())

    advice, size = run(lr, None)
    assert advice.startswith("Lower the learning rate, to half at first")
    assert size > 10
    assert run(lr / 2, None) == ("", pytest.approx(2, abs=1))
    advice, _ = run(0.1, 2.0)
    assert advice.startswith("Gossip alone is unstable here. Lower gamma from 2")
    assert run(0.1, read_gamma(advice)) == ("", pytest.approx(2, abs=1))


def test_lag_warning_advises_raising_gamma_if_smaller_values_are_unstable(caplog):
    """With signs, corrected CHOCO has a correction only at a small γ, and that is unstable here."""
    x0 = torch.randn(4, 512, generator=torch.Generator().manual_seed(0))
    final(lambda x, *_: 0 * x, gossip.CorrectedChoco(compressor=BLOCKS, gamma=0.2), x0=x0)
    (notice,) = said(caplog)
    assert "unstable here. Raise gamma from 0.2" in notice
    final(lambda x, *_: 0 * x, gossip.CorrectedChoco(compressor=BLOCKS, gamma=read_gamma(notice), correction=0), x0=x0)
    assert said(caplog) == [notice]


def test_a_healthy_run_does_not_probe(monkeypatch):
    probes = []
    monkeypatch.setattr(search, "gamma_is_unstable", lambda *arguments: probes.append(arguments))
    final(quarrel(4), gossip.Choco(compressor=BLOCKS))
    assert not probes
    final(quarrel(4), gossip.Choco(optimizer=sgd(2.02), compressor=BLOCKS))
    assert len(probes) == 1


class Shaky:
    """Block signs with a factor from the global generators and a counter. With `only`, it refuses rows of another length."""

    gamma = 1.0

    def __init__(self, only=None):
        self.calls, self.only = 0, only

    def __call__(self, x, key=None):
        if self.only not in (None, x.shape[1]):
            raise RuntimeError("another model")
        self.calls += 1
        shake = float(torch.rand(())) + random.random() + np.random.rand() + self.calls % 7  # noqa: NPY002
        return BLOCKS(x * (1 - shake / 100), key)

    def delta(self, d):
        return 0.5


@pytest.mark.parametrize(("only", "advice"), [(None, "to half at first"), (4680, "rate, or else gamma from 1")])
def test_the_probe_leaves_a_run_with_a_users_compressor_as_it_is(only, advice, caplog, monkeypatch):
    def run():
        for seed in (torch.manual_seed, random.seed, np.random.seed):
            seed(0)
        return final(quarrel(4), gossip.Choco(optimizer=sgd(2.02), compressor=Shaky(only))).x

    warned = run()
    assert advice in said(caplog)[0]
    monkeypatch.setattr(lag.LagWatch, "observe", lambda *_: None)
    assert torch.equal(run(), warned)


def test_no_lag_warning_for_one_worker_or_pure_averaging(caplog):
    gossip.consensus(torch.randn(4, 2000), graphs.ring(4), ROUNDS, compressor=SPARSE)
    task = quarrel(1)
    list(gossip.simulate(task, gossip.Choco(compressor=gossip.RandK(0.001)), torch.ones(1, 1), ROUNDS, every=ROUNDS))
    assert not said(caplog)


@pytest.mark.parametrize(
    ("compressor", "notices"), [(gossip.Sign(), 1), (BLOCKS, 0), (gossip.NearestRounding(), 0)], ids=str
)
def test_single_scale_for_the_whole_model_warns_about_the_last_layer(compressor, notices, caplog):
    task = digits(16, partition=lambda labels, n, seed: dirichlet(labels, n, 0.1, seed), model=models.mlp)
    final(task, gossip.Choco(compressor=compressor), 16)
    assert ["3.weight of shape (10, 128)" in notice for notice in said(caplog)] == [True] * notices


def _wrapped(rank, size, store):
    transport, notices = gossip.connect(rank, size, store), {}
    runs = ("lockstep", BLOCKS, 0.1), ("lockstep", SPARSE, 0.1), ("live", SPARSE, 0.1), ("lockstep", BLOCKS, 2.05)
    for clock, compressor, lr in runs:
        lag.log.addHandler(handler := logging.handlers.BufferingHandler(100))
        net, goal = model(), torch.randn(8, 64, generator=torch.Generator().manual_seed(rank))
        optimizer = torch.optim.SGD(net.named_parameters(), lr=lr)
        optimizer = gossip.wrap(
            optimizer, gossip.Choco(compressor=compressor), graphs.path(size), transport=transport, clock=clock
        )
        for step in range(100_000):
            if (step if clock == "lockstep" else optimizer.live.exchanges + optimizer.live.answers) >= ROUNDS:
                break
            optimizer.zero_grad()
            ((net["head"].weight - goal).square().sum() / 2).backward()
            optimizer.step()
        if clock == "live":
            optimizer.finish()
        notices[clock, compressor, lr] = [record.getMessage() for record in handler.buffer]
    gossip.disconnect()
    return notices


@pytest.mark.integration
def test_only_worker_0_logs_the_lag_warning_under_wrap(tmp_path):
    first, second = values(launch(_wrapped, 2, tmp_path))
    assert not any(second.values())
    assert not first["lockstep", BLOCKS, 0.1]
    assert "keeps growing. Lower the learning rate" in first["lockstep", BLOCKS, 2.05][0]
    for clock in ("lockstep", "live"):
        (notice,) = first[clock, SPARSE, 0.1]
        assert "head.weight" in notice


COMMAND = f"algorithm=choco compressor=topk topology=ring n=16 rounds={ROUNDS} track=off progress=false"
SHOWN = (
    "warning: Compressed gossip is not keeping the workers' copies of the parameter 3.weight of shape (10, 128) in sync"
)


@pytest.mark.integration
def test_command_prints_the_lag_warning_once_and_logs_it(tmp_path):
    code, output = script(
        "from experiments.train import cli; cli()", tmp_path, *COMMAND.split(), f"hydra.run.dir={tmp_path}/run"
    )
    assert code == 0, output
    assert output.count(SHOWN) == 1
    assert "Compressed gossip is not keeping" in (tmp_path / "run" / "log.txt").read_text()


def test_the_command_names_the_learning_rate_first(caplog):
    options = "task=quadratic task.d=512 n=4 algorithm=ef_dpsgd compressor=block_sign progress=false track=off"
    for lr, notices in (0.4, 1), (0.2, 0):
        caplog.clear()
        config = make_config([*options.split(), f"optimizer.lr={lr}", f"rounds={ROUNDS}"])
        train(config, build(config), lambda _: None)
        assert ["keeps growing. Lower the learning rate" in notice for notice in said(caplog)] == [True] * notices


@pytest.mark.slow
def test_lag_warning_is_printed_once_with_several_processes(tmp_path):
    words = [
        sys.executable,
        "-m",
        "experiments.train",
        *COMMAND.split(),
        "launch=blocks",
        f"hydra.run.dir={tmp_path}/run",
    ]
    assert subprocess.run(words, capture_output=True, text=True, check=True, timeout=280).stderr.count(SHOWN) == 1


def test_a_prepared_algorithm_can_be_pickled_whatever_its_schedule():
    W = graphs.metropolis(graphs.ring(4))
    algorithm = gossip.prepare(gossip.Choco(compressor=BLOCKS), graphs.Schedule(4, lambda k: W, 1), 999)
    restored = pickle.loads(pickle.dumps(algorithm))
    assert restored.gamma == algorithm.gamma
    assert restored.lag_watch.parts == algorithm.lag_watch.parts
