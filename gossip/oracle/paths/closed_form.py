"""Closed-form gradients of multilayer perceptrons for many workers, by batched matrix products in cache-sized blocks.

For layers a_k = σ(W_k a_{k−1} + b_k) with samples in columns:

.. math:: δ_{k−1} = W_k^T δ_k ⊙ σ', \\quad ∂W_k = δ_k a_{k−1}^T, \\quad ∂b_k = δ_k 1

It begins with δ_K = (softmax(a_K) − y) / B for the mean cross-entropy, and with 2 (a_K − y) / (B C) for the squared error of C
outputs.

Autograd under vmap computes the same gradients. For such small models it takes two to four times as long.
"""

import math
from collections.abc import Callable
from contextlib import suppress
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn
from torch.nn import functional

from gossip.oracle.calls import concatenate
from gossip.oracle.halving import Halving
from gossip.oracle.losses import BLANK, SQUARED, function_of, squared_error
from gossip.oracle.modules import has_global_hooks, is_modified
from gossip.oracle.objective import Objective
from gossip.oracle.paths.chain import Layers, chain
from gossip.oracle.paths.protocol import GradientPath, Step
from gossip.oracle.runner import Runner
from gossip.state.layout import Layout

CACHE = 2**23  # bytes of a block of workers: larger blocks do not fit the CPU cache, and smaller ones need more calls
# From this number of weights on, writing a layer's gradient in place is faster than one product and a copy.
IN_PLACE = 2**14

_CHAINS: WeakKeyDictionary[nn.Module, Layers | None] = (
    WeakKeyDictionary()
)  # tracing runs the user's code, so it is done once

_aten = torch.ops.aten
ACTIVATIONS: dict[type[nn.Module], tuple[Callable[..., Tensor], Callable[[Tensor, Tensor], Tensor]]] = {
    # Each entry has the activation σ and its backward function. That maps (δ, z) to δ ⊙ σ' in the memory of δ, where z is the
    # input of σ, or its output if σ works in place.
    nn.ReLU: (torch.relu_, lambda delta, a: _aten.threshold_backward(delta, a, 0, grad_input=delta)),
    nn.Tanh: (torch.tanh_, lambda delta, a: _aten.tanh_backward(delta, a, grad_input=delta)),
    nn.Sigmoid: (torch.sigmoid_, lambda delta, a: _aten.sigmoid_backward(delta, a, grad_input=delta)),
    nn.SiLU: (functional.silu, lambda delta, z: _aten.silu_backward(delta, z, grad_input=delta)),
    nn.GELU: (functional.gelu, lambda delta, z: _aten.gelu_backward(delta, z, grad_input=delta)),
}


class ClosedForm:
    """The path of the models that `Dense` supports."""

    label = GradientPath("closed form", "the model is a chain of linear layers")

    def __init__(self, dense: "Dense", weighed: bool) -> None:
        self.dense = dense
        self._weighed = weighed
        self._blocks = Halving("Gradients")

    @classmethod
    def of(cls, runner: Runner, objective: Objective) -> "ClosedForm | None":
        dense = None if objective.smoothing else Dense.of(runner.model, objective.loss, runner.layout)
        return None if dense is None or runner.autocast else cls(dense, objective.weighed)

    def find_obstacle(self, step: Step) -> str | None:
        if step.shapes or (step.is_plain and self.dense.fits(step.x, *step.batch)):
            return None
        return "the closed form does not support such batches"

    def __call__(self, step: Step) -> Tensor:
        x, (inputs, targets), g = step.x, step.batch, step.g
        if x.is_cpu:  # `Dense` itself takes as many rows at a time as fit the cache
            losses = self.dense(x, inputs, targets, g)
        else:
            losses = concatenate(self._blocks.run(lambda i: self.dense(x[i], inputs[i], targets[i], g[i]), len(x)))
        if not self._weighed:
            return losses
        counts = torch.ones_like(targets) if self.dense.loss in SQUARED else targets != BLANK
        return torch.stack((losses, counts.flatten(1).sum(1).to(losses)), 1)


class Dense:
    """Computes closed-form gradients of a model that alternates linear layers and activations. Create it with `of`.

    >>> model = nn.Sequential(nn.Linear(3, 4), nn.ReLU(), nn.Linear(4, 2))
    >>> Dense.of(model, functional.cross_entropy, Layout.of(model)).widths
    [3, 4, 2]
    >>> Dense.of(nn.Sequential(nn.Linear(3, 4), nn.Dropout()), functional.cross_entropy, Layout.of(model)) is None
    True
    """

    def __init__(self, layout: Layout, loss: Callable, layers: list[Any], flatten: bool) -> None:
        self.layout = layout
        self.loss = loss
        self.flatten = flatten
        self.widths = [layers[0].in_features, *(layer.out_features for layer in layers[::2])]
        self.biased = [layer.bias is not None for layer in layers[::2]]
        self.activations = [type(layer) for layer in layers[1::2]]

    @classmethod
    def of(cls, model: nn.Module, loss: Callable, layout: Layout) -> "Dense | None":
        """Return a `Dense` for this model and loss, or None if they have no closed form."""
        loss = function_of(loss)
        if loss not in (functional.cross_entropy, *SQUARED):
            return None
        if model not in _CHAINS:
            _CHAINS[model] = chain(model, {nn.Linear, nn.Flatten, *ACTIVATIONS})
        found = _CHAINS[model]
        if found is None:
            return None
        first = found[0][1]
        flatten = type(first) is nn.Flatten and (first.start_dim, first.end_dim) == (1, -1)
        layers = [layer for _, layer in found[flatten:]]
        unmodified = not any(map(is_modified, model.modules()))
        alternates = all(type(layer) is nn.Linear for layer in layers[::2]) and all(
            type(layer) in ACTIVATIONS and getattr(layer, "approximate", "none") == "none" for layer in layers[1::2]
        )
        ends_with_linear = len(layers) % 2 == 1
        names = tuple(
            f"{name}.{kind}".lstrip(".") for name, layer in found[flatten:] for kind, _ in layer.named_parameters()
        )
        # The names differ from the layout's if parameters are frozen, tied or outside these layers.
        if not (unmodified and alternates and ends_with_linear and layout.names == names):
            return None
        return cls(layout, loss, layers, flatten)

    def fits(self, x: Tensor, inputs: Tensor, targets: Tensor) -> bool:
        """Return whether the closed form supports a batch: input vectors, each with one class or one value per output."""
        width = math.prod(inputs.shape[2:]) if self.flatten else inputs.shape[-1]
        inputs_fit = inputs.ndim == 3 or self.flatten and inputs.ndim > 2
        if self.loss in SQUARED:
            outputs = self.widths[-1]
            targets_fit = targets.dtype == x.dtype and targets.shape == (*inputs.shape[:2], outputs)
            targets_fit |= self.loss is squared_error and outputs == 1 and targets.shape == inputs.shape[:2]
        else:
            targets_fit = targets.dtype == torch.int64 and targets.shape == inputs.shape[:2]
        return inputs_fit and targets_fit and inputs.dtype == x.dtype and width == self.widths[0]

    def can_predict(self, model: nn.Module, x: Tensor, inputs: Any) -> bool:
        """Return whether `predict` gives the model's outputs. Custom modules are excluded, as evaluation mode may change them."""
        if type(inputs) is not Tensor or inputs.dtype != x.dtype or inputs.ndim < 2 or x.shape[1:] != (self.layout.d,):
            return False
        if inputs.shape[1:].numel() != self.widths[0] or (inputs.ndim > 2 and not self.flatten):
            return False
        if has_global_hooks():
            return False
        kinds = nn.Sequential, nn.Linear, nn.Flatten, *ACTIVATIONS
        return all(type(module) in kinds and not is_modified(module) for module in model.modules())

    @torch.no_grad()
    def predict(self, x: Tensor, inputs: Tensor) -> Tensor:
        """Return the outputs (k, b, C) of the models x (k, d) on shared inputs (b, …), as vmap would but without its overhead."""
        a = inputs.flatten(1)
        for k, (W, b) in enumerate(self._layers(x)):
            if k:
                a = ACTIVATIONS[self.activations[k - 1]][0](a)
            a = torch.bmm(a.expand(len(x), -1, -1), W.mT)
            if b is not None:
                a.add_(b[:, None])
        return a

    @torch.no_grad()
    def __call__(self, x: Tensor, inputs: Tensor, targets: Tensor, g: Tensor) -> Tensor:
        """Write the gradients at x (m, d) into g (m, d), and return the losses (m,)."""
        inputs = inputs.flatten(2).transpose(1, 2)
        samples = targets.shape[1]
        if self.loss in SQUARED:
            targets = targets.reshape(len(x), samples, self.widths[-1]).transpose(1, 2)
            return self._in_blocks(x, g, inputs, targets, 1 / max(1, samples * self.widths[-1]))
        targets = targets[:, None]
        if x.device.type == "cpu" and samples:
            with suppress(RuntimeError):  # raised if a target is BLANK, which the masked form below handles
                return self._in_blocks(x, g, inputs, targets, 1 / samples)
        counts = (targets != BLANK).to(x.dtype)
        weight = counts / counts.sum(2, keepdim=True).clamp(min=1)
        losses = self._in_blocks(x, g, inputs, targets.masked_fill(counts == 0, 0), weight)
        return losses.masked_fill_(weight.sum((1, 2)) == 0, torch.nan)  # like torch, if all targets are ignored

    def _in_blocks(self, x: Tensor, g: Tensor, inputs: Tensor, targets: Tensor, weight: float | Tensor) -> Tensor:
        """Compute gradients and return losses like `_of_rows`, but on a CPU in blocks of workers that fit the cache."""
        elements = 2 * self.layout.d + inputs.shape[2] * (2 * sum(self.widths) - self.widths[0])
        rows = max(1, CACHE // (elements * x.element_size())) if x.device.type == "cpu" else len(x)
        if len(x) <= rows:
            return self._of_rows(x, g, inputs, targets, weight)
        blocks = -(-len(x) // rows)
        parts = [t.chunk(blocks) if isinstance(t, Tensor) else (t,) * blocks for t in (x, g, inputs, targets, weight)]
        return torch.cat([self._of_rows(*block) for block in zip(*parts)])

    def _of_rows(self, x: Tensor, g: Tensor, a: Tensor, targets: Tensor, weight: float | Tensor) -> Tensor:
        """Write the gradients for the inputs a (m, in, B) into g, and return the losses (m,).

        The targets are classes (m, 1, B) or values (m, C, B). `weight` is one number for all samples, or a tensor (m, 1, B) that
        is 0 for ignored targets.
        """
        layers = self._layers(x)
        grads = self._layers(g)
        inputs = []  # the input of each linear layer
        saved = []  # the argument z of each activation's backward function
        for k, (W, b) in enumerate(layers):
            inputs.append(a)
            a = torch.bmm(W, a) if b is None else torch.baddbmm(b[:, :, None], W, a)
            if k < len(layers) - 1:
                saved.append(a)
                a = ACTIVATIONS[self.activations[k]][0](a)
        if self.loss in SQUARED:
            delta = a.sub_(targets)
            losses = delta.square().mean((1, 2))
            delta.mul_(2 * weight)
        else:
            a = a.log_softmax(1)
            of_class = a.gather(1, targets)
            losses = (of_class * weight).sum((1, 2)).neg_()
            delta = a.exp_().scatter_add_(1, targets, of_class.fill_(-1)).mul_(weight)
        for k in range(len(layers) - 1, -1, -1):
            W, b = grads[k]
            if W.is_cpu and W.shape[1] * W.shape[2] >= IN_PLACE and W.stride(2) == 1:
                W.baddbmm_(delta, inputs[k].transpose(1, 2), beta=0)
            else:
                W.copy_(torch.bmm(delta, inputs[k].transpose(1, 2)))
            if b is not None:
                torch.sum(delta, 2, out=b)
            if k:
                backward = ACTIVATIONS[self.activations[k - 1]][1]
                delta = backward(torch.bmm(layers[k][0].transpose(1, 2), delta), saved[k - 1])
        return losses

    def _layers(self, rows: Tensor) -> list[tuple[Tensor, Tensor | None]]:
        """Return each layer's weight (m, out, in) and bias (m, out) or None, as views of the flat parameters (m, d)."""
        pieces = iter(self.layout.pieces(rows))
        return [(next(pieces), next(pieces) if biased else None) for biased in self.biased]
