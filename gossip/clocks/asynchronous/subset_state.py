"""Some rows of a state on their own: gathered, handed to an algorithm's maps, put back."""

from typing import Any

import torch
from torch import Tensor

from gossip.clocks.asynchronous.row_optimizers import RowOptimizers, SomeRows
from gossip.devices import upload
from gossip.state import tree
from gossip.state.optimizer import LocalOptimizer


def spread(state: Any, links: int, memory: frozenset[str]) -> Any:
    """The state with an optimizer per row, and with room for `links` links in the leaves named `memory`."""
    like = next(node for node in state if isinstance(node, Tensor))

    def child(name: str, node: Any) -> Any:
        if isinstance(node, LocalOptimizer):
            return RowOptimizers(node.factory, like)
        if isinstance(node, Tensor) and _field(name) in memory:
            return node[:, None].expand(len(node), links, *node.shape[1:]).clone()
        return node

    return tree.mapped(child, state)


class RowBuffers:
    """Buffers for gathered rows, which are kept between calls and only ever grow."""

    def __init__(self) -> None:
        self._held: dict[str, Tensor] = {}

    def select(self, name: str, leaf: Tensor, index: Tensor) -> Tensor:
        """leaf[index], in the buffer of that name."""
        held = self._held.get(name)
        if held is None or len(held) < len(index) or held.dtype != leaf.dtype or held.shape[1:] != leaf.shape[1:]:
            held = self._held[name] = leaf.new_empty((len(index), *leaf.shape[1:]))
        return torch.index_select(leaf, 0, index if leaf.is_cpu else upload(index, leaf.device), out=held[: len(index)])


def gather(state: Any, index: Tensor, buffers: RowBuffers, memory: frozenset[str], slots: Tensor | None) -> Any:
    """Rows `index` of a spread state, in memory of their own; of the `memory` leaves those at `slots` (k,)."""

    def child(place: str, node: Any) -> Any:
        if isinstance(node, RowOptimizers):
            return node.at(index)
        if not node.ndim:  # one number for all workers
            return node
        if _field(place) in memory:
            return buffers.select(place, node.flatten(0, 1), index * node.shape[1] + (0 if slots is None else slots))
        return buffers.select(place, node, index)

    return tree.mapped(child, state)


def head(state: Any, k: int) -> Any:
    """The first k rows of a gathered state, as views."""

    def child(name: str, node: Any) -> Any:
        if isinstance(node, SomeRows):
            return SomeRows(node.all, node.rows[:k])
        return node[:k] if node.ndim else node

    return tree.mapped(child, state)


def changed(before: Any, after: Any) -> None:
    """Write what a map has made into the rows that it was given, unless it did so itself."""

    def child(name: str, old: Any, new: Any) -> None:
        if isinstance(old, Tensor) and new is not old:
            old.copy_(new)

    tree.mapped(child, before, after)


def write(leaf: Tensor, index: Tensor, rows: Tensor) -> None:
    """leaf[index] = rows, in place."""
    if leaf.device.type == "cpu" and leaf.dtype in (torch.float32, torch.float64):
        leaf.numpy()[index.numpy()] = rows.numpy()  # copies row by row, in two thirds of index_copy_'s time
    else:
        leaf.index_copy_(0, upload(index, leaf.device), rows)


def put(state: Any, index: Tensor, part: Any, memory: frozenset[str], slots: Tensor | None) -> None:
    """Write gathered rows back."""

    def child(name: str, node: Any, rows: Any) -> None:
        if isinstance(node, RowOptimizers) or not node.ndim:
            return
        if _field(name) not in memory:
            write(node, index, rows)
        elif slots is not None:
            write(node.view(-1, *node.shape[2:]), index * node.shape[1] + slots, rows)

    tree.mapped(child, state, part)


def _field(name: str) -> str:
    """The outermost field of a dotted name."""
    return name.partition(".")[0]
