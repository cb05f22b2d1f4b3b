"""Calibration finds the numbers that exchanges were made with, and the command writes a file that a run reads."""

import time

import pytest
import torch

import gossip
import graphs
from experiments import calibrate
from experiments.calibrate import Measured, links
from gossip import Cost, Links
from gossip.cost import compute as work
from gossip.cost import measured


def exchanged(model: Links, n: int, M: int) -> Measured:
    """What the timeline says that calibration would measure."""

    def seconds(W, bytes, bare=False, rest=0.0):
        timeline = gossip.Timeline(Cost(work.Constant(rest), model), n)
        for k in range(10):
            timeline.round(k, W, gossip.Sent(bytes))
        before = timeline.clock.clone()
        timeline.round(10, W, gossip.Sent(bytes))
        own = 2 * model.per_message if bare else 0.0
        return (timeline.clock - before - rest - own).tolist()

    tables = [torch.zeros(n, n, dtype=torch.float64) for _ in range(3)]
    rested = 0.0
    for partner in measured._pairings(n):
        W = torch.eye(n, dtype=torch.float64)
        for i, j in enumerate(partner):
            W[i, j] += 1
        for table, options in zip(tables, ((0.0, True), (0.0,), (M,))):
            for i, s in enumerate(seconds(W, *options)):
                table[i, partner[i]] = s if partner[i] != i else 0.0
        rested = max(rested, *seconds(W, M / 10, rest=100.0))
    everybody = torch.ones(n, n, dtype=torch.float64)
    return Measured(*(t.tolist() for t in tables), max(seconds(everybody, 0.0)), max(seconds(everybody, M)), rested, M)


@pytest.mark.parametrize("n", [2, 4, 5])
@pytest.mark.parametrize("burst", [0.0, 256e3])
def test_calibration_recovers_the_link_parameters(n, burst):
    crowding = 0.2 if n > 2 else 0.0
    truth = Links(0.01, nic=12e6, crowding=crowding, burst=burst, per_message=2e-4, handshake=True)
    found = links(exchanged(truth, n, 4_000_000))
    for name in ("latency", "nic", "crowding", "burst", "per_message", "handshake"):
        assert getattr(found, name) == pytest.approx(getattr(truth, name), rel=1e-6), name
    assert found.bandwidth == float("inf")


def test_one_slow_link_is_not_mistaken_for_nic_crowding():
    bandwidth = torch.full((4, 4), 12e6, dtype=torch.float64)
    bandwidth[0, 2] = bandwidth[2, 0] = 2e5
    found = links(exchanged(Links(1e-3, bandwidth, nic=12e6, handshake=True), 4, 400_000))
    assert found.crowding == 0
    assert found.message(0, 2, 2e5) == pytest.approx(1.001, rel=1e-6)


def test_calibration_recovers_latency_and_bandwidth_per_link():
    latency = torch.tensor([[0.0, 0.01, 0.05], [0.01, 0.0, 0.03], [0.05, 0.03, 0.0]], dtype=torch.float64)
    bandwidth = torch.tensor([[1e15, 5e6, 1e6], [5e6, 1e15, 2e6], [1e6, 2e6, 1e15]], dtype=torch.float64)
    found = links(exchanged(Links(latency, bandwidth, nic=5e6, handshake=True), 3, 1_000_000))
    torch.testing.assert_close(torch.tensor(found.latency, dtype=torch.float64), latency)
    for i, j in ((0, 1), (0, 2), (1, 2), (2, 0)):
        assert found.message(i, j, 1e6) == pytest.approx(float(latency[i, j]) + 1e6 / float(bandwidth[i, j]), rel=1e-6)


@pytest.mark.parametrize("n", [2, 3, 4, 7, 8])
def test_pairings_cover_every_pair_of_workers_once(n):
    rounds = measured._pairings(n)
    met = [(i, j) for partner in rounds for i, j in enumerate(partner) if i != j]
    assert sorted(met) == [(i, j) for i in range(n) for j in range(n) if i != j]
    assert all(partner[j] == i for partner in rounds for i, j in enumerate(partner))


@pytest.mark.integration
def test_calibrate_writes_usable_cost_and_trace_files(tmp_path, capsys):
    out, trace = tmp_path / "cost.yaml", tmp_path / "steps.csv"
    began = time.perf_counter()
    assert not calibrate.main(["n=2", "task=quadratic", "seconds=0.1", f"out={out}", f"trace={trace}"])
    whole = time.perf_counter() - began  # on any machine, a measured part takes less
    said = capsys.readouterr().out
    assert "a local step" in said
    assert "all-reduce" in said
    cost = calibrate.read(str(out))
    assert 1e-6 < float(cost.compute(torch.arange(2), torch.tensor([0, 9])).max()) < whole
    assert 0 < cost.message(0, 1, 0) < cost.message(0, 1, 1e9) < float("inf")
    assert cost.links.handshake
    assert 0 < gossip.seconds_per_round(cost, graphs.complete(2), 4e4) < whole
    steps = work.Trace(trace)(torch.tensor([0, 1]), torch.tensor([0, 1]))
    assert bool((steps > 0).all())


@pytest.mark.parametrize(
    ("words", "named"),
    [
        (["out=x.yaml", "algoritm=dpsgd"], "algoritm"),
        (["out=x.yaml", "n=1"], "no links to measure"),
        ([], "out=cost.yaml"),
    ],
)
def test_invalid_arguments_exit_with_2_and_a_message(words, named, capsys, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert calibrate.main(words) == 2
    said = capsys.readouterr()
    assert named in said.out + said.err
    with pytest.raises(ValueError, match="gossip-sgd calibrate out=nowhere.yaml"):
        calibrate.read("nowhere.yaml")
