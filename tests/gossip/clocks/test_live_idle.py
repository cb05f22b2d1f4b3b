"""An idle live worker stays in the run. A silent or hung one is lost, with a warning."""

import threading
import time

import pytest
import torch

import graphs
from gossip.clocks.live import liveness
from tests.support import PATIENCE, until
from tests.support.live_threads import chat_in_step, start, step_and_exchange, together


def set_edge_timeouts(worker, seconds):
    """Shorten the waits for messages, now that the connections are made."""
    worker._heartbeat.interval = 0.05
    for edge in worker.edges.values():
        edge.timeout = seconds
        until(lambda edge=edge, heard=edge.heard: edge.heard > heard)


@pytest.mark.integration
def test_pause_beyond_the_timeout_loses_no_neighbour(caplog):
    """Worker 1 pauses before its first step, with an unanswered exchange of worker 0."""

    def act(worker):
        set_edge_timeouts(worker, 4.0)
        worker.barrier.wait()
        if worker.rank != 1:
            worker.cut = lambda: frozenset({(0, 2), (1, 2)})
            worker.exchange()
        time.sleep(5.0)
        worker.cut = frozenset
        assert worker.lost == {}
        chat_in_step(worker, 15)
        return worker.finish()

    reports, x = together(graphs.ring(3), act, answers=False)
    assert [report["lost"] for report in reports] == [{}] * 3
    torch.testing.assert_close(x, start(3).mean(0).expand(3, -1))
    assert not caplog.messages


@pytest.mark.parametrize("reason", ["within the timeout", "its connection has ended"])
def test_lost_neighbour_and_missing_average_are_logged_once(caplog, reason):
    done = threading.Event()

    def act(worker):
        if worker.rank == 1:
            worker.barrier.wait()
            if reason == "within the timeout":
                worker._heartbeat.stop()  # as silent as a stopped process
                done.wait(PATIENCE)
            return worker.leave()
        if reason == "within the timeout":
            worker.edges[1].timeout = 0.2
        worker.barrier.wait()
        report = worker.finish(average=lambda x: x)
        done.set()
        return report

    (report, _), _ = together(graphs.path(2), act)
    assert not report["averaged"]
    loss, no_average = (message for message in caplog.messages if not message.startswith("Rank 1"))
    assert loss.startswith("Rank 0 lost rank 1")
    assert reason in loss
    assert "not the average of all workers, because the run has lost rank 1" in no_average


@pytest.mark.parametrize("has_stepped", [False, True])
def test_finish_warns_of_a_hung_worker_and_then_gives_it_up(caplog, monkeypatch, has_stepped):
    monkeypatch.setattr("gossip.clocks.live.clock.StallWatch", lambda rank, _: liveness.StallWatch(rank, 0.05))
    done = threading.Event()

    def act(worker):
        if worker.rank == 0 or has_stepped:
            step_and_exchange(worker)
        worker.barrier.wait()
        if worker.rank == 1:
            assert done.wait(PATIENCE)
            return worker.leave()
        # While an exchange is under way, the warning rightly blames it instead.
        until(lambda: not any(edge.peer_answers and worker._is_exchanging(edge) for edge in worker.edges.values()))
        report = worker.finish()
        done.set()
        return report

    (report, _), _ = together(graphs.path(2), act, answers=False)
    assert "neither taken a step nor finished" in report["lost"][1]
    (warning,) = (message for message in caplog.messages if "waits in finish()" in message)
    assert "for rank 1" in warning
    assert "inside a loop over until()" in warning


def test_steps_of_a_straggler_restart_the_wait_of_finish(caplog):
    watch = liveness.StallWatch(0, timeout=1000.0)
    for total in range(3):
        watch._since -= 10_000
        watch.observe(total, [1])
        assert watch.seconds < watch.limit
    assert not caplog.messages
