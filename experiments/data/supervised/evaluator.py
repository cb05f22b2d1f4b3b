"""Chooses the blocks in which a task's models are tested, and warns if a loss or metric depends on them."""

import itertools
import warnings
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property, partial

import torch
from torch import Tensor

from experiments.data.sampling.batches import BLANK
from experiments.data.sampling.sources import BLOCK, LONGEST, Loaded, Source, Stream, Tensors, spread
from experiments.data.supervised import losses
from experiments.data.supervised.blocks import Sizing, join, measure_footprint
from experiments.data.supervised.evaluation import KEPT, _ignores_blocking, evaluated, find_unjoinable
from experiments.data.supervised.feeding import Preparation
from experiments.data.supervised.own_loss import Fit, find_rule
from experiments.data.supervised.targets import decode_one_hot
from experiments.data.transforms.custom_transforms import TransformTests
from gossip import Oracle
from gossip.oracle.accumulation.parts import Rule
from gossip.oracle.calls import Batch, tensors
from gossip.oracle.prediction.stem import is_narrow
from gossip.oracle.replica import Buffers
from gossip.utils.caveat import Caveat


@dataclass(eq=False)
class Evaluator:
    """Tests the models of one oracle. What it needs to know for that, it finds out once, on a few test samples."""

    oracle: Oracle
    initial: Tensor
    test: Source
    prepare: Preparation
    loss: losses.Loss
    metrics: losses.Metrics
    predicts: bool  # whether the model returns a plain tensor of predictions
    needs_rule: bool  # see `loss_rule`
    may_couple_samples: bool
    doubtful_metrics: Sequence[str]  # see `_unjoinable_metrics`
    one_hot_axis: int | None
    chance: float | None = None  # the share of the most frequent class at the last pass over a loaded test set

    def evaluate(self, x: Tensor, samples: Source, find_buffers: Callable[[], Sequence[Buffers]]) -> dict[str, Tensor]:
        """Compute the loss and metrics of each model in `x` (k, d)."""
        in_memory = isinstance(samples, Tensors)
        is_cheap = in_memory and not isinstance(self.prepare.normalise, TransformTests)
        total = samples.size or LONGEST
        base = min(total if in_memory else BLOCK, max(1, self.pairs // 4))
        size = base
        suited = min(total, max(1, self.pairs // 4) * self.sizing.growth)
        if self.sizing.growth > 1 and suited > base and self.can_enlarge_blocks:
            size = suited
        pairs = self.pairs if x.is_cpu and size == base else self.sizing.pairs
        buffers = find_buffers()

        def read(size: int) -> Iterator[Batch]:
            if size <= base or not self._is_collated_by_block(samples):
                blocks = self.prepare.blocks(samples, size)
            else:
                blocks = join(self.prepare.blocks(samples, base), size // base)
            needs_count = samples is self.test and not in_memory and "accuracy" in self.metrics
            return self._count_classes(blocks) if needs_count else blocks

        def test(size: int, models: int) -> dict[str, Tensor]:
            together = models if self.predicts else None
            blocks = partial(read, size)
            rule, fits = self.loss_rule
            if not fits and size < total:
                combined = f"{'a sum' if rule is Rule.SUM else 'an average'} over blocks of samples"
                message = (
                    f"The loss is not found to be one mean or sum over samples, so the recorded loss is {combined}. "
                    "For its exact value on the whole set, compute it from the model's predictions in a metric."
                )
                warnings.warn(Caveat(message, f"the test loss is {combined}"), stacklevel=1)
            for name in self._unjoinable_metrics if size < total else ():
                message = (
                    f"The metric {name} changes when the model's outputs are joined over blocks of samples, so it is not that "
                    "of the whole test set. Compute it from outputs that have one entry per sample on their first axis."
                )
                warnings.warn(Caveat(message, f"the metric {name} depends on the blocks of samples"), stacklevel=1)
            return evaluated(
                self.oracle, x, buffers, blocks, self.loss, self.metrics, together, in_memory=is_cheap, rule=rule
            )

        # A single model takes the path of several, so that it rounds alike however the workers are spread over processes.
        models = max(1, min(pairs // size, max(2, len(x))))
        try:
            return self.sizing.run(test, size, models if self.predicts else 1)
        except Exception:
            if size <= base:
                raise
        # The model may have room for only so many samples. Any other error comes again with the base blocks.
        self.can_enlarge_blocks = False
        return self.evaluate(x, samples, find_buffers)

    def _count_classes(self, blocks: Iterator[Batch]) -> Iterator[Batch]:
        """Yield the blocks of the test set, and count its classes on the way, so that it need not be loaded again."""
        counts: Counter[int] = Counter()
        uncounted: list[Tensor] = []  # counting waits for the device, so it takes many blocks at once

        def count() -> None:
            classes, sizes = torch.cat(uncounted).cpu().unique(return_counts=True)
            counts.update(dict(zip(classes.tolist(), sizes.tolist())))
            uncounted.clear()

        for inputs, targets in blocks:
            labels = decode_one_hot(targets, self.one_hot_axis)
            if isinstance(labels, Tensor) and not labels.is_floating_point():
                uncounted.append(labels.flatten())
                if targets.is_cpu or len(uncounted) * targets.numel() > KEPT:
                    count()
            yield inputs, targets
        if uncounted:
            count()
        del counts[getattr(self.loss, "ignore_index", BLANK)]
        self.chance = max(counts.values()) / counts.total() if counts else None

    @cached_property
    def loss_rule(self) -> tuple[Rule | None, bool]:
        """How the losses of blocks combine if the model computes them itself, and whether a few test samples confirm that."""
        if not self.needs_rule:
            return None, not self.may_couple_samples or self._try_in_parts(find_rule, Fit(Rule.MEAN, True)).fits
        return self.fit_rule()[:2]

    @cached_property
    def _unjoinable_metrics(self) -> list[str]:
        metrics = {name: metric for name, metric in self.metrics.items() if name in self.doubtful_metrics}
        check = partial(find_unjoinable, metrics=metrics, rule=self.loss_rule[0])
        return self._try_in_parts(check, []) if metrics else []

    def fit_rule(self) -> Fit:
        """Find how the losses of blocks combine, for a model that computes them itself."""
        return self._try_in_parts(find_rule, Fit(Rule.MEAN, False))

    def _try_in_parts[T](self, check: Callable[[Oracle, Tensor, Batch, list[Batch]], T], default: T) -> T:
        """Call `check` with the initial model and a few test samples, as one batch and in two parts."""
        candidates = [self.test]
        if isinstance(self.test, Tensors | Loaded) and self.test.size:  # the first samples are often alike
            candidates.insert(0, self.test.subset(spread(self.test.size, 5)))
        for samples in candidates:
            with suppress(Exception):  # distant samples need not fit into one batch, nor six into memory
                parts = list(itertools.islice(self.prepare.blocks(samples, 3), 2))
                return check(self.oracle, self.initial, next(self.prepare.blocks(samples, 6)), parts)
        return default

    @cached_property
    def sizing(self) -> Sizing:
        inputs, _ = next(self.prepare.blocks(self.test, 2))  # BatchNorm needs at least two samples
        model = self.oracle.model
        parameters = sum(p.numel() for p in model.parameters())
        has_narrow_layer = any(map(is_narrow, model.modules()))
        return Sizing(measure_footprint(model, inputs, 2), parameters, self.prepare.feeder.device, has_narrow_layer)

    @cached_property
    def pairs(self) -> int:
        """The (model, sample) pairs of a pass in which four models share a base block."""
        return self.sizing.sample.base_pairs

    def _is_collated_by_block(self, samples: Source) -> bool:
        """Return whether a sample may depend on the block in which it is read, through padding or random transforms."""
        return isinstance(samples, Loaded | Stream) and self.prepare.pad is None

    @cached_property
    def can_enlarge_blocks(self) -> bool:
        four = next(self.prepare.blocks(self.test, 4))
        if isinstance(self.test, Tensors | Loaded) and self.test.size:  # the first samples often have one class
            with suppress(Exception):  # distant samples need not fit into one batch
                four = next(self.prepare.blocks(self.test.subset(torch.arange(4) * (self.test.size - 1) // 3), 4))
        has_collate_fn = self._is_collated_by_block(self.test) and getattr(self.test, "collate_fn", None) is not None
        if has_collate_fn and len(tensors(four[0])) > 1:  # sorted lengths or offsets cannot be concatenated
            return False
        size = self.test.size or LONGEST
        return _ignores_blocking(self.oracle, self.initial, four, self.loss, self.metrics, size, self.loss_rule[0])
