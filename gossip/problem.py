"""`Problem`: a task that is given by one worker's loss as a formula."""

import copy
import math
from collections.abc import Callable, Mapping
from numbers import Real
from types import MethodType
from typing import Any

import numpy as np
import torch
from torch import Tensor

from gossip import rng
from gossip._utils.recording import is_recording
from graphs.numbers import whole

_Formula = Callable[[Tensor, Any], Any]  # of a vector x (d,) and a worker i
_USE_TORCH = (
    "Use torch's operators without item, detach or no_grad, or pass gradient=. Write a constant c as 0 * x.sum() + c."
)


class Problem:
    """The task of minimizing f(x) = (1/n) Σᵢ fᵢ(x), where `loss(x, i)` is fᵢ(x). Pass it to `simulate` or `experiments.run`.

    With `compile=True`, these run its rounds as a C++ loop, if the functions use only torch's operators.

    Args:
        loss: (x, i) → one number, for a tensor x (d,) and an int i. Autograd differentiates it, so it must compute its result
            from x by torch's operators. It must not draw random numbers: minibatches need a model and data.
        n: the number of workers.
        x0: the start (d,) of all workers, as a tensor, an array or a list. Every x has its dtype and device. Integers and lists
            get torch's default dtype. `init="independent"` adds standard normal noise for each worker.
        gradient: (x, i) → a tensor or an array (d,), in place of autograd. Both functions may then use NumPy, by `x.numpy()`.
            It must not draw random numbers either: use `noise`. It is not checked against `loss`, so for a saddle point,
            negate the part that ascends. Then compare and tune by `distance` or `gradient_norm`, as the loss can fall while
            a run diverges.
        optimum: the minimizer x* (d,) of f, or the saddle point. It is not checked.
        metrics: {name: function of one model x (d,)}, each of which returns one number.
        noise: σ. Each gradient gains σ ξ, where ξ ~ N(0, I) depends only on the run's seed, the worker and the step.
        vectorize: call each function once for all workers, under `torch.vmap`, which is faster for many workers. Then i is a
            tensor, which can index tensors but not lists, and `torch.where` must replace `if`. A set or a dict never finds it,
            so `i in {0, 1}` is false.

    `experiments.run` records `loss` f(x) and `gradient_norm` ‖∇f(x)‖ without noise, and your `metrics`. With `optimum`, it also
    records `distance` ‖x − x*‖ and `suboptimality` f(x) − f(x*). None of them includes the optimizer's weight decay. Evaluating
    the models of all workers calls `loss` n² times. If that is slow, set `vectorize`, or run with `evaluate_workers=False`.

    >>> import gossip, graphs
    >>> b = [0.0, 1.0, 2.0, 5.0]
    >>> problem = Problem(lambda x, i: (x - b[i]).square().sum() / 2, n=4, x0=[0.0], optimum=[2.0])
    >>> {name: value.item() for name, value in problem.evaluate(torch.zeros(1, 1)).items()}
    {'suboptimality': 2.0, 'distance': 2.0, 'loss': 3.75, 'gradient_norm': 2.0}
    >>> *_, last = gossip.simulate(problem, gossip.DPSGD(), graphs.ring(4), 200, every=200)
    >>> round(last.model.item(), 4)
    2.0
    """

    def __init__(
        self,
        loss: _Formula,
        n: int,
        x0: Any,
        *,
        gradient: _Formula | None = None,
        optimum: Any = None,
        metrics: Mapping[str, Callable[[Tensor], Any]] | None = None,
        noise: float = 0.0,
        vectorize: bool = False,
    ) -> None:
        if not callable(loss):
            raise TypeError(f"loss must be a function of (x, i), got {type(loss).__name__}")
        if not (gradient is None or callable(gradient)):
            raise TypeError(f"gradient must be a function of (x, i) or None, got {type(gradient).__name__}")
        if not (isinstance(noise, Real | Tensor) and 0 <= float(noise) < math.inf):
            raise ValueError(f"noise must be a finite standard deviation of at least 0, got {noise!r}")
        if vectorize not in (True, False):
            raise ValueError(f"vectorize must be True or False, got {vectorize!r}")
        self.n = whole("n", n, 1)
        self._loss = loss
        self._gradient = gradient
        self._x0 = _as_vector("x0", x0)
        self._optimum = None if optimum is None else _as_vector("optimum", optimum, like=self._x0)
        self._metrics = _check_metrics({} if metrics is None else metrics, optimum is not None)
        self._noise = float(noise)
        self._vectorize = bool(vectorize)
        self._seed = 0

    def initial(self) -> Tensor:
        """Return a copy of x0."""
        return self._x0.clone()

    def draw_initial(self, seed: int) -> Tensor:
        """Return x0 plus standard normal noise drawn with `seed`, for `init="independent"`."""
        start = self.initial()
        return start + rng.normal(rng.key(seed, "start")[None], len(start))[0].to(start)

    def gradient(self, x: Tensor, workers: Tensor, step: int | Tensor) -> tuple[Tensor, Tensor]:
        """Return the noisy gradients (m, d) and the losses (m,) of these workers at their models x (m, d)."""
        g, losses = self._differentiate(x, workers)
        if self._noise:
            noise = rng.normal(rng.key(self._seed, "noise", workers, step), g.shape[1], g.dtype)
            g = g.add(noise.to(g.device), alpha=self._noise)
        return g, losses

    def evaluate(self, x: Tensor) -> dict[str, Tensor]:
        """Return each metric (k,) of the models x (k, d)."""
        norms = x.new_empty(len(x))
        losses = x.new_empty(len(x), self.n)
        for k, model in enumerate(x):
            g, losses[k] = self._differentiate_all(model)
            norms[k] = g.mean(0).norm()
        found = {}
        if self._optimum is not None:  # first, as `compare` shows the first metric
            optimum = self._optimum.to(x)
            found["suboptimality"] = (losses - self._differentiate_all(optimum)[1]).mean(1)
            found["distance"] = (x - optimum).norm(dim=1)
        found |= {"loss": losses.mean(1), "gradient_norm": norms}
        for name, metric in self._metrics.items():
            values = [_as_result(f"The metric {name!r}", metric(model.clone()), model, ()) for model in x]
            found[name] = torch.stack(values).detach()
        return found

    def _with_full_gradients(self) -> "Problem | None":
        """Return a copy without noise, unless a subclass makes its own gradients."""
        if getattr(self.gradient, "__func__", None) is not Problem.gradient:
            return None
        full = copy.copy(self)
        full._noise = 0.0
        return full

    def _differentiate_all(self, x: Tensor) -> tuple[Tensor, Tensor]:
        """Return the gradients (n, d) and the losses (n,) of all workers at one vector x (d,)."""
        return self._differentiate(x.expand(self.n, -1), torch.arange(self.n, device="cpu"))

    def _differentiate(self, x: Tensor, workers: Tensor) -> tuple[Tensor, Tensor]:
        """Return the gradients (m, d) without noise, and the losses (m,)."""
        if not len(x):
            return torch.zeros_like(x), x.new_zeros(0)
        if is_recording() and len(x) == 1 < self.n and not self._vectorize:
            # One compiled event serves all workers, so it cannot turn its worker into an int.
            g, losses = self._differentiate_all(x[0])
            return g[workers], losses[workers]
        with torch.inference_mode(False), torch.enable_grad():  # also for a `gradient` that uses autograd itself
            x = x.clone() if x.is_inference() else x.detach()
            differentiate = self._differentiate_vectorized if self._vectorize else self._differentiate_each
            g, losses = differentiate(x, torch.as_tensor(workers))
        return g.detach(), losses.detach().to(x)

    def _differentiate_each(self, x: Tensor, workers: Tensor) -> tuple[Tensor, Tensor]:
        pairs = list(zip(x, workers.tolist(), strict=True))
        if self._gradient is not None:
            g = torch.stack([self._call_gradient(row, i) for row, i in pairs])
            return g, torch.stack([self._call_loss(row, i) for row, i in pairs])
        rows = [row.requires_grad_() for row, _ in pairs]
        losses = torch.stack([self._call_loss(row, i) for row, i in pairs])
        gradients = torch.autograd.grad(losses.sum(), rows, allow_unused=True)  # one pass is faster than m
        for g, (_, i) in zip(gradients, pairs):
            if g is None:
                raise ValueError(f"loss(x, {i}) returned a tensor that is not computed from x. {_USE_TORCH}")
        return torch.stack(gradients), losses

    def _differentiate_vectorized(self, x: Tensor, workers: Tensor) -> tuple[Tensor, Tensor]:
        workers = workers.to(x.device, copy=True)  # autograd cannot save a tensor of inference mode
        if self._gradient is not None:
            return torch.vmap(self._call_gradient)(x, workers).contiguous(), torch.vmap(self._call_loss)(x, workers)
        # This differentiates outside vmap, as A[i] would fail inside torch.func.grad.
        losses = torch.vmap(self._call_loss)(x.requires_grad_(), workers)
        g = torch.autograd.grad(losses.sum(), x, allow_unused=True)[0] if losses.requires_grad else None
        if g is None:
            raise ValueError(f"loss(x, i) returned a value that is not computed from x. {_USE_TORCH}")
        return g.contiguous(), losses

    def _call_gradient(self, x: Tensor, i: int | Tensor) -> Tensor:
        return _as_result("gradient", self._call("gradient", self._gradient, x, i), x, x.shape)

    def _call_loss(self, x: Tensor, i: int | Tensor) -> Tensor:
        value = self._call("loss", self._loss, x, i)
        if not x.requires_grad:
            return _as_result("loss", value, x, ())
        if isinstance(value, Tensor) and value.requires_grad:
            return _reshape("loss", value, ())
        if type(value) is int:  # as from max(0, …) or an empty sum. A float may instead come from NumPy or item()
            return x[:0].sum() + value
        raise ValueError(
            f"loss(x, {i}) returned a {type(value).__name__} that autograd cannot trace to x. {_USE_TORCH}"
        )

    def _call(self, name: str, formula: Any, x: Tensor, i: int | Tensor) -> Any:
        """Call a user's function with a copy of x, which it may change."""
        try:
            return formula(x.clone(), i)
        except Exception as error:
            error.add_note(f"Problem called {name} with x as a tensor {tuple(x.shape)} in {x.dtype}, the dtype of x0.")
            if self._vectorize:
                error.add_note("With vectorize=True, i is a tensor too, so lists, `if` and NumPy do not work.")
            elif self._gradient is None:
                error.add_note(f"The worker was {i}. Without gradient=, the data must be tensors too, in that dtype.")
            else:
                error.add_note(f"The worker was {i}. For NumPy, use x.numpy().")
            raise


def _with_seed(task: Any, seed: int) -> Any:
    """Return a copy of a `Problem`, or of its method `gradient`, whose noise follows a run's seed. Keep any other task."""
    if isinstance(task, MethodType) and isinstance(task.__self__, Problem):
        return MethodType(task.__func__, _with_seed(task.__self__, seed))
    if isinstance(task, Problem):
        task = copy.copy(task)
        task._seed = seed
    return task


def _as_result(name: str, value: Any, x: Tensor, shape: tuple[int, ...]) -> Tensor:
    """Return a function's result as a new tensor like x, as the function may reuse its buffer."""
    try:
        tensor = torch.as_tensor(
            value.copy() if isinstance(value, np.ndarray) else value, dtype=x.dtype, device=x.device
        )
    except (TypeError, ValueError) as error:
        raise TypeError(f"{name} must return {_describe(shape)}, got a {type(value).__name__}") from error
    return _reshape(name, tensor, shape).clone()


def _reshape(name: str, value: Tensor, shape: tuple[int, ...]) -> Tensor:
    if value.shape == shape:
        return value
    if not value.numel() == math.prod(shape) == 1:
        raise ValueError(f"{name} must return {_describe(shape)}, got the shape {tuple(value.shape)}")
    return value.reshape(shape)


def _describe(shape: tuple[int, ...]) -> str:
    return f"a tensor or an array with the shape {tuple(shape)} of x" if shape else "one number"


def _as_vector(name: str, value: Any, like: Tensor | None = None) -> Tensor:
    """Return a copy as a vector of finite floats, with the shape, dtype and device of `like` if that is given."""
    vector = torch.atleast_1d(torch.as_tensor(value, dtype=None if like is None else like.dtype)).detach()
    if like is not None and vector.shape != like.shape:
        raise ValueError(f"{name} must have the shape {tuple(like.shape)} of x0, got {tuple(vector.shape)}")
    if vector.ndim != 1 or not len(vector):
        raise ValueError(
            f"{name} must be one vector (d,) for all workers, got the shape {tuple(vector.shape)}. Flatten a matrix, and "
            "reshape x in the loss."
        )
    if vector.is_complex() or not vector.isfinite().all():
        raise ValueError(f"{name} must consist of finite real numbers, got {vector}")
    if not vector.is_floating_point():
        vector = vector.to(torch.get_default_dtype())
    return vector.to(vector if like is None else like, copy=True)


def _check_metrics(metrics: Any, has_optimum: bool) -> dict[str, Callable[[Tensor], Any]]:
    if not isinstance(metrics, Mapping) or not all(isinstance(k, str) and callable(f) for k, f in metrics.items()):
        raise TypeError(f"metrics must be a dict of names and functions of x, got {metrics!r}")
    taken = {"loss", "gradient_norm", *(("suboptimality", "distance") if has_optimum else ())}
    if clashes := sorted(taken & metrics.keys()):
        raise ValueError(f"The problem already records {clashes[0]!r}. Give your metric another name.")
    return dict(metrics)
