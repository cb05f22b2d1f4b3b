"""Gradients of many workers in one pass, under `torch.func.vmap`."""

import contextlib
import warnings
from collections.abc import Hashable, Iterator, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.func import functional_call, vmap

from gossip import rng
from gossip.devices import copy_all
from gossip.oracle import modules
from gossip.oracle.attention import restrict_attention
from gossip.oracle.calls import Batch, arguments, cloned, logits, mapped, signature, take, tensors, widened
from gossip.oracle.masks import Draw, Masks, UseMasks
from gossip.oracle.objective import Objective
from gossip.oracle.precision import Casts
from gossip.oracle.replica import Buffers, Replica, copied
from gossip.state.layout import Layout


class Vectorised:
    """Runs a model for many workers at once. Its methods raise RuntimeError or ValueError if vmap fails or would be slow.

    A call that fails leaves the parameters, the batch, the buffers and torch's generator unchanged, so it can be repeated.

    Args:
        autocast: the dtype of mixed precision, or None.
    """

    def __init__(self, model: nn.Module, layout: Layout, autocast: torch.dtype | None = None) -> None:
        self.layout = layout
        self._evaluating = Replica(model, training=False)
        model = copied(model, [*model.parameters(), *model.buffers()])
        modules.keep_padding(model)
        modules.pool_by_mean(model)
        modules.skip_padding_advice(model)
        self._training = Replica(model)
        self._training._watched = frozenset()  # vmap raises if a worker's values are written to a shared buffer
        self._masks = Masks(layout.device)
        self._tried: set[Replica] = set()
        self._writes_batch = False
        self._casts = None if autocast is None else Casts(layout.device, autocast)
        self._learnt: set[Hashable] = set()  # the replicas and shapes of inputs whose casts are known

    def loss_of_row(self, loss: Objective, tensors: dict[str, Tensor], inputs: Any, targets: Any) -> Tensor:
        """Return the loss of one worker, whose parameters and buffers are `tensors`."""
        return loss(partial(self._forward, self._training, tensors), inputs, targets)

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

    def gradients(
        self,
        loss: Objective,
        x: Tensor,
        batch: Batch,
        keys: Tensor | None,
        buffers: Sequence[Buffers],
        g: Tensor,
        *,
        draws: bool = False,
    ) -> tuple[Tensor, list[Buffers]]:
        """Write the gradients at x (m, d) into g (m, d), and return the losses (m,) and the workers' updated buffers.

        Set `draws` if the forward pass uses random numbers. Each worker then draws them from its key.
        """
        rng_state = rng.get_torch_state(x.device) if draws and keys is None else None
        copies_batch = self._writes_batch or self._training not in self._tried
        if copies_batch:
            batch = mapped(_copy_contiguous, batch)
        elif not x.is_cpu:
            batch = mapped(lambda t: t.contiguous() if t.ndim > 4 else t, batch)
        try:
            result = self._differentiate(loss, x, batch, keys, buffers, g, draws)
        except RuntimeError, ValueError:
            if rng_state is not None:
                rng.set_torch_state(rng_state, x.device)
            raise
        if copies_batch:
            self._writes_batch |= any(t.is_inference() or t._version for t in tensors(batch))
        return result

    def _differentiate(
        self,
        loss: Objective,
        x: Tensor,
        batch: Batch,
        keys: Tensor | None,
        buffers: Sequence[Buffers],
        g: Tensor,
        is_random: bool,
    ) -> tuple[Tensor, list[Buffers]]:
        stacks = _stack_buffers(buffers)
        with self._guarded(self._training), torch.enable_grad():
            if self._casts is not None:
                self._learn_casts(self._training, x, stacks, take(batch[0], 0))
            draws: list[Draw] = []
            masks: list[Tensor] = []
            if is_random:
                trial = partial(self._run_first_worker, loss, x, stacks, batch)
                draws = self._masks.trace(trial, signature(take(batch, 0)))
                masks = self._masks.draw(draws, len(x), keys)

            def compute_loss(tensors: dict[str, Tensor], inputs: Any, targets: Any, masks: list[Tensor]) -> Tensor:
                with UseMasks(draws, masks, masks[0]) if masks else contextlib.nullcontext():
                    return self.loss_of_row(loss, tensors, inputs, targets)

            leaves = {k: v.detach().requires_grad_() for k, v in self.layout.views(x).items()}
            with restrict_attention(x.device):
                losses = vmap(compute_loss, (0, 0, None if batch[1] is None else 0, 0))(leaves | stacks, *batch, masks)
                templates = [] if self._training in self._tried else self._training.parameters
                grads = torch.autograd.grad(losses.sum(), [*leaves.values(), *templates], allow_unused=True)
            if any(grad is not None for grad in grads[len(leaves) :]):
                raise RuntimeError("the model reads a parameter from a closure or a list, where vmap cannot replace it")
        grads = self.layout.filled(grads[: len(leaves)], leaves.values())
        copy_all(self.layout.pieces(g), [grad.to_dense() if grad.is_sparse else grad for grad in grads])
        return losses.detach().to(x.dtype), [dict(zip(stacks, values)) for values in zip(*stacks.values())]

    def _run_first_worker(self, loss: Objective, x: Tensor, stacks: dict[str, Tensor], batch: Batch) -> None:
        """Run a forward pass without vmap, on copies of the first worker's buffers and batch."""
        row = self.layout.views(x[0]) | {name: stack[0].clone() for name, stack in stacks.items()}
        self.loss_of_row(loss, row, *cloned(take(batch, 0)))

    def predict(self, x: Tensor, inputs: Any, buffers: Sequence[Buffers]) -> Any:
        """Return the outputs (k, b, …) of the k models x on the same inputs, in evaluation mode."""
        replica = self._evaluating
        stacks = _stack_buffers(buffers)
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


def _stack_buffers(buffers: Sequence[Buffers]) -> dict[str, Tensor]:
    return {
        name: torch.stack([worker_buffers[name] for worker_buffers in buffers])
        for name in (buffers[0] if buffers else ())
    }
