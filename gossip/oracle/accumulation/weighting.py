"""Determines how the losses of micro-batches combine into the loss of the whole batch, without running the model on all of it.

Each `Rule` predicts the gradient of two neighbouring pieces of a batch from their separate gradients. A check compares the
prediction with the gradient of both pieces together. The model never sees more samples than a micro-batch has (or two).

- If the loss is a function of outputs and targets, only the loss is differentiated, at the outputs of one forward pass. So
  dropout and BatchNorm play no role. If no rule fits, the loss gets the concatenated outputs of all micro-batches, which is
  exact for any loss. That needs memory for these outputs, and a second forward pass.
- If the model computes its loss itself, or its outputs have no batch axis, the model runs in evaluation mode. If no rule
  fits, there is a warning.
"""

import logging
import warnings
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import NamedTuple, TypeVar

import torch
from torch import Tensor

from gossip.oracle.accumulation.joining import Scored, find_sample_axes, join
from gossip.oracle.accumulation.parts import Rule, WeightedMean, size_of, slices
from gossip.oracle.calls import Batch, cloned, mapped, take, tensors
from gossip.oracle.objective import Objective, Traced
from gossip.oracle.replica import Buffers
from gossip.oracle.runner import Runner
from gossip.utils.caveat import Caveat

log = logging.getLogger(__name__)
T = TypeVar("T")

LARGE_OUTPUTS = 1 << 26  # if a batch's outputs take more bytes than this, they are concatenated only if no rule fits
OF_LOSS = 1e-4  # the relative tolerance when only the loss is differentiated
OF_MODEL = 2e-3  # the same for a whole model, whose matrix products may use TensorFloat-32
REMEDY = "Write the loss as one quotient, losses.sum() / mask.sum(), or as a function of the model's outputs and the targets."


class Measured(NamedTuple):
    """The loss, the number of samples and the gradient of one piece of a batch."""

    traced: Traced
    samples: int
    gradient: Tensor


class Weighting:
    """Chooses the `Rule` that combines the micro-batch losses of one oracle, and schedules the checks of that rule.

    A wrong rule can pass on one batch, for example on a batch without padding. So the batches 1, 2, 4, 8, … are checked, as well
    as the first whose micro-batches differ in weight, and the first with a micro-batch loss of 0. One of torch's loss functions
    with reduction="mean" needs only one check.

    Attributes:
        rules: the rules that have passed all checks so far. The first is used.
        axes: if not None, no rule is used, and the outputs of the micro-batches are concatenated along these axes.
    """

    def __init__(self, runner: Runner) -> None:
        self._runner = runner
        self.rules: list[Rule] = list(Rule)
        self.axes: Sequence[int] | None = None
        self._settled = False
        self._batches = 0
        self._unseen = {"uneven weights", "a loss of 0"}

    def select_rows(self, mean: WeightedMean) -> list[int]:
        """Return the rows whose current batch should be checked, after their micro-batches were added to `mean`."""
        if self._settled or not len(mean.g):
            return []
        self._batches += 1
        rows = set()
        is_power_of_two = not self._batches & (self._batches - 1)
        if is_power_of_two:
            rows.add((self._batches.bit_length() - 1) % len(mean.g))
        for name, found in (("uneven weights", mean.is_uneven), ("a loss of 0", mean.has_zero)):
            if name in self._unseen and found.any():
                self._unseen.remove(name)
                rows.add(found.tolist().index(True))
        return sorted(rows)

    def check(self, objective: Objective, x: Tensor, parts: Sequence[Batch], buffers: Buffers, can_cut: bool) -> None:
        """Discard the rules that give a wrong gradient for these micro-batches at x (d,). The model's state is not changed."""
        if self._settled or len(parts) < 2:
            return
        forward = partial(self._runner.outputs, x, buffers=buffers, training=True)
        outputs = []

        def forward_and_keep(inputs: object) -> object:
            outputs.append(forward(inputs))
            return outputs[0]

        first = objective.trace(forward_and_keep, *cloned(parts[0]))
        try:
            axes = self._find_axes(x, parts[0], outputs.pop(), buffers, can_cut)
            if axes is not None:
                scored = (Scored(forward(inputs), targets, axes) for inputs, targets in parts)
                self._check_loss(objective, scored, len(parts), first)
            elif first.is_plain:
                self._settled = True
            elif can_cut:
                self._check_model(objective, x, parts, buffers)
            else:
                self._give_up(first, "its batches can be neither split nor concatenated")
        except Warning:  # one of this class's warnings, which a warning filter has turned into an error
            raise
        except Exception as error:  # the user's code has accepted the micro-batches, but may reject other batch sizes
            self._give_up(first, f"it fails on a batch of another size, {type(error).__name__}: {error}")

    def _find_axes(self, x: Tensor, part: Batch, outputs: object, buffers: Buffers, can_cut: bool) -> list[int] | None:
        """Return the batch axis of each output tensor for one micro-batch, or None if the axes cannot be determined."""
        inputs, targets = part
        lengths = {len(t) if t.ndim else 0 for t in tensors(part if can_cut else targets)}
        if len(lengths) != 1:
            return None
        size = lengths.pop()
        axes = find_sample_axes(outputs, size)
        if axes is None or size == 1 or not can_cut:
            return axes
        fewer = take(inputs, slice(size - 1))
        try:
            shorter = self._runner.outputs(x, fewer, buffers, training=True)
        except ValueError:  # BatchNorm on one sample
            shorter = self._runner.outputs(x, fewer, buffers)
        return find_sample_axes(outputs, size, shorter)

    def _check_loss(self, objective: Objective, parts: Iterator[Scored], count: int, first: Traced) -> None:
        """Check the rules by differentiating only the loss. If no rule is reliable, switch to concatenating the outputs."""
        axes: Sequence[int] = ()
        nbytes = 0

        def pieces() -> Iterator[Scored]:
            nonlocal axes, nbytes
            for part in parts:
                axes = part.axes
                nbytes = count * sum(t.nbytes for t in tensors(part.outputs))
                yield from map(part.cut, slices(part.size, 2 if part.size >= 4 else 1))  # a loss may squeeze one sample

        def measure(piece: Scored) -> Measured:
            traced, gradients = piece.differentiate(objective)
            columns = [
                (torch.zeros_like(t) if g is None else g).movedim(axis, 0).reshape(piece.size, -1)
                for t, g, axis in zip(tensors(piece.outputs), gradients, piece.axes)
                if t.is_floating_point()
            ]
            return Measured(traced, piece.size, torch.cat(columns, 1))

        compared = self._compare(pieces(), measure, join, lambda a, b: torch.cat((a, b)), OF_LOSS)
        is_guess = self.rules[:1] == [Rule.SAMPLES] or (first.denominator is None and self.rules[:1] != [Rule.SUM])
        if self.rules and not (compared and is_guess and nbytes <= LARGE_OUTPUTS):
            self._settled = compared and first.is_plain
            return
        self.axes = axes
        self._settled = True
        text = (
            "With accumulate, this loss is not known to be a single mean or sum over samples. It is therefore computed on the "
            f"outputs of the whole batch ({nbytes / 2**20:.0f} MiB), and each micro-batch needs a second forward pass. To avoid "
            "both costs, write the loss as one quotient, such as losses.sum() / mask.sum()."
        )
        if nbytes > LARGE_OUTPUTS:
            warnings.warn(text, stacklevel=2)
        else:
            log.info("%s", text)

    def _check_model(self, objective: Objective, x: Tensor, parts: Sequence[Batch], buffers: Buffers) -> None:
        """Check the rules by differentiating the whole model in evaluation mode, and warn if none fits."""

        def measure(piece: Batch) -> Measured:
            traced, gradient = self._runner.trace(objective, x, piece, buffers)
            return Measured(traced, size_of(piece), gradient)

        def concatenate(pair: Sequence[Batch]) -> Batch:
            return mapped(lambda *each: torch.cat(each), *pair)

        pieces = [take(part, piece) for part in parts for piece in slices(size_of(part), 2)]
        once, again = (self._runner.trace(objective, x, pieces[0], buffers, seed)[0] for seed in (0, 1))
        if not torch.allclose(once.value, again.value, equal_nan=True):
            # Noise hides small errors, but a summed loss can still be recognised: it doubles when the samples are duplicated.
            twice = measure(concatenate([pieces[0]] * 2)).traced.value
            if 1.6 < float(2 * twice / (once.value + again.value)) < 2.5:
                self.rules = [Rule.SUM]
            self._give_up(once, "the model draws random numbers in evaluation mode, too")
            return
        before = self.rules
        self._compare(pieces, measure, concatenate, torch.add, OF_MODEL)
        if not self.rules:
            self.rules = before
            self._settled = True
            warnings.warn(
                Caveat(
                    "With accumulate, the gradient is not that of the whole batch. The loss is neither one mean nor one sum over "
                    f"samples, and it cannot be separated from the model. Each part counts as {before[0].value}. {REMEDY}",
                    "the accumulated gradient is not that of the whole batch",
                ),
                stacklevel=2,
            )

    def _compare(
        self,
        pieces: Iterable[T],
        measure: Callable[[T], Measured],
        concatenate: Callable[[Sequence[T]], T],
        combine: Callable[[Tensor, Tensor], Tensor],
        tolerance: float,
    ) -> bool:
        """Keep only the rules that fit each piece paired with the latest earlier piece that has a nonzero gradient.

        Return whether any pair could be compared.
        """
        compared = False
        last = None
        for piece in pieces:
            measured = measure(piece)
            if last is not None:
                both = measure(concatenate((last[0], piece)))
                if both.traced.value.isfinite() and both.gradient.isfinite().all() and both.gradient.any():
                    self.rules = [
                        rule for rule in self.rules if _fits(rule, last[1], measured, both, combine, tolerance)
                    ]
                    compared = True
            if last is None or measured.gradient.nan_to_num().any():
                last = piece, measured
        return compared

    def _give_up(self, traced: Traced, reason: str) -> None:
        """Stop checking and keep the current rule. Warn, unless the loss is one of torch's with reduction="mean"."""
        self.rules = self.rules or [Rule.MEAN]
        self._settled = True
        text = f"With accumulate, each part counts as {self.rules[0].value}. That cannot be checked for this loss: {reason}."
        if traced.is_plain:
            log.info("%s", text)
        else:
            warnings.warn(
                Caveat(
                    f"{text} Compare a step with accumulate=1.",
                    "the accumulated gradient may not be that of the whole batch",
                ),
                stacklevel=2,
            )


def _fits(
    rule: Rule, a: Measured, b: Measured, both: Measured, combine: Callable[[Tensor, Tensor], Tensor], tolerance: float
) -> bool:
    """Return whether `rule`, applied to the pieces `a` and `b`, reproduces the loss and gradient measured on `both`."""
    losses = torch.stack((a.traced.value, b.traced.value))
    weights = rule.weigh(
        losses, torch.stack([piece.traced.weight(piece.samples) for piece in (a, b)]), (a.samples, b.samples)
    )
    shares = weights if rule is Rule.SUM else weights / weights.sum()
    loss = (losses.masked_fill(weights == 0, 0) * shares).sum()
    gradient = combine(*(piece.gradient.masked_fill(share == 0, 0) * share for piece, share in zip((a, b), shares)))
    tolerance = max(tolerance, 4 * torch.finfo(both.gradient.dtype).eps)
    same_loss = (loss - both.traced.value).abs() <= tolerance * max(1, abs(float(both.traced.value)))
    return bool(same_loss and (gradient - both.gradient).norm() <= tolerance * both.gradient.norm())
