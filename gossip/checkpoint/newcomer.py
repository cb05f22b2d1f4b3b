"""The state that a joining or returning worker receives from a neighbour, under every clock and entry point."""

from collections.abc import Mapping
from copy import deepcopy
from dataclasses import replace
from typing import Any, NamedTuple

from torch import Tensor

from gossip.checkpoint.state import WorkerState
from gossip.state.optimizer import RowOptimizer


class Handover(NamedTuple):
    """The state that a worker sends to a joining worker. It omits the algorithm's memory, which restarts from the model.

    Attributes:
        state: the sender's state, with the model "x" as its only leaf.
        extra: additional values of the entry point, as tensors and plain Python types.

    >>> import torch, gossip
    >>> x = torch.ones(1, 2)
    >>> sent = Handover.of(x, {"opt": gossip.LocalOptimizer(torch.optim.Adam, x)}, steps=3)
    >>> received = Handover.from_dict(sent.to_dict())
    >>> received.model, received.state.steps, list(received.state.optimizers)
    (tensor([[1., 1.]]), 3, ['opt'])
    """

    state: WorkerState
    extra: dict[str, Any]

    @classmethod
    def of(
        cls, x: Tensor, optimizers: Mapping[str, RowOptimizer], steps: int, clock: str = "lockstep", **extra: Any
    ) -> "Handover":
        """Build the hand-over from a worker's flat model x (1, d) and the optimizers in its algorithm's state."""
        saved = {name: [optimizer.tensors, optimizer.plain] for name, optimizer in optimizers.items()}
        return cls(WorkerState({"x": x}, {}, steps, clock, optimizers=saved), extra)

    @property
    def model(self) -> Tensor:
        """The flat model (1, d) from which the joining worker starts."""
        return self.state.leaves["x"]

    def with_model(self, x: Tensor) -> "Handover":
        """Return a copy of this hand-over with x as its model."""
        return self._replace(state=replace(self.state, leaves={"x": x}))

    def to_dict(self) -> dict[str, Any]:
        """Convert the hand-over to tensors and plain Python types, so that it can be sent."""
        return {"worker": self.state.to_dict(), "extra": self.extra}

    @classmethod
    def from_dict(cls, sent: Mapping[str, Any]) -> "Handover":
        """Rebuild a hand-over from the result of `to_dict`."""
        return cls(WorkerState.from_dict(sent["worker"]), sent["extra"])


def load_optimizers(optimizers: Mapping[str, RowOptimizer], state: WorkerState) -> None:
    """Load copies of the buffers, options and schedulers in a worker's state into the algorithm's optimizers."""
    for name, optimizer in optimizers.items():
        tensors, plain = state.optimizers[name]
        device = optimizer.optimizer.param_groups[0]["params"][0].device
        optimizer.forget()
        optimizer.load({k: v.to(device if v.ndim else "cpu", copy=True) for k, v in tensors.items()}, deepcopy(plain))
