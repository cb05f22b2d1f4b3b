"""What a way to compute the workers' gradients must offer.

To add one, write a class with the members of `Path` in a file of this folder, and list it in `PATHS` of `choice.py`. A run then
compares it with the loop, records its label, and drops it if it fails.
"""

from typing import Any, NamedTuple, Protocol

import torch
from torch import Tensor

from gossip.oracle.buffer_rows import BufferRows
from gossip.oracle.calls import Batch, cloned, take
from gossip.oracle.paths.profile import Profile


class GradientPath(NamedTuple):
    """How the gradients of the workers are computed, and why."""

    name: str
    reason: str


class Unsupported(Exception):
    """A path cannot compute these gradients, and is not tried again. The text says why, and follows the word "because"."""


class Step(NamedTuple):
    """The work of m ≥ 1 workers.

    Attributes:
        x: (m, d), their parameters. `runner.layout.views(x[i])` gives worker i's by name.
        batch: their stacked inputs and targets (m, b, …).
        keys: (m,) int64, each worker's seed for `gossip.rng.seed_torch`. With None, the workers draw one after the other.
        buffers: copies of their buffers, which the path updates. The workers get them only if it succeeds.
        g: (m, d), room for the gradients.
        profile: what a trial pass has shown of the model.
        shapes: if not 0, `batch` is a list of one batch per worker, with this number of different shapes. Only the loop
            is called with a list. A path that accepts one gets the batches of each shape stacked.
    """

    x: Tensor
    batch: Any
    keys: Tensor | None
    buffers: BufferRows
    g: Tensor
    profile: Profile
    shapes: int = 0

    @property
    def is_plain(self) -> bool:
        """Whether the inputs and the targets are one tensor each."""
        return not self.shapes and isinstance(self.batch[0], Tensor) and isinstance(self.batch[1], Tensor)

    def batch_of(self, row: int) -> Batch:
        """Return one worker's inputs and targets."""
        return self.batch[row] if self.shapes else take(self.batch, row)

    def copy(self, rows: slice) -> "Step":
        """Return the step of some workers for a trial, which then changes nothing of this one but x."""
        x = self.x[rows]
        batch = cloned(self.batch[rows] if self.shapes else take(self.batch, rows))
        buffers = self.buffers.copy(range(len(self.x))[rows])
        g = torch.empty_like(x, memory_format=torch.contiguous_format)
        return self._replace(x=x, batch=batch, keys=take(self.keys, rows), buffers=buffers, g=g)


class Path(Protocol):
    """A way to compute gradients.

    It is made as `make(runner, objective)`, by its class or by a function that returns None if it never applies.

    - The `Runner` has the `model`, which must not be changed, the `layout` of a row, and the dtype of `autocast`.
    - The `Objective` gives one worker's loss: `objective(forward, inputs, targets)`, where `forward` maps inputs to outputs.
    """

    label: GradientPath

    def find_obstacle(self, step: Step) -> str | None:
        """Return why another path should take this step, or None. Never go by timing or free memory, so that runs repeat."""
        ...

    def __call__(self, step: Step) -> Tensor:
        """Write the gradients into `step.g`, update `step.buffers`, and return the losses (m, *objective.shape).

        Raises:
            Unsupported: the parameters, the batch and torch's generators are unchanged, and the next path takes the step.
        """
        ...
