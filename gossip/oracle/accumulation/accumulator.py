"""Computes a step in micro-batches, on whichever path takes them."""

from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from gossip import rng
from gossip.oracle.accumulation.joining import joined_gradient
from gossip.oracle.accumulation.parts import WeightedMean, keys_of_part, size_of, slices
from gossip.oracle.accumulation.weighting import Weighting
from gossip.oracle.calls import Batch, cloned, count_samples, take
from gossip.oracle.paths.dispatch import Dispatcher, Workers
from gossip.oracle.runner import Job


class Accumulator:
    """Returns gradients (m, d) and losses (m,) like `paths`, whose objective gives each loss with its denominator."""

    def __init__(self, paths: Dispatcher, count: int) -> None:
        self._paths = paths
        self._count = count
        self.weighting = Weighting(paths.runner)

    def __call__(self, x: Tensor, batch: Batch, keys: Tensor | None, workers: Workers) -> tuple[Tensor, Tensor]:
        parts = slices(size_of(batch, 1), self._count)

        def add_parts(mean: WeightedMean) -> None:
            for k, part in enumerate(parts):
                # The clone is contiguous, as a batch of this size would be.
                microbatch = cloned(take(batch, (slice(None), part)))
                sizes = [part.stop - part.start] * len(x)
                mean.add(*self._paths(x, microbatch, keys_of_part(keys, k), workers), sizes)

        def parts_of(row: int) -> list[Batch]:
            return [take(batch, (row, part)) for part in parts]

        return self._accumulate(x, add_parts, parts_of, keys, workers, can_cut=True)

    def each(self, x: Tensor, batches: Sequence[Batch], keys: Tensor | None, workers: Workers) -> tuple[Tensor, Tensor]:
        """Like a call, for a list of batches."""
        parts = [[take(batch, part) for part in slices(size_of(batch), self._count)] for batch in batches]
        return self.each_in_parts(x, parts, keys, workers, can_cut=True)

    def each_in_parts(
        self, x: Tensor, parts: Sequence[Sequence[Batch]], keys: Tensor | None, workers: Workers, can_cut: bool
    ) -> tuple[Tensor, Tensor]:
        """Like `each`, for a list of micro-batches per worker. With `can_cut`, the checks may split them further."""
        ids = torch.as_tensor(workers)

        def add_parts(mean: WeightedMean) -> None:
            for k in range(max(map(len, parts), default=0)):
                remaining = [i for i, row_parts in enumerate(parts) if k < len(row_parts)]
                rows = slice(None) if len(remaining) == len(x) else remaining
                # The batches are cloned because a pass may modify them in place, and may be repeated.
                batches = [cloned(parts[i][k]) for i in remaining]
                g, losses = self._paths.each(x[rows], batches, keys_of_part(take(keys, rows), k), ids[rows])
                mean.add(g, losses, [count_samples(*batch) for batch in batches], rows)

        return self._accumulate(x, add_parts, parts.__getitem__, keys, workers, can_cut)

    def _accumulate(
        self,
        x: Tensor,
        add_parts: Callable[[WeightedMean], None],
        parts_of: Callable[[int], Sequence[Batch]],
        keys: Tensor | None,
        workers: Workers,
        can_cut: bool,
    ) -> tuple[Tensor, Tensor]:
        """Let `add_parts` add up all micro-batches. Repeat the step if a check of a row's `parts_of` changes their weights."""
        paths = self._paths
        weighting = self.weighting
        if not len(x):
            return torch.empty_like(x), x.new_empty(0)
        before = paths.buffers.copy_rows(workers)
        if weighting.axes is None:
            mean = WeightedMean(x, weighting.rules[0])
            add_parts(mean)
            if paths.dense is None:
                for i in weighting.select_rows(mean):
                    weighting.check(paths.objective, x[i], parts_of(i), before.view(i), can_cut)
            if weighting.axes is None and weighting.rules[0] is mean.rule:
                return mean.result()
            paths.buffers.commit(workers, before)
        if weighting.axes is None:
            mean = WeightedMean(x, weighting.rules[0])
            add_parts(mean)
            return mean.result()
        assert paths.profile is not None
        g = torch.empty_like(x)
        losses = x.new_empty(len(x))
        if keys is None:  # both passes of a micro-batch need the same dropout masks
            keys = torch.randint(2**62, (len(x),))
        for i in range(len(x)):
            jobs = [
                Job(x[i].detach(), g[i], part, int(rng.key(0, "part", keys[i : i + 1], k)), before.view(i))
                for k, part in enumerate(parts_of(i))
            ]
            losses[i], written = joined_gradient(paths.runner, paths.objective, jobs, weighting.axes, paths.profile)
            before.set(i, written)
        paths.buffers.commit(workers, before)
        return g, losses
