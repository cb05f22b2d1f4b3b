"""Of the errors of a run's processes, the launcher shows the one that has caused the others."""

import pickle

import pytest

import gossip
from experiments.runners.processes import launch
from experiments.runners.processes.failures import Failure, find_divergence
from experiments.runners.processes.replies import Reply
from gossip.network.transports.timeouts import TimeoutReason

LOST = Failure.from_error(gossip.PeerError("gone"))
LATE = Failure.from_error(gossip.PeerError(TimeoutReason("late")))
OWN = Failure.from_error(ValueError("a user's text with PeerError and no answer from anybody"))


@pytest.mark.parametrize(
    ("errors", "shown"),
    [
        ((LOST, LOST, LOST), 0),
        ((LATE, LATE, LOST), 0),
        ((LOST, LATE, LATE, LOST), 1),
        ((LATE, LOST, OWN, OWN, LATE), 2),
    ],
)
def test_launcher_prefers_local_error_over_timeout_over_lost_peer(errors, shown, monkeypatch):
    class InOrder:
        def __init__(self, children):
            self.running = [Reply(rank, "error", error) for rank, error in enumerate(errors)]

        def next(self, wait):
            return self.running.pop(0)

    monkeypatch.setattr(launch, "Replies", InOrder)
    with pytest.raises(launch.WorkerError, match=f"rank {shown} failed"):
        launch._collect_results({}, [None] * len(errors), print)


def test_divergence_reaches_another_process_whatever_its_message_contains():
    error = gossip.NotFinite(0, 1, 1, worker=3, where=" in encoder:0. weight")
    received = pickle.loads(pickle.dumps(Failure.from_error(error)))
    reported = pickle.loads(pickle.dumps(received.to_error("rank 3 failed: ")))
    assert find_divergence(reported) == "The row of worker 3 holds NaN or an infinity in encoder:0. weight"


def test_error_that_only_mentions_nan_is_not_a_divergence():
    assert find_divergence(RuntimeError("My file holds NaN or an infinity. Repair it.")) is None
