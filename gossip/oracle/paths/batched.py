"""Gradients and predictions of many workers in one pass, under `torch.func.vmap`."""

import contextlib
import sys
import warnings
from collections.abc import Hashable, Iterator, Mapping, Sequence
from functools import cached_property, partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.func import functional_call, vmap

from gossip import rng
from gossip.devices import copy_all
from gossip.oracle import modules
from gossip.oracle.calls import Batch, arguments, cloned, logits, mapped, signature, take, tensors, widened
from gossip.oracle.halving import Halving, is_out_of_memory
from gossip.oracle.objective import Objective
from gossip.oracle.paths.attention import restrict_attention
from gossip.oracle.paths.casts import Casts
from gossip.oracle.paths.masks import Draw, Masks, UnsupportedRandomness, UseMasks
from gossip.oracle.paths.profile import Profile
from gossip.oracle.paths.protocol import GradientPath, Step, Unsupported
from gossip.oracle.replica import Buffers, Replica, copied
from gossip.oracle.runner import Runner

LARGE = 1 << 16  # above this mean activation size in bytes, a CPU gains nothing from vmap
TOGETHER = 1 << 25  # the most bytes of activations in one pass on a CPU, about the size of its cache
ONE_WORKER = "there is only one worker to compute"
UNEQUAL_BATCHES = (
    "the workers' batches cannot be stacked. They must consist of tensors of equal shapes, so pad them to one length if "
    "you can"
)
OUT_OF_MEMORY = "not even one worker fits the device's memory under vmap"
_ESCAPED = "the model uses activation checkpointing, or keeps a tensor beyond its forward pass"

# parts of torch's error messages, and what they mean for the user
_EXPLANATIONS = {
    "data-dependent control flow": "the model branches on the values of a tensor",
    ".item()": "the model reads the value of a tensor",
    "dynamic shape": "the shape of a tensor in the model depends on the data",
    "randomness": "the model uses random numbers other than for dropout or stochastic depth",
    "may have escaped": _ESCAPED,
    "maybe_level.has_value()": _ESCAPED,
    "setup_context": "the model uses activation checkpointing, or an autograd.Function without setup_context",
}


class Batched:
    """The path that runs a model for many workers at once, in blocks that fit a CPU's cache or an accelerator's memory."""

    label = GradientPath("vmap", "vmap accepts the model")

    def __init__(self, runner: Runner, objective: Objective) -> None:
        self.model = runner.model
        self.layout = runner.layout
        self.autocast = runner.autocast
        self.objective = objective
        self._convolves = any(isinstance(module, nn.modules.conv._ConvNd) for module in self.model.modules())
        self._has_hooks = any(module._backward_hooks or module._backward_pre_hooks for module in self.model.modules())
        self._blocks = Halving("Gradients")
        self._masks = Masks(self.layout.device)
        self._tried: set[Replica] = set()
        self._writes_batch = False
        self._casts = None if runner.autocast is None else Casts(self.layout.device, runner.autocast)
        self._learnt: set[Hashable] = set()  # the replicas and shapes of inputs whose casts are known

    @cached_property
    def _evaluating(self) -> Replica:
        return Replica(self.model, training=False)

    @cached_property
    def training(self) -> Replica:
        """The working copy for gradients."""
        model = copied(self.model, [*self.model.parameters(), *self.model.buffers()])
        modules.keep_padding(model)
        modules.pool_by_mean(model)
        modules.skip_padding_advice(model)
        replica = Replica(model)
        replica._watched = frozenset()  # vmap raises if a worker's values are written to a shared buffer
        return replica

    def find_obstacle(self, step: Step) -> str | None:
        if obstacle := self.find_model_obstacle(step.profile, bool(step.buffers.others)):
            return obstacle
        if step.shapes and len(step.x) == 1:
            return ONE_WORKER
        return UNEQUAL_BATCHES if 2 * step.shapes > len(step.x) else None

    def find_model_obstacle(self, profile: Profile | None, has_other_buffers: bool) -> str | None:
        """Return why the model should not run under vmap, whatever its batches are. It has no `profile` before it trains."""
        if self._has_hooks:
            return "vmap skips the backward hooks of modules"
        if profile is not None and profile.writes_parameters:
            return "the forward pass writes to the model's parameters"
        if profile is not None and profile.reads_autograd:
            return "the model or the loss reads requires_grad, as activation checkpointing does, and vmap hides it"
        if profile is not None and profile.serial:
            return "the model draws from the generators of Python or NumPy, or in its backward pass"
        if has_other_buffers or (profile is not None and profile.writes_buffers):
            return "the forward pass writes to buffers other than the running statistics of normalisation layers"
        if self.layout.device.type != "cpu":
            return None
        if self._convolves:
            return "on a CPU, convolutions are faster in a loop than as the grouped convolutions of vmap"
        if self._casts is not None:
            return "on a CPU, mixed precision runs in a loop, which rounds exactly as plain training does"
        if profile is not None and profile.nbytes > LARGE * profile.tensors:
            return "the activations are so large that a CPU gains nothing from vmap"
        return None

    def __call__(self, step: Step) -> Tensor:
        x = step.x
        most = max(1, TOGETHER // max(1, step.profile.nbytes)) if x.is_cpu else sys.maxsize
        losses = x.new_empty(len(x), *self.objective.shape)

        def differentiate(rows: slice) -> None:
            stacks = step.buffers.stack(rows)
            batch, keys = take((step.batch, step.keys), rows)
            losses[rows] = self._compute_block(x[rows], batch, keys, stacks, step.g[rows], step.profile.draws)
            step.buffers.unstack(rows, stacks)

        try:
            self._blocks.run(differentiate, len(x), most)
        except (RuntimeError, ValueError) as error:  # if the user's code is at fault, the loop raises it again
            if is_out_of_memory(error):  # the loop needs a little less memory
                self._blocks.tell(len(x))
            raise Unsupported(_explain_error(error, self.model, step.batch)) from None
        return losses

    def loss_of_row(self, tensors: dict[str, Tensor], inputs: Any, targets: Any) -> Tensor:
        """Return the loss of one worker, whose parameters and buffers are `tensors`."""
        return self.objective(partial(self._forward, self.training, tensors), inputs, targets)

    def _forward(self, replica: Replica, tensors: dict[str, Tensor], inputs: Any) -> Any:
        if self._casts is None:
            return functional_call(replica.module, tensors, *arguments(inputs))
        with self._casts.applied():
            outputs = functional_call(replica.module, tensors, *arguments(inputs))
        return widened(outputs)

    def _learn_casts(self, replica: Replica, x: Tensor, stacks: dict[str, Tensor], inputs: Any) -> None:
        """Record autocast's casts in a forward pass of the first worker, once for each input shape."""
        if self._casts is None or (key := (replica, signature(inputs))) in self._learnt:
            return
        row = self.layout.views(x[0].detach().clone()) | {name: b[0].clone() for name, b in stacks.items()}
        self._casts.learn(partial(functional_call, replica.module, row, *arguments(cloned(inputs))))
        self._learnt.add(key)

    def _compute_block(
        self, x: Tensor, batch: Batch, keys: Tensor | None, stacks: Buffers, g: Tensor, draws: bool
    ) -> Tensor:
        """Write the gradients into g, update the statistics, and return the losses. A call that fails can be repeated."""
        rng_state = rng.get_torch_state(x.device) if draws and keys is None else None
        copies_batch = self._writes_batch or self.training not in self._tried
        if copies_batch:
            batch = mapped(_copy_contiguous, batch)
        elif not x.is_cpu:
            batch = mapped(lambda t: t.contiguous() if t.ndim > 4 else t, batch)
        try:
            result = self._differentiate(x, batch, keys, stacks, g, draws)
        except RuntimeError, ValueError:
            if rng_state is not None:
                rng.set_torch_state(rng_state, x.device)
            raise
        if copies_batch:
            self._writes_batch |= any(t.is_inference() or t._version for t in tensors(batch))
        return result

    def _differentiate(
        self, x: Tensor, batch: Batch, keys: Tensor | None, stacks: Buffers, g: Tensor, is_random: bool
    ) -> Tensor:
        with self._guarded(self.training), torch.enable_grad():
            if self._casts is not None:
                self._learn_casts(self.training, x, stacks, take(batch[0], 0))
            draws: list[Draw] = []
            masks: list[Tensor] = []
            if is_random:
                trial = partial(self._run_first_worker, x, stacks, batch)
                draws = self._masks.trace(trial, signature(take(batch, 0)))
                masks = self._masks.draw(draws, len(x), keys)

            def compute_loss(tensors: dict[str, Tensor], inputs: Any, targets: Any, masks: list[Tensor]) -> Tensor:
                with UseMasks(draws, masks, masks[0]) if masks else contextlib.nullcontext():
                    return self.loss_of_row(tensors, inputs, targets)

            leaves = {k: v.detach().requires_grad_() for k, v in self.layout.views(x).items()}
            with restrict_attention(x.device):
                losses = vmap(compute_loss, (0, 0, None if batch[1] is None else 0, 0))(leaves | stacks, *batch, masks)
                templates = [] if self.training in self._tried else self.training.parameters
                grads = torch.autograd.grad(losses.sum(), [*leaves.values(), *templates], allow_unused=True)
            if any(grad is not None for grad in grads[len(leaves) :]):
                raise RuntimeError("the model reads a parameter from a closure or a list, where vmap cannot replace it")
        grads = self.layout.filled(grads[: len(leaves)], leaves.values())
        copy_all(self.layout.pieces(g), [grad.to_dense() if grad.is_sparse else grad for grad in grads])
        return losses.detach().to(x.dtype)

    def _run_first_worker(self, x: Tensor, stacks: dict[str, Tensor], batch: Batch) -> None:
        """Run a forward pass without vmap, on copies of the first worker's buffers and batch."""
        row = self.layout.views(x[0]) | {name: stack[0].clone() for name, stack in stacks.items()}
        self.loss_of_row(row, *cloned(take(batch, 0)))

    def predict(self, x: Tensor, inputs: Any, buffers: Sequence[Buffers]) -> Any:
        """Return the outputs (k, b, …) of the k models x on the same inputs, in evaluation mode. Raise if vmap fails."""
        replica = self._evaluating
        stacks = {name: torch.stack([each[name] for each in buffers]) for name in (buffers[0] if buffers else ())}
        with self._guarded(replica), restrict_attention(x.device), torch.no_grad():
            self._learn_casts(replica, x, stacks, inputs)
            inputs = mapped(_copy_contiguous, inputs, objects=True)  # a first layer may work in place
            return vmap(lambda state: logits(self._forward(replica, state, inputs)))(self.layout.views(x) | stacks)

    @contextlib.contextmanager
    def _guarded(self, replica: Replica) -> Iterator[None]:
        """Raise RuntimeError if the pass writes to the replica's own buffers, or if its first run hits vmap's slow fallback."""
        with contextlib.ExitStack() as stack:
            if replica not in self._tried:
                stack.enter_context(warnings.catch_warnings())
                warnings.filterwarnings("error", "There is a performance drop")
            try:
                with replica.holding({}) as written:
                    yield
            except UserWarning as warning:
                raise RuntimeError(str(warning)) from None
        if written:
            raise RuntimeError(f"the forward pass writes {', '.join(written)}")
        self._tried.add(replica)


def _copy_contiguous(t: Tensor) -> Tensor:
    """Copy a tensor. Under vmap, cuDNN's BatchNorm fails on images in the channels-last format, so they become contiguous."""
    if t.layout != torch.strided:
        return t.clone()
    return t.clone(memory_format=torch.contiguous_format)


def explain_attention_mask(error: Exception, inputs: object) -> str:
    """Return the reason and the remedy if vmap has probably failed on the padding of a model of transformers, or else ""."""
    if "data-dependent control flow" in str(error) and isinstance(inputs, Mapping) and "attention_mask" in inputs:
        return (
            "the model branches on the values of a tensor, probably the attention_mask. A causal model needs no mask if its "
            "texts are padded on the right, and BERT also accepts a 4-D mask"
        )
    return ""


def _explain_error(error: Exception, model: nn.Module, batch: Batch) -> str:
    """Return why the pass under vmap has failed on this batch, with a remedy if one is known."""
    if is_out_of_memory(error):
        return OUT_OF_MEMORY
    if any(isinstance(module, nn.RNNBase) for module in model.modules()):
        return "vmap does not support torch's recurrent layers"
    text = " ".join(str(error).split())
    if isinstance(error, UnsupportedRandomness):
        return text
    known = next((explanation for part, explanation in _EXPLANATIONS.items() if part in text), None)
    return explain_attention_mask(error, batch[0]) or known or f"vmap cannot run the model ({text[:300].rstrip('.')})"
