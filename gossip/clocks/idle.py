"""Support for algorithms in which some workers are idle: finding the active workers, and taking a local step on those only."""

from typing import Any, Protocol

import torch
from torch import Tensor

from gossip.algorithm import Algorithm, Gradient, State, has_method
from gossip.clocks.asynchronous.subset_state import scatter_rows, write_back
from gossip.clocks.gradient import select_gradient
from gossip.clocks.kept_gradient import protect_gradient
from gossip.devices import upload
from gossip.state import tree
from gossip.state.optimizer import LocalOptimizer, RowOptimizer
from gossip.state.row_optimizers import RowOptimizers
from graphs import Incompatible


class HasIdleWorkers(Protocol):
    """Optional methods of an `Algorithm` in which some workers are idle. Each reads the state and communicates nothing.

    - An idle worker uses no samples and no simulated time. If you give the length of a run in epochs or tokens, the
      library converts it to rounds by a dry run of the algorithm without gradients.
    - Each worker has a torch optimizer of its own, which is created at the worker's first step and counts only that
      worker's steps. The run's step counter and the learning-rate schedule advance for all workers, including idle ones.
    - If you give `simulate` a gradient function that ignores its argument `workers`, the function receives
      the rows of all workers, and not only those of the active ones.
    - The workers that hold the run's model may differ from those that took the last step. The model then gets the
      buffers, such as BatchNorm's statistics, of the workers that took the last step.
    - Under `wrap`, every worker must call `step()`. A worker may skip its backward pass if
      `gossip.is_active(optimizer)` is false.
    - In real processes, an idle worker waits for as long as any other worker takes steps, because the timeout counts
      from the last step of any worker.
    - After a failure, the library calls the algorithm's `restart`, which by default calls `init` with each worker's
      own model. Override `restart` to copy the model to the newly active workers.
    - A subclass of `RandomWalk`, `Walkman` or `APIBCD` inherits their idle workers. If its `compute` needs the rows of
      all workers, set `select_active_rows = select_model_rows = None`.
    - An algorithm with either method needs synchronous rounds, so it cannot run under the asynchronous or the live
      clock. It cannot use the option `buckets` of `wrap` either.

    >>> import gossip, graphs
    >>> walk, net = gossip.RandomWalk(models=2), gossip.Network(graphs.as_schedule(graphs.ring(4)))
    >>> walk.select_active_rows(walk.init(torch.zeros(4, 3), net)).tolist()
    [True, False, True, False]
    """

    def select_active_rows(self, state: State) -> Tensor:
        """Return a boolean mask (m,) of the workers that take the next local step.

        `compute` gets only their rows of the state. The models and optimizers of the other workers do not change, and those
        workers use no samples and take no time.
        """
        ...

    def select_model_rows(self, state: State) -> Tensor:
        """Return a boolean mask (m,) of the rows of `params(state)` that are averaged into the evaluated and exported model."""
        ...


def has_idle_workers(algorithm: Algorithm) -> bool:
    """Return whether the algorithm defines `select_active_rows`, and so chooses which workers take a step."""
    return has_method(algorithm, "select_active_rows")


def names_model_rows(algorithm: Algorithm) -> bool:
    """Return whether the algorithm defines `select_model_rows`, and so chooses which workers are averaged into its model."""
    return has_method(algorithm, "select_model_rows")


def find_active_rows(algorithm: Algorithm, state: State) -> Tensor | None:
    """Return the algorithm's mask (m,) of the workers that take the next step, on the CPU, or None if it defines none."""
    return _get_checked_mask(algorithm, "select_active_rows", state) if has_idle_workers(algorithm) else None


def find_model_rows(algorithm: Algorithm, state: State) -> Tensor | None:
    """Return the algorithm's mask (m,) of the workers that are averaged into the model, on the CPU, or None if it has none."""
    return _get_checked_mask(algorithm, "select_model_rows", state) if names_model_rows(algorithm) else None


def _get_checked_mask(algorithm: Algorithm, method: str, state: State) -> Tensor:
    mask = getattr(algorithm, method)(state)
    m = len(algorithm.params(state))
    if not isinstance(mask, Tensor) or mask.dtype != torch.bool or mask.shape not in ((m,), (m, 1)):
        kind = f"{mask.dtype} {tuple(mask.shape)}" if isinstance(mask, Tensor) else type(mask).__name__
        raise TypeError(
            f"{type(algorithm).__name__}.{method} returned {kind}, but must return a mask with one entry per row of the state: "
            f"torch.bool ({m},). Keep such a mask in the state, for example torch.isin(net.workers, chosen)."
        )
    return mask.reshape(m).to("cpu", copy=True)


def refuse_empty_model(algorithm: Algorithm, count: float) -> None:
    """Raise `ValueError` if `count`, the number of workers that `select_model_rows` selects in all processes, is zero."""
    if not count:
        raise ValueError(
            f"{type(algorithm).__name__}.select_model_rows is False for all workers, but the model is the mean of the selected "
            "workers. Select at least one, also in the state that init returns."
        )


def refuse_idle_workers(algorithm: Algorithm, setting: str, remedy: str) -> None:
    """Raise `Incompatible` if the algorithm defines a method of `HasIdleWorkers`. `setting` names what does not support that."""
    if has_idle_workers(algorithm) or names_model_rows(algorithm):
        raise Incompatible(
            f"{type(algorithm).__name__} with {setting} is not supported. The algorithm selects workers in each round, which "
            f"needs synchronous rounds that exchange whole models. {remedy}."
        )


def compute_active_rows(algorithm: Algorithm, state: State, grad: Gradient, active: Tensor) -> State | None:
    """Run `algorithm.compute` on the rows in the mask `active` (m,), and return the whole state (None if `compute` returns None).

    A scalar tensor in the state is shared by all workers, and must change in the same way in every process. So if the state has
    one, a process without active workers still calls `compute`, on zero rows.
    """
    state = _with_separate_optimizers(algorithm, state)
    rows = active.nonzero()[:, 0]
    nodes = tree.nodes(state)
    if len(rows) or any(isinstance(node, Tensor) and not node.ndim for node in nodes.values()):
        span = _find_span(rows)
        part = tree.map_nodes(lambda _, node: _select_rows(node, rows, span), state)
        grad = select_gradient(grad, rows, algorithm.params(state))
        after = algorithm.compute(part, protect_gradient(algorithm, grad))
        if after is None:
            return None
        write_back(part, after)
        if span is None:
            for full, selected in zip(nodes.values(), tree.nodes(part).values()):
                if isinstance(full, Tensor) and isinstance(selected, Tensor) and full.ndim:
                    scatter_rows(full, rows, selected)
    for node in nodes.values():
        if isinstance(node, RowOptimizers):
            node.advance_schedule()
    return state


def _with_separate_optimizers(algorithm: Algorithm, state: State) -> State:
    """Return the state with local optimizers that can step single rows. Outer optimizers stay, as they always step all rows."""
    shared = {name: each for name, each in tree.optimizers(state).items() if type(each) is LocalOptimizer}
    if not shared:
        return state
    # Only the shared optimizers are passed on, because the optimizer of `wrap` has no factory.
    shared_state = tree.map_nodes(lambda name, node: shared.get(name), state)
    outer = algorithm.list_outer_optimizers(shared_state)
    local = {name: RowOptimizers.in_place_of(each) for name, each in shared.items() if name not in outer}
    return tree.replace_optimizers(state, {**local})


def _select_rows(node: Tensor | RowOptimizer, rows: Tensor, span: slice | None) -> Tensor | RowOptimizer:
    if isinstance(node, Tensor):
        if not node.ndim or len(rows) == len(node):
            return node
        return node[upload(rows, node.device) if span is None else span]
    if isinstance(node, RowOptimizers):
        return node.select_rows(rows)
    # This is the optimizer of `wrap`, which has one row, or an outer optimizer.
    return node if len(rows) else _NoRows(node)


class _NoRows(RowOptimizer):
    """A no-op replacement for an optimizer, used in a step in which all workers of this process are idle."""

    def __init__(self, whole: RowOptimizer) -> None:
        self._whole = whole
        self.optimizer = whole.optimizer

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
    """Return a slice that equals the ascending indices `rows`, or None if they have gaps. Indexing by a slice avoids a copy."""
    if not len(rows):
        return slice(0, 0)
    first = int(rows[0])
    last = int(rows[-1])
    return slice(first, last + 1) if last - first + 1 == len(rows) else None
