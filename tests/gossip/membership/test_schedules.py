"""The schedule of any subset of the workers still suits the algorithm."""

import itertools

import pytest
import torch

import gossip
import graphs
from gossip.membership.schedules import restrict

SUBSETS = [workers for size in range(1, 6) for workers in itertools.combinations(range(6), size)]


@pytest.mark.parametrize(
    "schedule", [graphs.one_peer_exponential(6), graphs.base_graph(6), graphs.matchings(graphs.ring(6))]
)
def test_one_peer_schedules_keep_one_peer(schedule):
    for workers in SUBSETS[:: 1 if schedule.period else 5]:
        left = restrict(schedule, workers, gossip.DPSGD())
        assert left.workers == workers
        gossip.DPSGD().check(left.schedule)
        assert left.schedule.symmetric or not schedule.symmetric
        for k in left.schedule.rounds:
            peers = (left.schedule(k).to_dense() != 0).fill_diagonal_(False)
            assert max(peers.sum(0).max(), peers.sum(1).max()) <= 1


@pytest.mark.parametrize(
    ("algorithm", "mixing"),
    [
        (gossip.Choco(), graphs.star(6)),
        (gossip.DPSGD(), graphs.exponential(6)),
        (gossip.SGP(), (torch.eye(6) + torch.eye(6).roll(1, 0)) / 2),
    ],
)
def test_a_bridged_graph_loses_nobody(algorithm, mixing):
    schedule = graphs.as_schedule(mixing)
    for workers in SUBSETS:
        left = restrict(schedule, workers, algorithm, bridge=True)
        assert left.workers == workers
        algorithm.check(left.schedule)
    assert restrict(schedule, tuple(range(6)), algorithm).schedule is schedule
