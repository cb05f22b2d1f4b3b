"""Evaluates models on a test set block by block, with the same results as on the whole set at once."""

import math
import warnings
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import nullcontext, suppress
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

import gossip
from experiments.data.supervised import losses
from experiments.data.supervised.batches import BLANK
from gossip import devices
from gossip.oracle.calls import Batch, applied, arguments, default_loss, logits, mapped, tensors
from gossip.oracle.criteria import Observer
from gossip.oracle.replica import Buffers, copied
from gossip.state.memory import are_rows_equal

KEPT = 1 << 22  # limit on the output elements kept per model, for a loss that may not be a mean over samples
GROUP = 16  # minimum number of models that share one pass over the test set


def evaluated(
    oracle: gossip.Oracle,
    x: Tensor,
    buffers: Sequence[Buffers],
    blocks: Callable[[], Iterable[Batch]],
    loss: losses.Loss,
    metrics: losses.Metrics,
    together: int | None,
) -> dict[str, Tensor]:
    """Evaluate k models with the flat parameters `x` (k, d), and return the loss and each metric as {name: (k,)}.

    Args:
        buffers: the buffers of each model.
        blocks: a function that iterates over the test set.
        together: the number of models per forward pass; None if the output is not a plain tensor of predictions.
    """
    score = partial(_score_rows, oracle, blocks=blocks, loss=loss, metrics=metrics, together=together)
    results: list[dict[str, float]] = []
    if not any(buffers) and are_rows_equal(x):  # as after an all-reduce
        rng_state = torch.get_rng_state()
        results = score(x[:1], buffers[:1])
        if torch.equal(rng_state, torch.get_rng_state()):  # otherwise the model is stochastic even in evaluation mode
            results *= len(x)
    results += score(x[len(results) :], buffers[len(results) :])
    columns = {name: torch.tensor([row[name] for row in results], dtype=torch.float64) for name in (*metrics, "loss")}
    columns |= {name: metric[1](columns[name]) for name, metric in metrics.items() if isinstance(metric, tuple)}
    return {name: devices.upload(values, x.device, devices.widest(x.device)) for name, values in columns.items()}


def _score_rows(
    oracle: gossip.Oracle,
    x: Tensor,
    buffers: Sequence[Buffers],
    *,
    blocks: Callable[[], Iterable[Batch]],
    loss: losses.Loss,
    metrics: losses.Metrics,
    together: int | None,
) -> list[dict[str, float]]:
    """Compute the loss and the metrics of each model in `x`."""
    group = max(GROUP, together or 1)
    results: list[dict[str, float]] = []
    for begin in range(0, len(x), group):
        rows = x[begin : begin + group]
        row_buffers = buffers[begin : begin + group]
        tallies = [Tally(loss, metrics) for _ in row_buffers]
        for inputs, targets in blocks():
            if together is None:
                for tally, (outputs, observer) in zip(tallies, _observe_outputs(oracle, rows, inputs, row_buffers)):
                    tally.add(outputs, targets, observer)
                continue
            for start in range(0, len(rows), together):
                chunk = slice(start, start + together)
                _add_predictions(
                    tallies[chunk], oracle.predict(rows[chunk], inputs, buffers=row_buffers[chunk]), targets
                )
        results += [tally.values() for tally in tallies]
    return results


def _observe_outputs(
    oracle: gossip.Oracle, x: Tensor, inputs: Any, buffers: Sequence[Buffers]
) -> Iterator[tuple[Any, Observer]]:
    """Yield each model's outputs and an `Observer`, which has recorded the loss calls if the model computes the loss itself."""
    for row, row_buffers in zip(x, buffers):
        observer = Observer()
        with observer if oracle.loss is default_loss else nullcontext():
            outputs = oracle.outputs(row, inputs, row_buffers)
        yield outputs, observer


def _add_predictions(tallies: Sequence["Tally"], outputs: Tensor, targets: Any) -> None:
    """Add the outputs (k, b, …) of k models to their tallies. Plain classification is scored for all models at once."""
    if not _is_plain_classification(tallies[0], outputs, targets):
        for tally, model_outputs in zip(tallies, outputs):
            tally.add(model_outputs, targets, Observer())
        return
    scores = outputs.transpose(1, 2).contiguous()  # a softmax over a short last axis is many times slower
    target_log_probs = scores.log_softmax(1).gather(1, targets.expand(len(scores), 1, -1))
    best, predicted = scores.max(1)
    correct = ((predicted == targets) & ~best.isnan()).sum(1)
    for tally, loss, hits in zip(tallies, target_log_probs.double().sum((1, 2)).neg_().tolist(), correct.tolist()):
        if tally.summed is None:
            tally.summed = True
        for mean, sums in tally.sums.items():
            sums[0] += hits if mean is losses.accuracy else loss
            sums[1] += len(targets)


def _is_plain_classification(tally: "Tally", outputs: Any, targets: Any) -> bool:
    """Return whether the fast path applies: only cross-entropy and accuracy, CPU logits (k, b, C), one class per sample."""
    if tally.others or tally.loss is not functional.cross_entropy or tally.sums.keys() - {tally.loss, losses.accuracy}:
        return False
    if not (isinstance(outputs, Tensor) and isinstance(targets, Tensor) and outputs.is_cpu and outputs.ndim == 3):
        return False
    if outputs.dtype not in (torch.float32, torch.float64) or targets.dtype != torch.int64:
        return False
    classes = outputs.shape[2]
    return classes > 1 and targets.shape == outputs.shape[1:2] and bool(((targets >= 0) & (targets < classes)).all())


class Tally:
    """Accumulates the loss and the metrics of one model over the blocks of a test set.

    Means are accumulated with each block's denominator as its weight. For any other loss or metric, the outputs are kept.

    >>> tally = Tally(lambda outputs, targets: (outputs - targets).max(), {})
    >>> for block in torch.arange(6.0).split(2):
    ...     tally.add(block, torch.zeros(2), Observer())
    >>> tally.values()
    {'loss': 5.0}
    """

    def __init__(self, loss: losses.Loss, metrics: losses.Metrics) -> None:
        self.loss = loss
        self.means = {"loss": loss} | {name: m[0] for name, m in metrics.items() if isinstance(m, tuple)}
        self.others = {name: m for name, m in metrics.items() if not isinstance(m, tuple)}
        self.sums = {mean: [0.0, 0.0] for mean in (loss, *self.means.values())}  # [weighted total, weight]
        self.kept: list[Batch] = []
        self.numbers = 0  # output elements that were kept
        self.summed: bool | None = None  # whether `sums` determines the loss; decided on the first block

    def add(self, outputs: Any, targets: Any, seen: Observer) -> None:
        """Add the outputs and targets of one block."""
        for mean, sums in self.sums.items():
            if mean is losses.accuracy:
                total, weight = losses.hits(logits(outputs), targets, seen.calls)
            else:
                observer = seen if mean is self.loss else Observer()
                value, weight, exact = losses.weighed(mean, outputs, targets, observer)
                total = value * weight
                if self.summed is None:
                    self.summed = exact
            if weight:
                sums[0] += total
                sums[1] += weight
        if self.others or not self.summed:
            self.kept.append((logits(outputs), targets))
            self.numbers += sum(t.numel() for t in tensors(self.kept[-1][0]))
        if not (self.others or self.summed) and self.numbers > KEPT and len(self.kept) > 1:
            if abs(self._loss_of_kept_blocks() - self._mean(self.loss)) > 1e-4 * abs(self._mean(self.loss)):
                warnings.warn(
                    f"The loss is not a mean over samples, and the test set has more than {KEPT} outputs, so the recorded loss "
                    "is an average over blocks of samples. For its exact value on the whole set, also pass it as a metric.",
                    stacklevel=1,
                )
            self.summed = True
            self.kept = []

    def values(self) -> dict[str, float]:
        """Return the loss and each metric. For a metric given as (mean, function), the function is not yet applied."""
        whole = {} if self.summed or len(self.kept) < 2 else {self.loss: self._loss_of_kept_blocks()}
        results = {name: whole.get(mean, self._mean(mean)) for name, mean in self.means.items()}
        if self.others:
            outputs, targets = mapped(_concatenate_padded, *self.kept)
            results |= {name: float(losses.of_all(name, f, outputs[None], targets)) for name, f in self.others.items()}
        return results

    def _mean(self, mean: losses.Loss) -> float:
        total, weight = self.sums[mean]
        return total / weight if weight else math.nan

    def _loss_of_kept_blocks(self) -> float:
        """Compute the loss on all kept blocks at once, or their mean loss if they cannot be joined (ragged sequences)."""
        if tensors(self.kept[0][0]):
            with suppress(RuntimeError, TypeError, AttributeError, LookupError, ValueError):
                return float(applied(self.loss, *mapped(lambda *parts: torch.cat(parts), *self.kept)))
        return self._mean(self.loss)


def _concatenate_padded(*blocks: Tensor) -> Tensor:
    """Concatenate the blocks, padding shorter sequences with −100."""
    if len({block.shape[1:] for block in blocks}) == 1:
        return torch.cat(blocks)
    return torch.nn.utils.rnn.pad_sequence([row for block in blocks for row in block], True, BLANK)


@torch.no_grad()
def activations(model: torch.nn.Module, inputs: Any) -> int:
    """Count the output elements of all modules in one forward pass. For TorchScript, return a rough estimate."""
    if any(isinstance(module, torch.jit.ScriptModule) for module in model.modules()):  # it does not support hooks
        return 100 * sum(t.numel() for t in tensors(inputs))
    sizes: list[int] = []
    model = copied(model).eval()
    for module in model.modules():
        module.register_forward_hook(lambda _, __, y: sizes.append(sum(t.numel() for t in tensors(y))))
    args, kwargs = arguments(mapped(torch.clone, inputs))
    model(*args, **kwargs)
    return sum(sizes)
