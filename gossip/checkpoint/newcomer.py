"""What a worker that joins or returns gets from a neighbour, under every clock and entry point."""

from collections.abc import Mapping
from copy import deepcopy
from dataclasses import replace
from typing import Any, NamedTuple

from torch import Tensor

from gossip.checkpoint.state import WorkerState
from gossip.state.optimizer import RowOptimizer


class Handover(NamedTuple):
    """A donor's state. The algorithm's memory is left out, as it restarts from the model.

    Attributes:
        state: with the model as its only leaf, "x".
        extra: what an entry point keeps beside the state, as tensors and plain types.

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
        """The hand-over of a worker whose model is the row x (1, d), and whose optimizers are all in the algorithm's state."""
        saved = {name: [optimizer.tensors, optimizer.plain] for name, optimizer in optimizers.items()}
        return cls(WorkerState({"x": x}, {}, steps, clock, optimizers=saved), extra)

    @property
    def model(self) -> Tensor:
        """(1, d), the row from which the newcomer starts."""
        return self.state.leaves["x"]

    def with_model(self, x: Tensor) -> "Handover":
        """The same hand-over with another row."""
        return self._replace(state=replace(self.state, leaves={"x": x}))

    def to_dict(self) -> dict[str, Any]:
        """Tensors and plain types, for the wire."""
        return {"worker": self.state.to_dict(), "extra": self.extra}

    @classmethod
    def from_dict(cls, sent: Mapping[str, Any]) -> "Handover":
        """The hand-over in a `to_dict`."""
        return cls(WorkerState.from_dict(sent["worker"]), sent["extra"])


def load_optimizers(optimizers: Mapping[str, RowOptimizer], state: WorkerState) -> None:
    """Give an algorithm's optimizers copies of the buffers, options and schedulers in a worker's state."""
    for name, optimizer in optimizers.items():
        tensors, plain = state.optimizers[name]
        device = optimizer.optimizer.param_groups[0]["params"][0].device
        optimizer.forget()
        optimizer.load({k: v.to(device if v.ndim else "cpu", copy=True) for k, v in tensors.items()}, deepcopy(plain))
