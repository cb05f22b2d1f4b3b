"""Clips the gradient of each example before the mean over a batch, as DP-SGD does."""

from collections.abc import Sequence
from functools import partial

import torch
from torch import Tensor, nn

from gossip import rng
from gossip.oracle.accumulation.parts import slices
from gossip.oracle.calls import Batch, mapped, stack, take, tensors
from gossip.oracle.criteria import refuse_unless_mean
from gossip.oracle.paths.dispatch import Dispatcher, group_by_shape
from gossip.oracle.paths.profile import take_profile


class Clipping:
    """Returns each worker's mean of the clipped gradients, and its mean loss. For `paths`, each example is a worker.

    Args:
        parts: the number of micro-batches.
    """

    def __init__(self, paths: Dispatcher, norm: float, parts: int) -> None:
        self._paths = paths
        self._norm = norm
        self._parts = parts
        self._is_separable = False  # whether the model and the loss are known to treat examples independently

    def __call__(self, x: Tensor, batch: Batch, keys: Tensor | None, counted: Tensor | None) -> tuple[Tensor, Tensor]:
        paths = self._paths
        m, d = x.shape
        b = tensors(batch[0])[0].shape[1]
        parts = slices(b, self._parts)
        total = torch.zeros_like(x)
        losses = x.new_empty(m, b)
        if not self._is_separable and m and b:
            self._refuse_coupled_examples(x[0], take(batch, (0, slice(max(2, parts[0].stop)))))
        example_keys = None if keys is None else rng.key(0, "example", keys[:, None], torch.arange(b))
        for part in parts:
            size = part.stop - part.start
            index = (slice(None), part)
            examples = mapped(lambda t: t.flatten(0, 1)[:, None], take(batch, index))  # each in a batch of its own
            part_keys = None if example_keys is None else example_keys[index].flatten()
            g, example_losses = paths(x.repeat_interleave(size, 0), examples, part_keys, range(m * size))
            paths.buffers.reset()  # these rows were examples, not workers
            g.mul_((self._norm / g.norm(dim=1, keepdim=True)).clamp(max=1))
            if counted is not None:
                g.mul_(counted[index].reshape(-1, 1).to(g))
            total += g.view(m, size, d).sum(1)
            losses[index] = (example_losses[:, 0] if paths.objective.weighed else example_losses).view(m, size)
        return total.div_(max(1, b)), losses.nanmean(1)  # an example with an ignored target has the loss NaN

    def each(
        self, x: Tensor, batches: Sequence[Batch], keys: Tensor | None, counted: Tensor | None
    ) -> tuple[Tensor, Tensor]:
        """Like a call, for a list of batches."""
        g = torch.empty_like(x)
        losses = x.new_empty(len(x))
        for rows in group_by_shape(batches):
            g[rows], losses[rows] = self(x[rows], stack([batches[i] for i in rows]), *take((keys, counted), rows))
        return g, losses

    def _refuse_coupled_examples(self, x: Tensor, batch: Batch) -> None:
        """Raise `ValueError` if the model or the loss couples the examples of a batch."""
        paths = self._paths
        _refuse_statistics(paths.runner.model)
        inputs, targets = batch
        profile = partial(take_profile, paths.runner, paths.objective, x, batch)
        # Buffers that a second pass leaves unchanged are only a cache.
        once = profile({}).buffers if paths.buffers else {}
        if once and not all(map(torch.equal, tensors(once), tensors(profile(once).buffers))):
            raise ValueError(
                f"Buffer {next(iter(once))!r} is written by every forward pass, which per-example clipping does not support, "
                "because no pass sees a worker's whole batch. Use a layer that keeps no state."
            )
        if paths.dense is None:
            outputs = partial(paths.runner.outputs, x, inputs, paths.buffers.statistics, training=True)
            refuse_unless_mean(paths.objective.loss, outputs, targets)
        self._is_separable = True


def _refuse_statistics(model: nn.Module) -> None:
    """Raise `ValueError` if a layer, such as BatchNorm, updates running statistics, which per-example clipping cannot support."""
    for name, module in model.named_modules():
        tracks = getattr(module, "track_running_stats", False) and getattr(module, "running_mean", None) is not None
        if tracks and module.training:
            raise ValueError(
                f"Module {name!r} ({type(module).__name__}) keeps running statistics of unclipped examples, which per-example "
                "clipping does not support. Use nn.GroupNorm, or track_running_stats=False. To train with the "
                "statistics of a pretrained model, call model.train(), then eval() on each such module."
            )
