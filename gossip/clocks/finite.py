"""Checks that keep NaN and infinity out of messages. They would spread to every worker, and no later step could repair that."""

import math
from collections.abc import Callable
from typing import Any

from torch import Tensor

from gossip.network.network import Network
from gossip.network.payload import NotFinite, Payload
from gossip.network.staging import Route


class WorkerNotFinite(NotFinite):
    """Raised when a worker is about to send a message that contains NaN or an infinity."""

    def __init__(self, worker: int, step: int, what: str) -> None:
        self._finding = f"Rank {describe_step(worker, step)} has NaN or an infinity in what it is about to send{what}"
        ValueError.__init__(
            self,
            f"{self._finding}. Such a message is never sent, because it would spread to all workers. "
            "Use a smaller step size, and check this worker's data.",
        )
        self.worker = worker
        self.step = step

    def of(self, workers: Tensor, where: str = "") -> NotFinite:
        return self


def describe_step(worker: int, step: int) -> str:
    """Return a phrase that names a worker and its local step, for error messages.

    >>> describe_step(1, 3)
    '1 (worker 1) at step 3'
    """
    return f"{worker} (worker {worker}) at step {step}"


def is_finite(x: Tensor) -> bool:
    """Return whether all elements of x are finite. For speed, single elements are checked only if the sum is not finite.

    >>> import torch
    >>> is_finite(torch.tensor([3e38, 3e38])), is_finite(torch.tensor([0.0, torch.inf, -torch.inf]))
    (True, False)
    """
    return not x.is_floating_point() or math.isfinite(x.sum().item()) or bool(x.isfinite().all())


class FiniteNetwork(Network):
    """A network that checks uncompressed messages for NaN and infinity before it sends them. Compressors check their own input.

    Attributes:
        refuse: a function that is called with the non-finite part of a message, and should raise an error.
    """

    refuse: Callable[[Tensor], Any] = staticmethod(lambda part: None)

    def _send(self, parts: tuple[Tensor | Payload, ...], addressed: bool) -> None:
        self._check(parts)
        super()._send(parts, addressed)

    def _mix_single_row(self, rows: tuple[Tensor, ...], route: Route | None) -> None:
        self._check(rows)
        super()._mix_single_row(rows, route)

    def start_average(self, x: Tensor, served: bool = False, *, in_place: bool = False, by: str = "ring") -> None:
        """Check that x is finite, and call `Network.start_average`."""
        self._check((x,))
        super().start_average(x, served, in_place=in_place, by=by)

    def _check(self, parts: tuple[Tensor | Payload, ...]) -> None:
        for part in parts:
            if isinstance(part, Tensor) and not is_finite(part):
                self.refuse(part)
