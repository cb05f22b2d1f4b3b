"""The buffers of each simulated worker: BatchNorm's running statistics, and whatever else a forward pass writes."""

import contextlib
from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property
from itertools import compress
from typing import Any

import torch
from torch import Tensor, nn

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


class WorkerBuffers:
    """`buffers[worker]` is a dict of what that worker's forward passes have written. Constant buffers are held once.

    Attributes:
        statistics: the running statistics of normalisation layers, with which every worker starts.
        held: the buffers of the workers that have taken a step in this process.
        pools: the average model gets the pooled running statistics of the workers, instead of newly estimated ones.
        of_average: the buffers with which the command last evaluated the average model.
        sample_weights: how much the data of each worker count in the run's objective, by its id; None if they count equally.
        trainers: the workers that have trained the model last, if it has been handed on to others since; else None.
        model_workers: the workers whose rows make up the model, if the algorithm names them; else None.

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

    def __init__(self, model: nn.Module) -> None:
        self._model, self._initial = model, Slots(model).read()
        norms = [m for m in model.modules() if isinstance(m, nn.modules.batchnorm._NormBase) and m.training]
        tracked = {id(b) for norm in norms for b in norm.buffers(recurse=False)}
        self.statistics: Buffers = {name: b for name, b in model.named_buffers() if id(b) in tracked}
        self.held: dict[int, Buffers] = {}
        self.pools = False
        self.of_average: Buffers = {}
        self.has_batchnorm = bool(training_norms(model))

    def __getitem__(self, worker: int) -> Buffers:
        return self.held.get(int(worker), self.statistics)

    def __bool__(self) -> bool:
        """Whether the model has any buffers."""
        return bool(self._initial or self.held)

    def of(self, workers: Iterable[int] | Tensor) -> list[Buffers]:
        """The buffers of these workers."""
        return [self[worker] for worker in _numbers(workers)]

    def update(self, workers: Iterable[int] | Tensor, buffers: Iterable[Buffers]) -> None:
        """Replace the buffers of these workers."""
        for worker, own in zip(_numbers(workers), buffers, strict=True):
            if own:
                self.held[worker] = own
            else:
                self.held.pop(worker, None)

    def reset(self) -> None:
        """Let every worker start anew, with the buffers of the model."""
        self.held, self.trainers, self.model_workers = {}, None, None

    @contextlib.contextmanager
    def by_row(self, each: Sequence[Buffers]) -> Iterator[None]:
        """Inside, worker i has `each[i]`, as for an evaluation of these rows. What is written inside is dropped."""
        before, self.held = self.held, dict(enumerate(each))
        try:
            yield
        finally:
            self.held = before

    @contextlib.contextmanager
    def unchanged(self) -> Iterator[None]:
        """What is written inside is dropped."""
        before, self.held = self.held, dict(self.held)
        try:
            yield
        finally:
            self.held = before

    def for_rows(self, rows: int) -> list[Buffers]:
        """Buffers for models of unknown origin: each worker's own if there is a row for each, else those of the average."""
        return self.of(sorted(self.held)) if rows == len(self.held) else [self.average()] * rows

    def load(self, workers: Iterable[int] | Tensor, saved: Sequence[Buffers]) -> None:
        """`update` with buffers from a checkpoint or from another process; ValueError if they are of another model."""
        for own in saved:
            for name, b in self.statistics.items():
                if getattr(own.get(name), "shape", None) != b.shape:
                    raise ValueError(f"there is no buffer {name} of shape {tuple(b.shape)}")
            for name in own.keys() - self._initial.keys():
                self._model.get_submodule(name.rpartition(".")[0])
        self.update(workers, self._here(saved))

    def named(self, saved: Sequence[Tensor]) -> Buffers:
        """A worker's buffers from the list that `gossip.save` keeps, without those that are still the model's."""
        pairs = zip(get_dense_buffers(self._model).items(), saved, strict=True)
        return {
            n: new
            for (n, b), new in pairs
            if n in self.statistics or not torch.equal(get_writable_view(b).cpu(), new.cpu())
        }

    def gather(self, net: Any, workers: Iterable[int] | Tensor) -> list[Buffers]:
        """The buffers of all workers of a network, in its order; `workers` are hosted here. Every process must call it."""
        return self.collect(net, self.of(workers))

    def collect(self, net: Any, own: list[Buffers]) -> list[Buffers]:
        """`gather` for any buffers of the hosted workers."""
        if getattr(net, "transport", None) is None or net.placement.alone:
            return own
        parts = net.transport.gather(portable(own), "collect the buffers")
        found = {i: b for block, part in zip(net.placement.blocks, parts) for i, b in zip(block, part)}
        return self._here([found[i] for i in range(net.n)])

    def weigh(self, workers: Sequence[int], counted: Sequence[bool] | None = None) -> list[float]:
        """How much the buffers of these workers count in those of a model that is made up of the `counted` ones' rows.

        Only the `trainers` count if there are any. Each counts by its `sample_weights`. By default, the `model_workers` are
        counted, or all if none of them is among these.
        """
        counts = [worker in (self.trainers or ()) for worker in workers]
        if not any(counts):
            named = (self.model_workers or frozenset()).intersection(workers) or set(workers)
            counts = [worker in named for worker in workers] if counted is None else counted
        weights = self.sample_weights
        return [float(count) * (1 if weights is None else weights[worker]) for worker, count in zip(workers, counts)]

    def average(self, each: Sequence[Buffers] | None = None) -> Buffers:
        """The buffers of the average model, as in `average_model` of `gossip.wrap`.

        Running variances are pooled: mean(var + mean²) − mean(mean)². Buffers that cannot be mixed are the first worker's.

        Args:
            each: buffers that count equally. By default they are those of the workers held here, which count as in `weigh`.
        """
        if each is None:
            return self.pool(self.of(sorted(self.held)), self.weigh(sorted(self.held)))
        return self._average(each, None)

    def pool(self, each: Sequence[Buffers], weights: Sequence[float]) -> Buffers:
        """`average` with a weight for each. Those of weight 0 are left out."""
        each, weights = list(compress(each, weights)), list(filter(None, weights))
        if len(set(weights)) <= 1:
            return self.average(each)
        return self._average(each, weights)

    def _average(self, each: Sequence[Buffers], weights: Sequence[float] | None) -> Buffers:
        names = sorted({name for own in each for name in own})
        if not names:
            return self.statistics
        each = [self._initial | own for own in self._here(each)]
        first = {name: each[0][name] for name in names if name in each[0]}
        with self._replica.holding(first):
            module = self._replica.module
            shapes = {name: b.shape for name, b in get_dense_buffers(module).items() if name in first}
            alike = [n for n in shapes if all(getattr(own.get(n), "shape", None) == shapes[n] for own in each)]
            averaged = average_worker_buffers(module, [[own[n] for n in alike] for own in each], alike, weights)
            return first | dict(zip(alike, averaged))

    def exchange(self, net: Any, workers: Tensor, mix: bool) -> None:
        """After an exchange of the models, do what `gossip.wrap` does: mix the buffers, or renew those of a healed worker."""
        if mix and self._mixed is not None:
            names, each = self._mixed.names, self.of(workers)
            new = [[own.get(name, self._initial[name]).clone() for name in names] for own in each]
            self._mixed.mix_each(new, net.mix)
            self.update(workers, [own | dict(zip(names, values)) for own, values in zip(each, new)])
        elif net.healed:
            self.renew(workers)

    def renew(self, workers: Tensor) -> None:
        """Let the statistics of these workers begin again where they are not finite."""
        for worker in workers.tolist() if self.statistics else ():
            with self._replica.holding(self[worker]) as self.held[worker]:
                reset_nonfinite_statistics(self._replica.module)

    @cached_property
    def _replica(self) -> Replica:
        return Replica(self._model)

    @cached_property
    def _mixed(self) -> MixedBuffers | None:
        names = [
            name for name in find_mixable(self._model) if get_writable_view(b := self._initial[name]).shape == b.shape
        ]
        return MixedBuffers(self._model, names) if names else None  # an expanded buffer is constant

    def _here(self, buffers: Sequence[Buffers]) -> list[Buffers]:
        return mapped(lambda b: b.to(next(self._model.parameters()).device), list(buffers))


def portable(buffers: Any) -> Any:
    """Copies of buffers on the CPU, for a file or another process."""
    return mapped(lambda b: b.to("cpu", copy=True), buffers)


def buffers_of(task: Any) -> WorkerBuffers:
    """The workers' buffers of a task: its `buffers`, or those of its `oracle`. They are empty for a task without a model."""
    task = getattr(task, "__self__", task)
    found = getattr(getattr(task, "oracle", task), "buffers", None)
    return found if isinstance(found, WorkerBuffers) else WorkerBuffers(nn.Module())


def _numbers(workers: Iterable[int] | Tensor) -> Iterable[int]:
    return workers.tolist() if isinstance(workers, Tensor) else workers
