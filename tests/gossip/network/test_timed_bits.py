"""If a cost model chooses the way of an average, the run counts the messages of an algorithm that names this way."""

from dataclasses import replace

import pytest
import torch

import gossip
import graphs
from experiments.record import records
from experiments.train import run
from tests.support.configs import config

N, RING = 6, graphs.ring(6)
ROUTED = gossip.Cost(gossip.work.Constant(0.01), gossip.routed(RING, 12.5e6, 0.01), "fastest")
METHODS = {
    "exact": gossip.AllReduce(),
    "halves": gossip.AllReduce(message_dtype="bfloat16"),
    "compressed": gossip.DiLoCo(compressor=gossip.NearestRounding(4)),
    "gathered": gossip.SparseLoCo(compressor=gossip.TopK(0.1)),
}


def measure(algorithm, cost, d, **options):
    x0 = torch.linspace(1, 2, d)
    *_, last = gossip.simulate(lambda x, *_: x, algorithm, RING, 3, x0=x0, cost=cost, **options)
    return last.bits, last.messages, pytest.approx(last.seconds, rel=1e-3)


@pytest.mark.parametrize("d", [600, 120_000])
@pytest.mark.parametrize("method", METHODS)
def test_time_and_bits_come_from_the_same_allreduce_algorithm(method, d):
    algorithm = METHODS[method]
    real = {by: measure(replace(algorithm, by=by), ROUTED, d) for by in ("doubling", "direct", "graph")}
    for by, expected in real.items():
        assert measure(algorithm, replace(ROUTED, average=by), d) == expected, by
    assert measure(algorithm, ROUTED, d) in [*real.values(), measure(algorithm, replace(ROUTED, average="ring"), d)]


def test_small_graph_allreduce_is_metered_as_all_gather():
    assert measure(gossip.AllReduce(), replace(ROUTED, average="graph"), 600)[0] == 3 * N * (N - 1) * 600 * 32


def test_a_worker_sends_its_model_to_a_server_once():
    assert measure(gossip.AllReduce(), replace(ROUTED, average="server"), 600)[:2] == (3 * N * 600 * 32, 3 * N)


@pytest.mark.parametrize("options", [{"overlap": True}, {"faults": gossip.faults.Kill(2, 1)}])
def test_cost_model_allreduce_matches_explicit_one_with_overlap_or_failure(options):
    algorithm, cost = METHODS["compressed"], replace(ROUTED, average="graph")
    assert measure(algorithm, cost, 600, **options) == measure(replace(algorithm, by="graph"), cost, 600, **options)


def test_byte_budget_uses_allreduce_algorithm_of_cost_model():
    model, cost = torch.nn.Linear(599, 1), replace(ROUTED, average="graph")
    assert gossip.fit_rounds("megabytes:0.125", model, gossip.AllReduce(), RING, cost=cost) == 10  # 12 kB a round


@pytest.mark.parametrize("compressor", ["nearest", pytest.param("threshold", marks=pytest.mark.slow)])
def test_real_processes_meter_the_same_bits_as_simulation(tmp_path, compressor):
    words = ["task=quadratic", "n=4", "rounds=3", "algorithm=diloco", f"compressor={compressor}", "overlap=true"]
    sent = []
    for average, launch in (("graph", "here"), ("graph", "blocks"), ("ring", "here")):
        folder = tmp_path / f"{average}-{launch}"
        folder.mkdir()
        run(config(*words, "cost=routed", f"cost.average={average}", f"launch={launch}"), folder)
        sent.append(records.read(folder).rows[-1]["megabytes"])
    assert sent[0] == sent[1] > sent[2]
