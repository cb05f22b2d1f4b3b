"""Of the errors of a run's processes, the launcher shows the one that has caused the others."""

import pytest

from experiments.runners import launch
from experiments.runners.replies import Reply

LOST = "PeerError: this rank lost another rank in round 12 (connection closed)"
LATE = "PeerError: this rank could not receive in round 3: no answer from another rank within 6 s"
OWN = "ZeroDivisionError: division by zero"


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
