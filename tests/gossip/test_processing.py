"""The processor time of an exchange in simulated seconds, and its measurement."""

import math
from dataclasses import dataclass

import pytest
import torch
from hydra.utils import instantiate

import gossip
import graphs
from experiments.record import names, records
from experiments.train import run
from gossip.planning import processing
from tests.support import configs

CHOCO = gossip.Choco(compressor=gossip.Sign(), gamma=0.5)


def seconds(algorithm, processing, latency=0.0, **options):
    cost = gossip.Cost(gossip.work.Constant(1.0), gossip.Links(latency), processing=processing)
    *_, last = gossip.simulate(lambda x, *_: x, algorithm, graphs.ring(4), 5, x0=torch.ones(64), cost=cost, **options)
    return last.seconds


@pytest.mark.parametrize(
    ("algorithm", "options", "round_without"),
    [
        (CHOCO, {}, 1.5),
        (CHOCO, {"overlap": True}, 1.0),
        (CHOCO, {"local_steps": 3}, 3.5),
        (gossip.PowerSGD(rank=1), {}, 1 + 2 * 6 * 0.5),  # two all-reduces are one exchange
    ],
)
def test_processing_time_is_added_once_per_exchange(algorithm, options, round_without):
    assert seconds(algorithm, 0.0, 0.5, **options) == pytest.approx(5 * round_without)
    assert seconds(algorithm, 0.25, 0.5, **options) == pytest.approx(5 * (round_without + 0.25))


@pytest.mark.parametrize("local_steps", [1, 3])
def test_asynchronous_clock_adds_processing_time_between_rounds(local_steps):
    taken = seconds(gossip.DPSGD(), 0.25, clock=gossip.Asynchronous(), local_steps=local_steps)
    assert taken == pytest.approx(5 * local_steps + 4 * 0.25)


def test_processing_is_not_idle_and_a_round_without_messages_has_none():
    timeline, W = gossip.Timeline(gossip.Cost(processing=0.25), 4), graphs.metropolis(graphs.ring(4))
    timeline.round(0, W, gossip.Sent(8))
    timeline.round(1, W)
    assert (timeline.seconds, float(timeline.idle.sum())) == (2.25, 0.0)


@pytest.mark.parametrize("value", [-1, math.inf, math.nan, "fast", None, True])
def test_invalid_processing_time_raises(value):
    with pytest.raises(ValueError, match="measure_processing"):
        gossip.Cost(processing=value)


@pytest.mark.integration
def test_cli_adds_processing_to_simulated_time(tmp_path):
    small = "n=4", "rounds=4", "track=off", "progress=false", "task=quadratic", "cost=compute"
    run(configs.config(*small, "cost.processing=0.5"), tmp_path)
    assert records.read(tmp_path).rows[-1]["simulated"] == pytest.approx(4 * 0.51)


def test_processing_override_applies_to_cost_file(tmp_path):
    path = tmp_path / "cost.yaml"
    work = "work: {_target_: gossip.work.Constant, seconds: 0.1}"
    path.write_text(f"_target_: gossip.Cost\n{work}\nlinks: {{_target_: gossip.Links}}\n")
    config = configs.config("cost=file", f"cost.path={path}", "cost.processing=0.5")
    assert instantiate(config["cost"]).processing == 0.5


def test_default_processing_does_not_change_group_name():
    cost = {"_target_": "gossip.Cost", "average": "ring"}
    former, default, other = (
        names.make_group_name({"n": 4, "cost": cost | more}) for more in ({}, {"processing": 0.0}, {"processing": 0.1})
    )
    assert former == default != other


@pytest.mark.parametrize("n", [4, 16])
def test_measure_processing_counts_per_worker_and_fixed_time_but_not_optimizer(monkeypatch, n):
    now = [0.0]
    monkeypatch.setattr(processing.time, "perf_counter", lambda: now[0])

    class SlowSGD(torch.optim.SGD):
        def step(self):
            now[0] += 100
            super().step()

    @dataclass(frozen=True)
    class SlowExchange(gossip.DPSGD):
        def send(self, state, net):
            now[0] += 8 + state.x.numel() / 2**20
            super().send(state, net)

    algorithm = SlowExchange(lambda params: SlowSGD(params, lr=0.1))
    measured = gossip.measure_processing(algorithm, graphs.ring(n), torch.nn.Linear(1024, 1024, bias=False))
    assert measured == pytest.approx(8 + 1, abs=0.005)


def test_measure_processing_warns_for_compressor_with_explicit_layout():
    choco = gossip.Choco(compressor=gossip.PerLayer(gossip.Sign(), layout=[(32, 32), (32,)]), gamma=0.5)
    with pytest.warns(UserWarning, match="divided by n=4"):
        assert gossip.measure_processing(choco, graphs.ring(4), torch.nn.Linear(32, 32)) >= 0
