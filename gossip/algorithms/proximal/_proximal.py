"""What the proximal methods share: the penalty, its proximal operator, and the optimizers with which that is right."""

import math
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from gossip.algorithm import Algorithm, Gradient
from gossip.algorithms._rescaling import LEAST_RATE
from gossip.state.optimizer import LocalOptimizer, OptimizerFactory, sgd
from gossip.state.plain_sgd import _describe_other_step
from graphs import Incompatible
from graphs.numbers import within


@dataclass(frozen=True)
class Proximal(Algorithm):
    """The base of the methods that minimize (1/n) Σ f_i(x) + R(x). Their states have the fields `x`, `lr` and `opt`."""

    optimizer: OptimizerFactory = sgd
    l1: float = 0.0

    one_step = "applies its proximal operator after each exchange"
    reads_gradient = False

    def __post_init__(self) -> None:
        within("l1", self.l1, 0, math.inf)

    def prox(self, x: Tensor, lr: Tensor) -> Tensor:
        """Return argmin_y R(y) + ‖y − x‖² / (2η) for each row of x (m, d), with the learning rates η in `lr` (m, 1).

        For R = λ‖·‖₁, that is sign(x) max(|x| − ηλ, 0). Override it for another penalty, or to project onto a constraint.
        Under FSDP2, a row holds only the shard of this process.
        """
        threshold = self.l1 * lr
        return x - torch.minimum(torch.maximum(x, -threshold), threshold)

    def skip(self, state: Any) -> Any:
        """Take the gradient as zero. The exchange still applies the proximal operator."""
        self._begin_step(state)
        return state

    def _get_l1_of_prox(self) -> float | None:
        return self.l1 if getattr(self.prox, "__func__", None) is Proximal.prox else None

    @property
    def _has_penalty(self) -> bool:
        return self._get_l1_of_prox() != 0

    def _make_optimizer(self, x: Tensor) -> LocalOptimizer:
        opt = LocalOptimizer(self.optimizer, x)
        self._check_optimizer(opt.optimizer)
        return opt

    def _check_optimizer(self, optimizer: torch.optim.Optimizer) -> None:
        """Raise `Incompatible` if there is a penalty, and the optimizer's step is not −η g with one η."""
        if self._has_penalty and (found := _describe_other_step(optimizer)):
            raise Incompatible(
                f"{type(self).__name__} with a penalty needs torch.optim.SGD with one learning rate and no momentum, got "
                f"{found}. Its proximal operator assumes the step −η g, so any other step would change the penalty."
            )

    def _begin_step(self, state: Any) -> None:
        """Store η before the scheduler changes it. The `momenta` are in the units of a step, so they follow a falling η."""
        self._check_optimizer(state.opt.optimizer)  # a scheduler or the user's loop may have changed it
        lr = state.opt.lr * torch.ones_like(state.lr)
        ratio = torch.where(state.lr > LEAST_RATE, lr / state.lr, 1.0).clamp_(max=1)
        for name in self.momenta or ():
            getattr(state, name).mul_(ratio)
        state.lr.copy_(lr)

    def _step(self, state: Any, grad: Gradient) -> None:
        self._begin_step(state)
        state.opt.step(state.x, grad(state.x))

    def _apply_prox(self, state: Any) -> None:
        if not self._has_penalty:
            return
        frozen = [(piece, piece.clone()) for piece in _list_frozen_pieces(state)]
        result = self.prox(state.x, state.lr)
        if not isinstance(result, Tensor) or result.shape != state.x.shape:
            found = tuple(result.shape) if isinstance(result, Tensor) else type(result).__name__
            raise TypeError(
                f"{type(self).__name__}.prox must return a tensor of shape {tuple(state.x.shape)}, got {found}"
            )
        state.x.copy_(result)
        for piece, values in frozen:
            piece.copy_(values)


def _list_frozen_pieces(state: Any) -> list[Tensor]:
    """Return views of the parameters that a loop has frozen after `wrap`. A simulation's rows hold none."""
    params = getattr(state.opt, "params", ())
    if all(p.requires_grad for p in params):
        return []
    return [piece for p, piece in zip(params, state.opt.layout.pieces(state.x[0])) if not p.requires_grad]
