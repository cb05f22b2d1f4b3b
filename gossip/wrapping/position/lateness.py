"""Finds the steps that a slow live worker takes while faster workers, whose loops have ended, wait for it."""

import torch

from gossip.clocks.live.clock import Live

# A worker is late if it takes more than LATE_STEPS such steps, and more than LATE_SHARE of all its steps.
LATE_STEPS = 10
LATE_SHARE = 0.1
MIN_STRETCH = 3  # Fewer steps or exchanges without news of a worker are ordinary jitter.
MIN_EPOCHS = 3  # Fewer stretches may be pauses of the other worker, so they are judged only at the end of the run.


class LateSteps:
    """Counts the steps that this worker takes after another worker has ended an epoch or its whole loop.

    A worker that waits in a collective looks like a slow one. So a stretch of steps without news of it counts only if it has
    taken no further step when all workers meet, or if it is a neighbour that has stood still until this worker
    has caught up with it. The latter finds the loop's own collectives.

    Attributes:
        steps: the number of recorded steps.
    """

    def __init__(self, live: Live) -> None:
        self.steps = 0
        self._live = live
        self._counts = live.step_counts.clone()
        self._unchanged_for = torch.zeros_like(self._counts)  # own steps since each worker's count has changed
        self._exchanges_at_change = torch.zeros_like(self._counts)
        self._late = [0] * len(self._counts)  # by the worker that has waited
        self._stretches = [0] * len(self._counts)

    def record_step(self) -> None:
        """Record one step of this worker. The caller holds the clock's lock."""
        live = self._live
        exchanges = live.exchanges + live.answers
        changed = live.step_counts != self._counts
        self._unchanged_for.add_(1).masked_fill_(changed, 0)
        self._exchanges_at_change.masked_fill_(changed, exchanges)
        self._counts.copy_(live.step_counts)
        self.steps += 1
        counts = self._counts.tolist()
        for peer, edge in live.edges.items():
            has_caught_up = edge.open and counts[peer] == counts[live.rank]
            if has_caught_up and exchanges - self._exchanges_at_change[peer] >= MIN_STRETCH:
                self._end_stretch(peer)

    def record_meeting(self) -> None:
        """Record that all workers have met or finished, so that their step counts are exact."""
        unchanged = (self._live.step_counts == self._counts).nonzero().flatten().tolist()
        for worker in set(unchanged) - set(self._live.progress.lost):
            self._end_stretch(worker)
        self._unchanged_for.zero_()

    def _end_stretch(self, worker: int) -> None:
        steps = int(self._unchanged_for[worker])
        self._unchanged_for[worker] = 0
        if steps >= MIN_STRETCH:
            self._late[worker] += steps
            self._stretches[worker] += 1

    def count(self, at_end: bool) -> int:
        """Return the number of late steps if they deserve a warning, and otherwise 0."""
        if not at_end and max(self._stretches) < MIN_EPOCHS:
            return 0
        late = max(self._late)
        return late if late > max(LATE_STEPS, LATE_SHARE * self.steps) else 0
