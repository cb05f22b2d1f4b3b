"""Live workers that meet see models whose sum holds every step exactly once."""

import contextlib
import time

import pytest
import torch

import gossip
import graphs
from gossip.clocks.live.liveness import StallWatch
from gossip.clocks.live.protocol import NOTE, StatusTable
from tests.support import launch, values
from tests.support.epoch_loops import warnings_with


class SlowToReceive(gossip.DPSGD):
    def receive(self, state, net):
        time.sleep(0.005)
        return super().receive(state, net)


def count_steps_and_meet(rank, size, store):
    transport = gossip.connect(rank, size, store)
    x = torch.zeros(1, size, dtype=torch.float64)
    worker = gossip.Live(SlowToReceive(), x, graphs.path(size), rank, transport.store("live"), answers=False)
    seen = []
    for _ in range(5):
        for _ in range(2 * rank):  # worker 0 never steps
            with worker.hold() as x:
                x[0, rank] += 1
                worker.stepped()
            worker.exchange()
        with worker.meet(transport) as x:
            time.sleep(0.03 * (rank == 1))
            seen.append((x.clone(), worker.step_counts.tolist()))
    assert worker.finish()["lost"] == {}
    gossip.disconnect()
    return seen


@pytest.mark.integration
def test_meeting_shows_every_step_once_and_exact_counts(tmp_path):
    for number, meeting in enumerate(zip(*values(launch(count_steps_and_meet, 3, tmp_path))), 1):
        rows, counts = zip(*meeting)
        expected = [0, 2 * number, 4 * number]
        assert torch.cat(rows).sum(0).tolist() == pytest.approx(expected, abs=1e-12)
        assert list(counts) == [expected] * 3


def meet_while_holding(rank, size, store):
    transport = gossip.connect(rank, size, store)
    x = torch.full((1, 1), 2.0 * rank)
    worker = gossip.Live(gossip.DPSGD(), x, graphs.path(size), rank, transport.store("live"), timeout=30)
    with worker.hold() if rank == 0 else contextlib.nullcontext(), warnings_with("inside hold()") as warned:
        transport.barrier()
        if rank == 1:
            assert worker.exchange()  # which rank 0 cannot answer yet
        with worker.meet(transport):
            pass
    lost = worker.finish(rounds=0)["lost"]
    gossip.disconnect()
    return lost, float(x), [True for _ in warned]


@pytest.mark.integration
def test_meeting_inside_hold_warns_and_loses_no_neighbour(tmp_path):
    assert list(values(launch(meet_while_holding, 2, tmp_path))) == [({}, 1.0, [True]), ({}, 1.0, [])]


def test_late_heartbeat_does_not_undo_the_loading_of_earlier_steps():
    sender, receiver = (StatusTable(graphs.path(2), rank, 0, frozenset()) for rank in range(2))
    sender.steps[0] = 100
    late = sender.make_header(NOTE, 0)
    for table in (sender, receiver):
        table.agree_on_steps([10, 10])
    sender.steps[0] += 1
    for header in (late, sender.make_header(NOTE, 0)):
        receiver.update(header, 0)
    assert receiver.steps.tolist() == [11, 10]


def test_finish_names_a_pending_exchange_and_waits_while_it_moves(caplog):
    watch = StallWatch(0, timeout=1000.0)
    watch.observe(5, [1])
    watch._since = watch._moved_at = watch._since - 10_000
    assert watch.has_expired
    watch.observe(5, [1], in_transit=[1], moved=64)
    assert not watch.has_expired
    (message,) = caplog.messages
    assert "exchange with rank 1 is still pending" in message
    assert "collective" not in message
