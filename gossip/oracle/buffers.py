"""The buffers of each simulated worker: BatchNorm's running statistics, and whatever else a forward pass writes."""

import contextlib
from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property
from itertools import compress
from typing import Any

import torch
from torch import Tensor, nn

from gossip.oracle.buffer_rows import BufferRows
from gossip.oracle.calls import mapped
from gossip.oracle.replica import Buffers, Replica, Slots
from gossip.state.batchnorm import training_norms
from gossip.state.buffers import (
    MixedBuffers,
    average_worker_buffers,
    find_mixable,
    get_dense_buffers,
    get_writable_view,
    reset_nonfinite_statistics,
)
from gossip.state.contributors import Contributors


class WorkerBuffers:
    """Stores the buffers of every simulated worker.

    `buffers[worker]` is a dict of the buffers that this worker's forward passes have written. Later steps do not change
    it. Constant buffers are stored once, and the running statistics of all workers lie in a `BufferRows`, at fixed addresses.

    Attributes:
        statistics: the initial running statistics of the normalisation layers. Every worker starts with them.
        pools: whether the average model gets the workers' pooled running statistics instead of newly estimated ones.
        of_average: the buffers with which the command last evaluated the average model.
        sample_weights: the weight of each worker's data in the run's objective, indexed by id; None for equal weights.
        trainers: the workers that trained the model last, if it has since been passed on to other workers; otherwise None.
        model_workers: the workers whose parameters are averaged into the model, if the algorithm specifies them; otherwise None.

    >>> from gossip import Oracle
    >>> oracle = Oracle(nn.BatchNorm1d(1, momentum=1.0), nn.functional.mse_loss)
    >>> inputs = torch.tensor([[[0.0], [2.0]], [[4.0], [6.0]]])
    >>> _ = oracle(torch.ones(2, 2), inputs, inputs)
    >>> oracle.buffers[1]["running_mean"], oracle.buffers.average()["running_var"]
    (tensor([5.]), tensor([6.]))
    """

    sample_weights: Sequence[float] | None = None
    trainers: frozenset[int] | None = None
    model_workers: frozenset[int] | None = None
    _shown: dict[int, Buffers] = {}  # the dicts of `by_row`, by whose identity an evaluation finds equal models
    _turn = 0  # counts the starts and pauses of simulations

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self._initial = Slots(model).read()
        norms = [m for m in model.modules() if isinstance(m, nn.modules.batchnorm._NormBase) and m.training]
        tracked = {id(b) for norm in norms for b in norm.buffers(recurse=False)}
        self.statistics: Buffers = {name: b for name, b in model.named_buffers() if id(b) in tracked}
        self._rows = BufferRows.start(self.statistics, 0)  # row i is worker i's; it grows to the highest id
        self._stepped: set[int] = set()
        self.pools = False
        self.of_average: Buffers = {}
        self.has_batchnorm = bool(training_norms(model))

    def __getitem__(self, worker: int) -> Buffers:
        if int(worker) in self._shown:
            return self._shown[int(worker)]
        return self._rows.get(int(worker)) if int(worker) in self._stepped else self.statistics

    def __bool__(self) -> bool:
        """Return whether the model has any buffers."""
        return bool(self._initial or self._stepped)

    @property
    def workers(self) -> list[int]:
        """The workers that have buffers of their own in this process, in order."""
        return sorted(self._stepped)

    def of(self, workers: Iterable[int] | Tensor) -> list[Buffers]:
        """Return the buffers of each of the given workers."""
        return [self[worker] for worker in _worker_ids(workers)]

    def update(self, workers: Iterable[int] | Tensor, buffers: Iterable[Buffers]) -> None:
        """Replace the buffers of the given workers."""
        for worker, worker_buffers in zip(_worker_ids(workers), buffers, strict=True):
            self._shown = {}
            self._make_room(worker + 1)
            self._rows.set(worker, worker_buffers)
            if worker_buffers:
                self._stepped.add(worker)
            else:
                self._stepped.discard(worker)

    def copy_rows(self, workers: Sequence[int] | Tensor) -> BufferRows:
        """Return copies of the given workers' buffers, for a step to update."""
        if not (self.statistics or self._stepped):
            return BufferRows(self.statistics, [], [], {})
        ids = list(_worker_ids(workers))
        self._make_room(max(ids) + 1)
        return self._rows.copy(ids)

    def commit(self, workers: Sequence[int] | Tensor, rows: BufferRows) -> None:
        """Give the workers the result of `copy_rows`, once their step has succeeded."""
        if self.statistics or self._stepped or rows.others:
            ids = list(_worker_ids(workers))
            self._shown = {}
            self._rows.paste(ids, rows)
            self._stepped = self._stepped.union(ids) if self.statistics else set(self._rows.others)

    def _make_room(self, count: int) -> None:
        if self.statistics and count > (held := len(self._rows.flat[0])):
            rows = BufferRows.start(self.statistics, max(count, 2 * held))
            rows.paste(range(held), self._rows)
            self._rows = rows

    def _snapshot(self) -> tuple[list[int], BufferRows]:
        return self.workers, self._rows.copy(self.workers)

    def _restore(self, snapshot: tuple[list[int], BufferRows]) -> None:
        workers, rows = snapshot
        self._reset_rows(self._stepped.difference(workers))
        self._rows.paste(workers, rows)
        self._stepped = set(workers)

    def _reset_rows(self, workers: set[int]) -> None:
        self._shown = {}
        if workers:
            self._rows.paste(sorted(workers), BufferRows.start(self.statistics, len(workers)))
            self._stepped = self._stepped - workers

    def reset(self) -> None:
        """Reset every worker to the model's initial buffers."""
        self._reset_rows(self._stepped)
        self._turn += 1
        self.trainers = None
        self.model_workers = None

    @contextlib.contextmanager
    def by_row(self, each: Sequence[Buffers]) -> Iterator[None]:
        """Temporarily give worker i the buffers `each[i]`, for an evaluation. Writes inside the context are discarded."""
        with self.unchanged():
            self._reset_rows(self._stepped)
            self.update(range(len(each)), each)
            self._shown = {row: buffers for row, buffers in enumerate(each) if buffers}
            yield

    @contextlib.contextmanager
    def unchanged(self) -> Iterator[None]:
        """Discard all updates of the workers' buffers that happen inside the context."""
        before = self._snapshot()
        try:
            yield
        finally:
            self._restore(before)

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Mark a pause of a simulation. If another one uses these buffers meanwhile, this one gets its own back."""
        before = self._snapshot()
        turn = self._turn = self._turn + 1
        yield
        if turn != self._turn:
            self._restore(before)

    def for_rows(self, rows: int) -> list[Buffers]:
        """Return buffers for `rows` models: the workers' own if there is one model per worker, otherwise their average."""
        if rows == len(self._stepped):
            return self.of(self.workers)
        return [self.average()] * rows

    def load(self, workers: Iterable[int] | Tensor, saved: Sequence[Buffers]) -> None:
        """Set the workers' buffers from a checkpoint or another process. Raise `ValueError` if they belong to another model."""
        for worker_buffers in saved:
            for name, b in self.statistics.items():
                if getattr(worker_buffers.get(name), "shape", None) != b.shape:
                    raise ValueError(f"there is no buffer {name} of shape {tuple(b.shape)}")
            for name in worker_buffers.keys() - self._initial.keys():
                self._model.get_submodule(name.rpartition(".")[0])
        self.update(workers, self._to_model_device(saved))

    def named(self, saved: Sequence[Tensor]) -> Buffers:
        """Convert the list of buffers that `gossip.save` stores for a worker into a dict by name.

        Buffers that still have their initial values are left out, except for running statistics.
        """
        pairs = zip(get_dense_buffers(self._model).items(), saved, strict=True)
        return {
            name: value
            for (name, initial), value in pairs
            if name in self.statistics or not torch.equal(get_writable_view(initial).cpu(), value.cpu())
        }

    def gather(self, net: Any, workers: Iterable[int] | Tensor) -> list[Buffers]:
        """Return the buffers of all workers of the network, in order, given the local `workers`. Every process must call it."""
        return self.collect(net, self.of(workers))

    def collect(self, net: Any, own: list[Buffers]) -> list[Buffers]:
        """All-gather `own`, the buffers of the local workers, and return those of all workers in order."""
        if getattr(net, "transport", None) is None or net.placement.alone:
            return own
        parts = net.transport.gather(portable(own), "collect the buffers")
        found = {i: b for block, part in zip(net.placement.blocks, parts) for i, b in zip(block, part)}
        return self._to_model_device([found[i] for i in range(net.n)])

    def weigh(self, workers: Sequence[int], counted: Sequence[bool] | None = None) -> list[float]:
        """Return the weight of each worker's buffers in the model that the mask `counted`, or else `model_workers`, selects."""
        selected = self.model_workers or () if counted is None else list(compress(workers, counted))
        contributors = Contributors(workers, selected, trainers=self.trainers or (), samples=self.sample_weights)
        return list(contributors.buffer_weights.values())

    def average(self, each: Sequence[Buffers] | None = None) -> Buffers:
        """Return the buffers of the average model, like `average_model` of `gossip.wrap`.

        Running variances are pooled: mean(var + mean²) − mean(mean)². Buffers that cannot be mixed are the first worker's.

        Args:
            each: the workers' buffers, with equal weights. The default is those of `workers`, with the weights of `weigh`.
        """
        if each is None:
            return self.pool(self.of(self.workers), self.weigh(self.workers))
        return self._average(each, None)

    def pool(self, each: Sequence[Buffers], weights: Sequence[float]) -> Buffers:
        """Return the weighted average of the workers' buffers `each`. Workers of weight 0 are left out."""
        each = list(compress(each, weights))
        weights = list(filter(None, weights))
        if len(set(weights)) <= 1:
            return self.average(each)
        return self._average(each, weights)

    def _average(self, each: Sequence[Buffers], weights: Sequence[float] | None) -> Buffers:
        names = sorted({name for own in each for name in own})
        if not names:
            return self.statistics
        each = [self._initial | own for own in self._to_model_device(each)]
        first = {name: each[0][name] for name in names if name in each[0]}
        with self._replica.holding(first):
            module = self._replica.module
            written = [name for name in get_dense_buffers(module) if name in first]
            averageable = [name for name in written if all(isinstance(own.get(name), Tensor) for own in each)]
            values = [[own[name] for name in averageable] for own in each]
            averaged = average_worker_buffers(module, values, averageable, weights)
            return first | dict(zip(averageable, averaged))

    def exchange(self, net: Any, workers: Tensor, mix: bool) -> None:
        """Update the buffers after the models were exchanged, as `gossip.wrap` does.

        With `mix`, gossip-average the buffers. Otherwise, reset non-finite statistics if the exchange repaired a diverged worker.
        """
        if mix and self._mixed is not None:
            names = self._mixed.names
            each = self.of(workers)
            new = [[own.get(name, self._initial[name]).clone() for name in names] for own in each]
            self._mixed.mix_each(new, net._mix_buffers)
            self.update(workers, [own | dict(zip(names, values)) for own, values in zip(each, new)])
        elif net.healed:
            self.renew(workers)

    def renew(self, workers: Tensor) -> None:
        """Reset those running statistics of the given workers that contain NaN or infinity."""
        if not self.statistics:
            return
        for worker in workers.tolist():
            with self._replica.holding(self[worker]) as renewed:
                reset_nonfinite_statistics(self._replica.module)
            self.update([worker], [renewed])

    @cached_property
    def _replica(self) -> Replica:
        return Replica(self._model)

    @cached_property
    def _mixed(self) -> MixedBuffers | None:
        # An expanded buffer is constant, so it is not mixed. Its writable view has a smaller shape.
        names = [
            name for name in find_mixable(self._model) if get_writable_view(b := self._initial[name]).shape == b.shape
        ]
        return MixedBuffers(self._model, names) if names else None

    def _to_model_device(self, buffers: Sequence[Buffers]) -> list[Buffers]:
        return mapped(lambda b: b.to(next(self._model.parameters()).device), list(buffers))


def portable(buffers: Any) -> Any:
    """Return CPU copies of buffers, to be saved or sent to another process."""
    return mapped(lambda b: b.to("cpu", copy=True), buffers)


def buffers_of(task: Any) -> WorkerBuffers:
    """Return the `WorkerBuffers` of a task or of its oracle. For a task without a model, return an empty one."""
    task = getattr(task, "__self__", task)
    found = getattr(getattr(task, "oracle", task), "buffers", None)
    return found if isinstance(found, WorkerBuffers) else WorkerBuffers(nn.Module())


def _worker_ids(workers: Iterable[int] | Tensor) -> Iterable[int]:
    return workers.tolist() if isinstance(workers, Tensor) else workers
