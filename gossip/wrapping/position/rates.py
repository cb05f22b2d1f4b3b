"""Finds ranks whose learning rates have differed in a step, which a correction that follows the rate never forgets."""

import numpy as np
import torch

from gossip.clocks.rounds import Rounds
from gossip.network.transports.transport import Transport


class RateHistory:
    """A digest of one rank's learning rates, since the algorithm last started on a network or was loaded.

    Attributes:
        is_due: whether it has steps that the ranks have not yet found to agree on.
    """

    def __init__(self) -> None:
        self.is_due = False
        self._steps = range(0)
        self._digest = 0

    def record(self, run: Rounds, optimizer: torch.optim.Optimizer) -> None:
        """Add the rates of the step that `run` has just counted."""
        self.is_due = True
        if run.steps != self._steps.stop or run.steps <= run.resumes_at + 1:
            self._steps = range(run.steps, run.steps)
            self._digest = 0
        # The last bits of a cosine may depend on the host.
        rates = (float(np.float32(float(group.get("lr") or 0))) for group in optimizer.param_groups)
        self._digest = hash((self._digest, *rates))
        self._steps = range(self._steps.start, run.steps + 1)

    def compare(self, transport: Transport, name: str) -> None:
        """Raise `ValueError` if ranks had other rates in the same steps of the algorithm `name`. Every rank must call it."""
        digests: dict[tuple[int, int], int] = {}
        own = (self._steps.start, self._steps.stop, self._digest)
        for start, stop, digest in transport.gather(own, "compare the learning rates so far"):
            if digests.setdefault((start, stop), digest) != digest:
                raise ValueError(
                    f"The ranks had different learning rates in some of the steps {start} to {stop - 1}, so they miss the "
                    f"optimum under {name}. Give ReduceLROnPlateau the mean loss of all ranks, and pass a scheduler that "
                    f"some ranks skip through optimizer.follow. To allow different rates, write {name}(rescale=False)."
                )
