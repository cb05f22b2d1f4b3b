"""The edges of a live worker share their buffers, without changing a result or letting one neighbour block the others."""

import threading
import time

import pytest
import torch

import gossip
import graphs
from gossip.clocks.live import buffers, edge, pair
from gossip.network.meter import Meter
from tests.support import PATIENCE, until
from tests.support.live_threads import Pairs, chat_in_step, start, step_and_exchange, together


@pytest.fixture
def used_buffers(monkeypatch):
    """Treat all messages as large, and collect the sets of buffers that each worker uses."""
    used = {}
    lend = buffers.BufferPool.lend

    def record(pool, net, to_answer):
        lent = lend(pool, net, to_answer)
        used.setdefault(int(net.workers), set()).add(lent)
        return lent

    monkeypatch.setattr(buffers, "SMALL", 0)
    monkeypatch.setattr("gossip.clocks.live._link.EAGER_BYTES", 0)
    monkeypatch.setattr(buffers.BufferPool, "lend", record)
    return used


@pytest.mark.parametrize(
    ("algorithm", "options"),
    [
        (gossip.DPSGD(), {"nonfinite": "skip"}),
        (gossip.Choco(compressor=gossip.Threshold(), gamma=0.3), {"integrity": True}),
        (Pairs(), {}),
    ],
    ids=["dense", "variable length", "addressed"],
)
def test_two_sets_of_buffers_serve_all_edges_without_deadlock(used_buffers, monkeypatch, algorithm, options):
    monkeypatch.setattr(gossip.Live, "_overdue_after", 10 * PATIENCE)

    def act(worker):
        chat_in_step(worker, 100)
        return worker.finish(rounds=0)

    before = start(5, 200)
    reports, x = together(graphs.complete(5), act, before, algorithm, **options)
    assert max(map(len, used_buffers.values())) == 2
    assert all(report["lost"] == {} for report in reports)
    torch.testing.assert_close(x.sum(0), before.sum(0), rtol=0, atol=1e-12)
    assert gossip.consensus_distance(x) < gossip.consensus_distance(before)


def test_neighbour_that_pauses_amid_its_exchange_holds_up_only_its_edge(used_buffers):
    occupied, served = threading.Event(), threading.Event()

    def act(worker):
        if worker.rank == 0:
            until(lambda: worker.answers == 1)
            occupied.set()
        elif worker.rank == 1:
            with worker.hold():  # its thread cannot receive the answer
                worker.exchange()
                assert served.wait(PATIENCE)
        else:
            assert occupied.wait(PATIENCE)
            for _ in range(10):
                step_and_exchange(worker)
            served.set()
        return worker.finish(rounds=0)

    before = start(3, 10_000)  # a smaller message would leave at once
    reports, x = together(graphs.star(3), act, before)
    assert reports[0]["answers"] == 11
    assert len(used_buffers[0]) == 2
    torch.testing.assert_close(x.sum(0), before.sum(0), rtol=0, atol=1e-12)


def test_exchanges_on_slow_cores_are_not_overdue(used_buffers):
    class Slow(gossip.DPSGD):
        def send(self, state, net):
            if int(net.workers) == 0:
                time.sleep(1.1)
            super().send(state, net)

    def act(worker):
        worker.barrier.wait()
        if worker.rank == 0:
            until(lambda: worker.answers == 2)
        else:
            assert worker.exchange()
        return worker.finish(rounds=0)

    together(graphs.star(3), act, start(3), Slow())
    assert len(used_buffers[0]) == 1


def test_long_pause_does_not_prolong_the_wait_for_the_next_paused_neighbour():
    def act(worker):
        if worker.rank == 1:
            return worker.finish(rounds=0)
        limits = []
        for count, pause in enumerate((0, 10_000), start=1):
            until(lambda: worker.edges[1].free)
            with worker.hold():
                assert worker.exchange()
                worker.edges[1].begun -= pause
            until(lambda count=count: worker.exchanges == count)
            with worker.hold():
                limits.append(worker._overdue_after)
        return *limits, worker.finish(rounds=0)

    ((before, after, report), _), _ = together(graphs.path(2), act)
    first_exchange = (before - 1) / 4
    assert after == pytest.approx(1 + 4 * (first_exchange + before) / 2)
    assert report["seconds per exchange"] > 5_000


def test_choco_keeps_the_common_start_in_its_initial_public_copy():
    def act(worker):
        worker.step(torch.ones_like)
        chat_in_step(worker, 10)
        worker.finish(rounds=0)
        return worker._common_start is worker.state.hat, worker.edges[1 - worker.rank].net.common(worker.x)

    choco = gossip.Choco(compressor=gossip.Sign(), gamma=0.3)
    results, _ = together(graphs.path(2), act, start(1).repeat(2, 1), choco, common_start=True)
    for is_shared, common in results:
        assert is_shared
        assert torch.equal(common, start(1))


def test_large_exchange_begins_only_once_the_neighbour_answers(used_buffers):
    def act(worker):
        if worker.rank == 0:
            until(lambda: not worker.edges[1].peer_answers)
            assert not worker.exchange()
        worker.barrier.wait()
        if worker.rank == 0:
            step_and_exchange(worker)
        return worker.finish(rounds=0)

    _, x = together(graphs.path(2), act, answers=False)
    torch.testing.assert_close(x[0], x[1])


def test_final_rounds_in_pieces_follow_metropolis_and_count_their_bits(monkeypatch):
    monkeypatch.setattr(edge, "MIX_BYTES", 24)
    reports, x = together(graphs.path(3), lambda worker: worker.finish(rounds=2))
    W = graphs.metropolis(graphs.path(3)).to_dense()
    torch.testing.assert_close(x, W @ W @ start(3), rtol=0, atol=1e-12)
    for report, degree in zip(reports, (1, 2, 1)):
        assert report["bits"] == report["final bits"] == 2 * degree * 7 * 64
        assert report["training bits"] == 0


@pytest.mark.parametrize("needs_layout", [False, True])
def test_trial_exchanges_use_the_whole_model_only_if_they_must(needs_layout):
    widths = set()

    class Watched(Pairs):
        def send(self, state, net):
            if needs_layout and state.x.shape[1] != 10_000:
                raise ValueError("not the model's layout")
            widths.add(state.x.shape[1])
            super().send(state, net)

    state = Watched().init(torch.zeros(1, 10_000), pair.PairNetwork(0, 1, 2, 0, Meter(2)))
    assert pair.find_in_flight_leaves(Watched(), state) == {"sent"}
    assert widths == {10_000 if needs_layout else pair.TRIAL_COLUMNS}
