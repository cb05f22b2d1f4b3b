"""What the command needs of a task."""

from typing import Protocol

from torch import Tensor

import gossip


class Task(gossip.Task, Protocol):
    """A problem to train on, see `experiments.data.tasks`."""

    def evaluate(self, x: Tensor) -> dict[str, Tensor]:
        """Metrics (k,) of each row of x (k, d) on the common test set."""
        ...
