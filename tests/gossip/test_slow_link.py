"""One slow link: its time under each simulated clock, and the warning if nothing uses it."""

import pytest
import torch

import experiments
import gossip
import graphs

N, D, LATENCY, NIC, WORK = 6, 250, 0.01, 1e5, 0.1  # a message has 1,000 bytes
UNUSED = "No message has used the slow link"


def simulate(algorithm, factor, between=(0, 1)):
    links = gossip.links.slow(N, factor, between, latency=LATENCY, bandwidth=NIC)
    cost = gossip.Cost(gossip.work.Constant(WORK), links)
    *_, last = gossip.simulate(lambda x, workers, step: x, algorithm, graphs.ring(N), 5, x0=torch.ones(D), cost=cost)
    return last.seconds


@pytest.mark.parametrize("factor", [1, 10, 100])
def test_round_of_dpsgd_waits_for_the_slow_link(factor, caplog):
    assert simulate(gossip.DPSGD(), factor) == pytest.approx(5 * (WORK + factor * (LATENCY + 4 * D / NIC)))
    assert UNUSED not in caplog.text


def test_unused_link_changes_nothing_and_warns(caplog):
    assert simulate(gossip.DPSGD(), 100, between=(0, 3)) == simulate(gossip.DPSGD(), 1)
    assert caplog.text.count(f"{UNUSED} between workers 0 and 3") == 1


def test_server_behind_the_worst_link_gets_no_warning(tmp_path, caplog):
    options = {
        "task": "quadratic",
        "algorithm": "allreduce",
        "cost": "slow_link",
        "cost.average": "server",
        "rounds": 2,
    }
    usual, slowed = experiments.sweep(over={"cost.links.factor": [1, 100]}, folder=tmp_path, progress=False, **options)
    assert slowed["simulated"] > usual["simulated"]
    assert UNUSED not in caplog.text


@pytest.mark.parametrize(
    "method",
    [
        {"algorithm": "dpsgd"},
        {"algorithm": "choco"},
        {"algorithm": "allreduce"},
        {"algorithm": "easgd"},
        {"algorithm": "adpsgd", "clock": "asynchronous"},
        {"algorithm": "adpsgd", "clock": "live"},
    ],
    ids=lambda method: " ".join(method.values()),
)
def test_factor_can_be_swept_under_every_clock(method, tmp_path, caplog):
    options = {"task": "quadratic", "n": N, "rounds": 20, "cost": "slow_link", "folder": tmp_path, "progress": False}
    usual, slowed = experiments.sweep(over={"cost.links.factor": [1, 1000]}, **options, **method)
    same = experiments.run(**options | {"cost": "lan"}, **method)
    assert usual["simulated"] == pytest.approx(same["simulated"])
    assert slowed["simulated"] > usual["simulated"] or method["clock"] == "live"
    assert not torch.equal(slowed.models, usual.models) or "clock" not in method
    assert UNUSED not in caplog.text
    experiments.run(**options, **method, **{"cost.links.between": [2, 4]})
    assert UNUSED in caplog.text


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"factor": 0.5}, "factor"),
        ({"between": (1, 1)}, "between"),
        ({"between": (0, N)}, "between"),
        ({"latency": 0}, "no time"),
    ],
)
def test_invalid_link_raises(options, words):
    with pytest.raises(ValueError, match=words):
        gossip.links.slow(N, **{"latency": LATENCY} | options)
