"""Muon for stacks of matrices, so that one batch of matrix products steps all simulated workers."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.optim.optimizer import ParamsT

from gossip.state.memory import are_rows_equal
from graphs.numbers import WHOLE

COEFFICIENTS = (3.4445, -4.7750, 2.0315)
PRECISIONS = ("auto", "full", "bf16")
ADJUSTMENTS = (None, "original", "match_rms_adamw", "spectral_unclamped")
# Each iteration on a Gram matrix multiplies its rounding errors by up to 12, so it is recomputed after this many iterations.
_GRAM_STEPS = 5


class BatchedMuon(torch.optim.Optimizer):
    """`torch.optim.Muon`, with its options and defaults in torch 2.16, for matrices (r, c) and for stacks of them (m, r, c).

    .. math:: B ← μ B + (1 − μ) G, \\quad X ← (1 − η λ) X − η \\sqrt{\\max(1, r / c)} \\, \\mathrm{NS}(μ B + (1 − μ) G)

    NS is the Newton-Schulz iteration, which brings all singular values close to 1 (Jordan et al. 2024, "Muon: An optimizer for
    hidden layers in neural networks"). torch computes it in bfloat16, which most CPUs emulate slowly. Its steps differ from
    those in float32 by about 1 %, and by far more for a matrix of low rank, where the iteration magnifies the rounding errors.

    When it is the `matrices` optimizer of `gossip.ByRole`, it steps all workers in one batch. On a CPU, a stack of equal
    matrices, as an all-reduce produces, is orthogonalised only once. A GPU does not check for equal matrices, because the host
    would have to wait for the result.

    Args:
        params: the matrices, or groups of them. A tensor with three axes is a stack of separate matrices. For convolution
            kernels, use `gossip.ByRole(…, kernels=True)`, which flattens each to one matrix.
        lr: η.
        weight_decay: λ.
        momentum: μ.
        nesterov: if False, B itself is orthogonalised.
        ns_coefficients: (a, b, c) of the iteration U ← a U + b (U Uᵀ) U + c (U Uᵀ)² U.
        eps: the least norm by which a matrix is divided before the iteration.
        ns_steps: the number of iterations.
        adjust_lr_fn: with "match_rms_adamw", the factor of η is 0.2 √max(r, c), and with "spectral_unclamped" √(r / c).
        precision: the precision of the iteration. "bf16" is bfloat16, and "full" is the parameters' dtype, but at least float32.
            "auto" is "bf16" on CUDA devices that support it, unless the parameters are float64, and "full" elsewhere.

    >>> x = torch.zeros(4, 2, 3)
    >>> x.grad = torch.tensor([[100.0, 0.0, 0.0], [0.0, 1.0, 0.0]]).expand(4, 2, 3)
    >>> BatchedMuon([x], lr=1.0).step()
    >>> x[0].diagonal().round(decimals=1)  # both directions get a step of about lr
    tensor([-0.7000, -0.7000])
    """

    def __init__(
        self,
        params: ParamsT,
        lr: float = 1e-3,
        weight_decay: float = 0.1,
        momentum: float = 0.95,
        nesterov: bool = True,
        ns_coefficients: tuple[float, float, float] = COEFFICIENTS,
        eps: float = 1e-7,
        ns_steps: int = 5,
        adjust_lr_fn: str | None = None,
        *,
        precision: str = "auto",
    ) -> None:
        defaults = {
            "lr": lr,
            "weight_decay": weight_decay,
            "momentum": momentum,
            "nesterov": nesterov,
            "ns_coefficients": tuple(ns_coefficients),
            "eps": eps,
            "ns_steps": ns_steps,
            "adjust_lr_fn": adjust_lr_fn,
            "precision": precision,
        }
        super().__init__(params, defaults)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Add a group of matrices, after a check of their shapes and options."""
        _check_options(self.defaults | param_group)
        super().add_param_group(param_group)
        for p in self.param_groups[-1]["params"]:
            if p.ndim not in (2, 3) or p.is_complex():
                self.param_groups.pop()
                raise ValueError(
                    f"BatchedMuon got a parameter of shape {tuple(p.shape)} and {p.dtype}. It steps real matrices, and stacks "
                    "of them. Let gossip.ByRole give the other parameters to AdamW. Its kernels=True flattens convolutions."
                )

    @torch.no_grad()
    def step(self, closure: Callable[[], float] | None = None) -> float | None:  # type: ignore[override]
        """Take one step with each parameter that has a gradient."""
        with torch.enable_grad():
            loss = None if closure is None else closure()
        for group in self.param_groups:
            for p in group["params"]:
                if p.grad is not None and p.numel():
                    self._step_parameter(p, p.grad, group)
        return loss

    def _step_parameter(self, p: Tensor, grad: Tensor, group: dict[str, Any]) -> None:
        state = self.state[p]
        lr = float(group["lr"])
        momentum = group["momentum"]
        if "momentum_buffer" not in state:
            state["momentum_buffer"] = torch.zeros_like(grad)
        buffer = state["momentum_buffer"].lerp_(grad, 1 - momentum)
        if p.ndim == 3 and are_rows_equal(grad) and are_rows_equal(buffer):
            grad = grad[:1]
            buffer = buffer[:1]
        direction = grad.lerp(buffer, momentum) if group["nesterov"] and momentum else buffer
        rows, columns = p.shape[-2:]
        stack = direction.reshape(-1, rows, columns).to(_choose_dtype(p, group["precision"]))
        update = orthogonalize(stack, group["ns_coefficients"], group["ns_steps"], group["eps"])
        if group["adjust_lr_fn"] == "match_rms_adamw":
            factor = 0.2 * math.sqrt(max(rows, columns))
        elif group["adjust_lr_fn"] == "spectral_unclamped":
            factor = math.sqrt(rows / columns)
        else:
            factor = math.sqrt(max(1, rows / columns))
        if group["weight_decay"]:
            p.mul_(1 - lr * group["weight_decay"])
        p.add_(update.view_as(direction), alpha=-lr * factor)


def orthogonalize(
    stack: Tensor, coefficients: tuple[float, float, float] = COEFFICIENTS, steps: int = 5, eps: float = 1e-7
) -> Tensor:
    """Normalize each matrix of a stack (m, r, c) by its Frobenius norm, and apply the Newton-Schulz iteration in its dtype.

    An iteration is U ← P U, where P is a polynomial of the Gram matrix R = U Uᵀ. So R ← P R P, and several P can be multiplied
    before they meet U. For a long matrix that takes a fraction of the operations. bfloat16 is too coarse for it.
    """
    a, b, c = coefficients
    tall = stack.shape[1] > stack.shape[2]
    u = stack.mT if tall else stack
    is_long = u.shape[2] > 1.5 * u.shape[1]
    at_once = _GRAM_STEPS if is_long and u.dtype != torch.bfloat16 else 1
    if 1 < steps <= at_once:  # U is not divided, and ‖U‖² is the trace of R, which saves two passes over U
        gram = u @ u.mT
        norm = gram.diagonal(dim1=1, dim2=2).sum(1).sqrt_().clamp_(min=eps)[:, None, None]
        u = _multiply_polynomials(gram.div_(norm).div_(norm), coefficients, steps).div_(norm) @ u
        return u.mT if tall else u
    u = u / torch.linalg.vector_norm(u, dim=(1, 2), keepdim=True).clamp_(min=eps)
    for done in range(0, steps, at_once):
        gram = u @ u.mT
        count = min(at_once, steps - done)
        if count == 1:
            u = torch.baddbmm(u, torch.baddbmm(gram, gram, gram, beta=b, alpha=c), u, beta=a)
        else:
            u = _multiply_polynomials(gram, coefficients, count) @ u
    return u.mT if tall else u


def _multiply_polynomials(gram: Tensor, coefficients: tuple[float, float, float], steps: int) -> Tensor:
    """Return the matrix by which `steps` iterations multiply U, computed from the Gram matrix of U."""
    a, b, c = coefficients

    def polynomial(gram: Tensor) -> Tensor:
        result = torch.baddbmm(gram, gram, gram, beta=b, alpha=c)
        result.diagonal(dim1=1, dim2=2).add_(a)
        return result

    factor = polynomial(gram)
    product = factor
    for _ in range(steps - 1):
        gram = factor @ gram @ factor
        factor = polynomial(gram)
        product = factor @ product
    return product


def _choose_dtype(p: Tensor, precision: str) -> torch.dtype:
    if precision == "auto" and p.is_cuda and p.dtype != torch.float64:
        precision = "bf16" if torch.cuda.get_device_capability(p.device) >= (8, 0) else "full"
    if precision == "bf16":
        return torch.bfloat16
    return torch.promote_types(p.dtype, torch.float32)


def _check_options(options: dict[str, Any]) -> None:
    for name in ("lr", "weight_decay", "momentum", "eps"):
        if isinstance(options[name], str) or not 0 <= options[name] < math.inf:
            raise ValueError(f"{name} must be a finite number >= 0, got {name}={options[name]!r}")
    if not isinstance(options["ns_steps"], WHOLE) or not 0 <= options["ns_steps"] < 100:
        raise ValueError(f"ns_steps must be an integer from 0 to 99, got ns_steps={options['ns_steps']!r}")
    if len(options["ns_coefficients"]) != 3:
        raise ValueError(
            f"ns_coefficients must be three numbers such as {COEFFICIENTS}, got ns_coefficients={options['ns_coefficients']}"
        )
    for name, known in (("adjust_lr_fn", ADJUSTMENTS), ("precision", PRECISIONS)):
        if options[name] not in known:
            raise ValueError(f"{name} must be one of {', '.join(map(str, known))}, got {name}={options[name]!r}")
