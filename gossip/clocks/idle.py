"""Algorithms with idle workers: how they name the active ones and their model, and a local step of the active rows alone."""

from typing import Any, Protocol

import torch
from torch import Tensor

from gossip.algorithm import Algorithm, Gradient, State, has_method
from gossip.clocks.asynchronous.subset_state import scatter_rows, write_back
from gossip.clocks.gradient import select_gradient
from gossip.devices import upload
from gossip.state import tree
from gossip.state.optimizer import LocalOptimizer, RowOptimizer
from gossip.state.row_optimizers import RowOptimizers
from graphs import Incompatible


class HasIdleWorkers(Protocol):
    """Optional methods of an `Algorithm` in which some workers are idle. Each reads the state and communicates nothing.

    >>> import gossip, graphs
    >>> walk, net = gossip.RandomWalk(models=2), gossip.Network(graphs.as_schedule(graphs.ring(4)))
    >>> walk.select_active_rows(walk.init(torch.zeros(4, 3), net)).tolist()
    [True, False, True, False]
    """

    def select_active_rows(self, state: State) -> Tensor:
        """(m,) bool: the workers that take the next local step.

        `compute` gets only their rows of the state. The models and optimizers of the other workers do not change, and those
        workers use no samples and take no time.
        """
        ...

    def select_model_rows(self, state: State) -> Tensor:
        """(m,) bool: the rows of `params(state)` whose mean is the model, which is evaluated and exported."""
        ...


def has_idle_workers(algorithm: Algorithm) -> bool:
    """Whether an algorithm says which workers take a step."""
    return has_method(algorithm, "select_active_rows")


def names_model_rows(algorithm: Algorithm) -> bool:
    """Whether an algorithm says which rows make up its model."""
    return has_method(algorithm, "select_model_rows")


def find_active_rows(algorithm: Algorithm, state: State) -> Tensor | None:
    """(m,) bool in main memory, see `HasIdleWorkers`; None if the algorithm does not say."""
    return _ask_for_mask(algorithm, "select_active_rows", state) if has_idle_workers(algorithm) else None


def find_model_rows(algorithm: Algorithm, state: State) -> Tensor | None:
    """(m,) bool in main memory, see `HasIdleWorkers`; None if the algorithm does not say."""
    return _ask_for_mask(algorithm, "select_model_rows", state) if names_model_rows(algorithm) else None


def _ask_for_mask(algorithm: Algorithm, method: str, state: State) -> Tensor:
    mask, m = getattr(algorithm, method)(state), len(algorithm.params(state))
    if not isinstance(mask, Tensor) or mask.dtype != torch.bool or mask.shape not in ((m,), (m, 1)):
        kind = f"{mask.dtype} {tuple(mask.shape)}" if isinstance(mask, Tensor) else type(mask).__name__
        raise TypeError(
            f"{type(algorithm).__name__}.{method} returned {kind}. It has True or False for each row of the state, here "
            f"torch.bool ({m},). Keep such a mask in the state, for example torch.isin(net.workers, chosen)."
        )
    return mask.reshape(m).to("cpu", copy=True)


def refuse_empty_model(algorithm: Algorithm, count: float) -> None:
    """Raise `ValueError` if the number of model rows, of all processes, is zero."""
    if not count:
        raise ValueError(
            f"{type(algorithm).__name__}.select_model_rows is False for all workers. The model is the mean of these rows. "
            "Select at least one, also in the state that init returns."
        )


def refuse_idle_workers(algorithm: Algorithm, setting: str, remedy: str) -> None:
    """Raise `Incompatible` if an algorithm has either method of `HasIdleWorkers`, which this setting cannot follow."""
    if has_idle_workers(algorithm) or names_model_rows(algorithm):
        raise Incompatible(
            f"{type(algorithm).__name__} with {setting}. It chooses the workers that count in each round, which needs "
            f"common rounds of whole models. {remedy}."
        )


def compute_active_rows(algorithm: Algorithm, state: State, grad: Gradient, active: Tensor) -> State | None:
    """The state after `algorithm.compute` on its `active` (m,) rows; None if that has returned None.

    A tensor without axes belongs to all workers, and must change alike in every process. So if there is one, a process without
    active workers takes the step on no rows.
    """
    state = _with_separate_optimizers(algorithm, state)
    rows, nodes = active.nonzero()[:, 0], tree.nodes(state)
    if len(rows) or any(isinstance(node, Tensor) and not node.ndim for node in nodes.values()):
        span = _find_span(rows)
        part = tree.map_nodes(lambda _, node: _select_rows(node, rows, span), state)
        after = algorithm.compute(part, select_gradient(grad, rows, algorithm.params(state)))
        if after is None:
            return None
        write_back(part, after)
        if span is None:
            for whole, own in zip(nodes.values(), tree.nodes(part).values()):
                if isinstance(whole, Tensor) and isinstance(own, Tensor) and whole.ndim:
                    scatter_rows(whole, rows, own)
    for node in nodes.values():
        if isinstance(node, RowOptimizers):
            node.advance_schedule()
    return state


def _with_separate_optimizers(algorithm: Algorithm, state: State) -> State:
    """The state in which the local optimizers can step single rows. Outer ones step all rows, in the exchange."""
    shared = {name: each for name, each in tree.optimizers(state).items() if type(each) is LocalOptimizer}
    if not shared:
        return state
    of_shared = tree.map_nodes(lambda name, node: shared.get(name), state)  # the optimizer of `wrap` has no factory
    outer = algorithm.list_outer_optimizers(of_shared)
    local = {name: RowOptimizers.in_place_of(each) for name, each in shared.items() if name not in outer}
    return tree.replace_optimizers(state, {**local})


def _select_rows(node: Tensor | RowOptimizer, rows: Tensor, span: slice | None) -> Tensor | RowOptimizer:
    if isinstance(node, Tensor):
        if not node.ndim or len(rows) == len(node):
            return node
        return node[upload(rows, node.device) if span is None else span]
    if isinstance(node, RowOptimizers):
        return node.select_rows(rows)
    return node if len(rows) else _NoRows(node)  # that of `wrap`, which has one row, or an outer optimizer


class _NoRows(RowOptimizer):
    """Stands in for an optimizer in a step that no hosted worker takes, and leaves it unchanged."""

    def __init__(self, whole: RowOptimizer) -> None:
        self._whole, self.optimizer = whole, whole.optimizer

    def step(self, x: Tensor, g: Tensor) -> None:
        pass

    def forget(self, rows: list[int] | slice | None = None) -> None:
        pass

    def load(self, tensors: dict[str, Tensor], plain: dict[str, Any]) -> None:
        pass

    @property
    def lr(self) -> Any:
        return self._whole.lr

    @property
    def tensors(self) -> dict[str, Tensor]:
        return {name: buffer[:0] if buffer.ndim else buffer for name, buffer in self._whole.tensors.items()}

    @property
    def plain(self) -> dict[str, Any]:
        return self._whole.plain

    def take(self, rows: Tensor) -> "_NoRows":
        return self


def _find_span(rows: Tensor) -> slice | None:
    """Ascending rows as a slice, whose state is a view; None if there are gaps."""
    if not len(rows):
        return slice(0, 0)
    first, last = int(rows[0]), int(rows[-1])
    return slice(first, last + 1) if last - first + 1 == len(rows) else None
