"""Notices a counter without rows, which would count batches of events instead of a worker's steps."""

import logging

import torch
from torch import Tensor

from gossip.algorithm import State
from gossip.state import tree
from gossip.utils.caveat import Caveat
from gossip.utils.once import warn_once

log = logging.getLogger("gossip")
GIVE_ROWS = "Give it a row for each worker, as in x.new_zeros(len(x), 1)"


class SharedWatch:
    """Warns once if an event changes a tensor without axes, which all m local workers share.

    Attributes:
        changed: the name of that tensor in the state, or None.
    """

    def __init__(self, state: State, m: int) -> None:
        self.changed: str | None = None
        self._saved: dict[str, Tensor] = {}
        for name, node in tree.nodes(state).items():
            if isinstance(node, Tensor) and not node.ndim:
                self._saved[name] = node.clone()
            elif isinstance(node, Tensor) and len(node) < m:
                raise ValueError(f"state.{name} has the shape {tuple(node.shape)} for {m} workers. {GIVE_ROWS}.")

    def save(self, state: State) -> None:
        """Remember the present values, which a script or a checkpoint may have set."""
        for name, saved in self._saved.items():
            saved.copy_(_get_tensor(state, name))

    def check(self, part: State) -> None:
        """Compare the state that some events have left with the saved values."""
        for name, saved in self._saved.items():
            if not torch.allclose(_get_tensor(part, name).to(saved), saved, 0, 0, equal_nan=True):
                text = (
                    f"The algorithm changes state.{name}, which has no rows. Asynchronous workers share it, so it does not "
                    f"follow their own steps, and may depend on how often the run is evaluated. {GIVE_ROWS}."
                )
                warn_once(log, Caveat(text, "asynchronous workers share a counter without rows"), about=self)
                self.changed = name
                self._saved = {}
                return


def _get_tensor(state: State, name: str) -> Tensor:
    return torch.as_tensor(tree.nodes(state)[name]).detach()
