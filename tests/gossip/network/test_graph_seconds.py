"""The seconds of averages with by="graph", where that way competes for the fastest, and of hops that overlap cannot hide."""

from dataclasses import replace

import numpy as np
import pytest
import torch

import gossip
import graphs
from experiments.record import names, records
from experiments.train import run as train
from gossip import AllReduce, Cost, DiLoCo, Links, fastest_average
from gossip.network.paths import paths_of
from gossip.planning.candidates import choices
from tests.packets import simulate_packets
from tests.support import configs

FREE = gossip.work.Constant(0.0)
LATENCY, RATE = 1e-2, 12.5e6
RING, GEANT = graphs.ring(16), graphs.geant(2012)
ROUTED = Cost(FREE, gossip.routed(RING, bandwidth=RATE, latency=LATENCY))
FOUR_BITS = DiLoCo(compressor=gossip.NearestRounding(bits=4))


def run(algorithm, graph, cost, d, rounds=1, **options):
    *_, last = gossip.simulate(lambda x, *_: x, algorithm, graph, rounds, x0=torch.ones(d), cost=cost, **options)
    return last


def with_gaps(topology, **options):
    latency = torch.full((topology.n, topology.n), torch.inf, dtype=torch.float64)
    latency[tuple(topology.edge_index)] = LATENCY
    return Cost(FREE, Links(latency, RATE), **options)


@pytest.mark.parametrize("cost", [ROUTED, with_gaps(RING)], ids=["routed", "gaps"])
def test_graph_allreduce_time_on_ring_matches_formulas(cost):
    short = run(replace(FOUR_BITS, by="graph"), RING, cost, 55_296)
    message = short.bits / 8 / (16 * 15)
    assert short.seconds == pytest.approx(8 * (LATENCY + message / RATE), rel=0.01)
    assert short.seconds < 0.1
    large = run(AllReduce(by="graph"), RING, cost, 1_000_000)
    assert large.seconds == pytest.approx(16 * (LATENCY + 4e6 / 16 / RATE), rel=0.01)


@pytest.mark.parametrize("bytes", [4_000, 220_000, 4_000_000])
@pytest.mark.parametrize("graph", [RING, GEANT], ids=["ring", "geant"])
def test_graph_allreduce_time_matches_packet_simulation(graph, bytes):
    links = gossip.routed(graph, bandwidth=RATE, latency=None if graph is GEANT else LATENCY)
    steps = [(np.zeros(graph.n), list(zip(*step))) for step in paths_of(graphs.as_schedule(graph)).sum(bytes, 1)]
    seconds = gossip.seconds_per_round(Cost(FREE, links), graph, bytes, rounds=1, all_reduce="graph")
    assert seconds == pytest.approx(max(simulate_packets(links.lines, steps, packet=50_000)), rel=0.02)


METHODS = [AllReduce(), AllReduce(message_dtype="bfloat16"), FOUR_BITS, gossip.SparseLoCo()]


@pytest.mark.parametrize("d", [2_048, 409_600])
@pytest.mark.parametrize("algorithm", METHODS, ids=["exact", "rounded", "compressed", "gathered"])
def test_fastest_on_routed_network_matches_quickest_explicit_collective(algorithm, d):
    graph = graphs.ring(8)
    cost = Cost(FREE, gossip.routed(graph, bandwidth=RATE, latency=1e-3))
    seconds = {
        by: run(replace(algorithm, by=by), graph, cost, d).seconds for by in ("ring", "doubling", "direct", "graph")
    }
    assert run(algorithm, graph, replace(cost, average="graph"), d).seconds == pytest.approx(seconds["graph"])
    overlay = graphs.complete(8)  # the lines count, and not the graph of a run that does not use one
    assert run(algorithm, overlay, replace(cost, average="fastest"), d).seconds == pytest.approx(min(seconds.values()))


@pytest.mark.parametrize("algorithm", METHODS, ids=["exact", "rounded", "compressed", "gathered"])
def test_fastest_falls_back_to_graph_allreduce_on_sparse_links(algorithm):
    path = graphs.path(5)
    named = run(replace(algorithm, by="graph"), path, with_gaps(path), 4000)
    assert run(algorithm, path, with_gaps(path, average="fastest"), 4000).seconds == pytest.approx(named.seconds)


def test_fastest_average_picks_graph_only_if_given_or_routed():
    assert fastest_average(with_gaps(RING), 16, 4e6) == "ring"
    assert fastest_average(with_gaps(RING), 16, 4e6, graph=RING) == "graph"
    assert fastest_average(with_gaps(RING), 16, 3e4, compressed=True) == "graph"
    assert fastest_average(Cost(links=gossip.fibre(GEANT, RATE)), GEANT.n, 3e4, compressed=True) == "direct"
    assert fastest_average(ROUTED, 16, 4e6) == fastest_average(ROUTED, 16, 3e4, compressed=True) == "graph"
    with pytest.raises(ValueError, match="graph has 16 workers, but n=4"):
        fastest_average(Cost(), 4, 10, graph=RING)


@pytest.mark.parametrize(
    ("algorithm", "blocked"),
    [
        (FOUR_BITS, 1),
        (DiLoCo(message_dtype="int8"), 1),
        (DiLoCo(by="doubling"), 1),
        (DiLoCo(), 0),
        (DiLoCo(by="graph"), 0),
        (replace(FOUR_BITS, by="graph"), 0),
        (gossip.SparseLoCo(by="doubling"), 0),
    ],
)
def test_later_collective_phases_are_not_overlapped_without_relay(algorithm, blocked):
    hidden = Cost(gossip.work.Constant(1.0), Links(0.125))
    d = 400_000 if algorithm.by == "graph" else 64  # in two hops
    assert run(algorithm, graphs.ring(4), hidden, d, 2, overlap=True).seconds == 2.0
    assert run(algorithm, graphs.ring(4), replace(hidden, relay=False), d, 2, overlap=True).seconds == 2 + blocked / 4


@pytest.mark.integration
def test_cli_times_graph_allreduce_and_blocking_second_phase(tmp_path):
    def seconds(name, *words):
        small = "n=4", "rounds=2", "track=off", "progress=false", "task=quadratic", "cost=wan"
        train(configs.config(*small, *words), tmp_path / name)
        return records.read(tmp_path / name).rows[-1]["simulated"]

    rounded = "algorithm=allreduce", "algorithm.message_dtype=bfloat16"
    assert seconds("path", *rounded, "topology=path", "algorithm.by=graph") == pytest.approx(2 * 0.04, rel=0.01)
    diloco = "algorithm=diloco", "compressor=nearest", "overlap=true", "cost.work.seconds=1"
    assert seconds("nccl", *diloco, "cost.relay=false") == pytest.approx(2 * 1.01, rel=1e-3)


def test_default_message_dtype_does_not_change_run_group_name():
    def group(**options):
        return names.make_group_name({"n": 4, "algorithm": {"_target_": "gossip.AllReduce", **options}})

    assert group() == group(message_dtype=None) != group(message_dtype="bfloat16")


def test_planner_offers_only_feasible_choices_on_sparse_links():
    path = graphs.path(4)
    found = {c.name: c for c in choices(with_gaps(path), 4, 4096)}
    for name in ("all-reduce", "DiLoCo, 4 bits, 2 local steps"):
        choice = found[name]
        taken = run(choice.algorithm, choice.mixing, with_gaps(path), 1024, **choice.options).seconds
        assert choice.algorithm.by == "graph"
        assert choice.seconds == pytest.approx(taken, rel=0.01)
    assert "complete" not in {c.graph for c in found.values()}
