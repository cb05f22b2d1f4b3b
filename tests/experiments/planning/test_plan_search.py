"""The planner's search: what a pilot tells about others, who is faster on the same seeds, and graphs that are made once."""

import math
from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch

import gossip
import graphs
from experiments.planning import planner
from experiments.planning.candidates import BASELINES, Candidate
from experiments.planning.found import Found, without_needless_compression
from experiments.planning.pilot import Reached, Target
from experiments.planning.search import Search
from experiments.planning.timed import round_seconds
from experiments.runners.processes import launch
from tests.support import slow_unless

QUADRATIC = ("task=quadratic", "n=4", "track=off", "progress=false")
HARD = (40, 60, 30, 50, 45, 70, 35, 55)  # rounds by seed


def entry(method="D-PSGD", graph="ring", options=(), least=1.0, per_round=1.0, **changed):
    sent = SimpleNamespace(graph=graph)
    return Found(Candidate(method, graph, options, **changed), sent, per_round, least)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("other", "rounds"),
    [
        ({"method": "CHOCO, signs"}, 40),
        ({"local_steps": 1}, 32),  # fewer save no rounds, but for luck
        ({"local_steps": 16}, 8),  # more save no steps
        ({"overlap": True}, 1),  # on a directed ring it may
        ({"graph": "complete"}, 1),
        ({"options": ("clock=asynchronous",)}, 1),
    ],
    ids=str,
)
def test_pilot_raises_the_round_bound_of_comparable_candidates(other, rounds):
    assert entry(**{"local_steps": 4} | other).informed(entry(local_steps=4), 40).least == rounds


def test_compressed_pilot_does_not_bound_uncompressed_candidate():
    assert entry().informed(entry("CHOCO, signs"), 40).least == 1


def test_gossip_pilot_does_not_bound_diloco():
    ring, diloco, narrow = entry(), entry("DiLoCo", ""), entry("DiLoCo, 8 bits", "")
    diloco.messages.graph = narrow.messages.graph = ring.messages.graph  # the default of their configs
    assert [diloco.informed(ring, 40).least, narrow.informed(diloco, 40).least] == [1, 40]


def test_compression_that_saves_no_time_gets_no_pilot():
    found = [entry("CHOCO, signs", per_round=0.5), entry("D-PSGD, 16 bits", per_round=0.999), entry()]
    found.append(entry("D-PSGD, 16 bits", per_round=0.999, overlap=True))
    for f, size in zip(found, (1, 16, 32, 16)):
        f.messages.largest = size
    kept = [f.candidate.name for f in without_needless_compression(found)]
    assert kept == ["D-PSGD, ring", "D-PSGD, 16 bits, ring, overlap", "CHOCO, signs, ring"]


def raced(rounds, seeds=8, say=print, slower=1.0):
    """The race of a ring and a complete graph, whose pilots take `rounds(graph, seed)`."""
    ran = []

    def pilot(config, target, cost):
        ran.append(config["seed"])
        return Reached(
            rounds("ring" if config["topology"]["_target_"] == "graphs.ring" else "complete", config["seed"]), 1.0
        )

    search = Search(gossip.Cost(), Target(0.9), pilot=pilot, say=say)
    ring, complete = (entry(graph=graph, options=(*QUADRATIC, f"topology={graph}")) for graph in ("ring", "complete"))
    both = [replace(ring, per_round=slower, least=39.0), complete] if slower > 1 else [ring, complete]
    return search.best(both, (), seeds), ran


def test_candidates_are_compared_on_the_same_seeds():
    """One takes 10 % longer for every seed, and seeds differ by twice. Four seeds show it."""
    (first, second), ran = raced(lambda graph, seed: HARD[seed] * (1.1 if graph == "ring" else 1.0))
    assert (first.candidate.graph, len(first.reached), len(second.reached)) == ("complete", 8, 4)
    assert len(ran) == 12
    assert first.seconds == pytest.approx(sum(HARD) / 8)
    assert second.seconds == pytest.approx(1.1 * first.seconds)  # not on its own four seeds alone


def test_search_returns_runners_up_with_one_pilot_each():
    """The ring takes twice as long as the complete graph, so it is no longer tried; it has a row of the table nevertheless."""
    (first, second), ran = raced(lambda graph, seed: 40, slower=2.0)
    assert [f.candidate.graph for f in (first, second)] == ["complete", "ring"]
    assert (second.seconds, len(second.reached), len(ran)) == (80, 1, 9)


def test_search_progress_reports_remaining_pilots(monkeypatch):
    monkeypatch.setattr("experiments.planning.search.SILENT", -1.0)
    said: list[str] = []
    raced(lambda graph, seed: HARD[seed] + (graph == "ring"), 2, said.append)
    assert (
        said[0] == "1 pilots are done. Up to about 3 remain (an estimated 0 s). The fastest so far: D-PSGD, ring, 41 s"
    )


def test_candidate_that_misses_the_target_on_some_seeds_does_not_win():
    (first, second), _ = raced(
        lambda graph, seed: math.inf if graph == "ring" and seed == 5 else 30 if graph == "ring" else 40
    )
    assert (first.candidate.graph, first.seconds) == ("complete", 40)
    assert second.seconds == math.inf


@pytest.mark.parametrize(("bandwidth", "times"), [(1e12, 1), slow_unless(False, 1e6, 3)])
def test_graphs_are_made_once_if_the_size_of_messages_hardly_matters(bandwidth, times, monkeypatch):
    made = []

    def noted(links, n, bytes, compute):
        made.append(bytes)
        return {}

    real = planner.made_graphs
    monkeypatch.setattr(planner, "made_graphs", lambda *known: noted(*known) or real(*known))
    latency = [[0.0 if i == j else 0.01 * (1 + abs(i - j)) for j in range(6)] for i in range(6)]
    links, known = gossip.Links(latency=latency, bandwidth=bandwidth), {}
    for bytes in (4e5, 1e5, 1e3):
        planner._design_or_reuse_graphs(known, links, bytes, [0.01] * 6)
    assert len(made) == times


def test_short_replay_estimates_all_reduce_round_time():
    """A delay passes all workers within a round."""
    far = [[0.0 if i == j else 0.01 * (1 + i) for j in range(8)] for i in range(8)]
    cost = gossip.Cost(gossip.work.Constant(0.01), gossip.Links(latency=far, nic=1e6))
    options = ("task=quadratic", "n=8", "track=off", "progress=false", "algorithm=allreduce")
    sent = Search(cost, Target(0.9)).messages(Candidate("all-reduce", "", options))
    expected = gossip.seconds_per_round(cost, graphs.ring(8), sent.largest, rounds=64, all_reduce=True)
    assert sent.per_round(cost) == pytest.approx(expected, rel=0.03)


def _timed(rank, transport, send):
    words = ("task=quadratic", "n=2", "track=off", "progress=false", "recipe=dpsgd")
    overlapped = Candidate("", "", words, local_steps=2, overlap=True).config()
    live = Candidate("", "", (*words, "clock=asynchronous")).config()
    configs = [Candidate("", "", words).config(), overlapped, live]
    return round_seconds(rank, transport, send, configs if rank == 0 else [], 2, 0.01)


@pytest.mark.slow
def test_all_ranks_time_the_configs_of_rank_zero():
    found, other = launch.run_processes(_timed, (), 2)
    assert found == other
    assert [len(turns) for turns in found] == [2, 2, 2]
    assert min(map(min, found)) > 0


@pytest.mark.parametrize("method", ["all-reduce", "DiLoCo, 4 bits"])
def test_baselines_all_reduce_over_existing_links_of_a_sparse_network(method):
    path = graphs.path(4)
    latency = torch.full((4, 4), math.inf).index_put_(tuple(path.edge_index), torch.tensor(0.125))
    search = Search.__new__(Search)
    search.cost, search.exchange = gossip.Cost(gossip.work.Constant(0.0), gossip.Links(latency)), {}
    candidate = Candidate(method, "", (*BASELINES[method].options, *QUADRATIC))
    chosen = search._fastest_way(candidate, search.messages(candidate))
    assert {"algorithm.by=graph", "topology.edges=[[0,1],[1,2],[2,3]]"} <= set(chosen.words())
    assert search.messages(chosen).per_round(search.cost) == 3 * 0.125
