"""Tells whether a training loop is between two steps, or in the middle of a gradient accumulation."""

from torch import Tensor

FIRST_LIMIT = 64  # batches with gradients after which a loop that has never stepped counts as not accumulating


class Accumulation:
    """Counts the batches since the last step.

    A loop may also skip steps, so an accumulation is only believed up to twice the length of the longest one so far.

    >>> accumulation = Accumulation()
    >>> [accumulation.count_batch(steps, []) for steps in (0, 0, 1, 1, 1, 2)]  # no gradients, and then three batches a step
    [True, True, True, False, False, True]
    """

    def __init__(self) -> None:
        self._batches = 0
        self._steps = 0
        self._longest = 0

    def begin(self, steps: int) -> None:
        """Start a loop at this worker's `steps`."""
        self._batches = 0
        self._steps = steps

    def count_batch(self, steps: int, params: list[Tensor]) -> bool:
        """Record that the loop has used a batch and is now at `steps`. Return whether it may end here."""
        self._batches += 1
        if steps != self._steps:
            self._longest = max(self._longest, self._batches)
            self.begin(steps)
            return True
        if self._longest:
            return self._longest == 1 or self._batches >= 2 * self._longest
        return self._batches >= FIRST_LIMIT or all(p.grad is None for p in params)
