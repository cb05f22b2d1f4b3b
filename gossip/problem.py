"""`Problem`: a task that is given by one worker's loss as a formula."""

import copy
import math
from collections.abc import Callable, Mapping
from numbers import Real
from typing import Any, Self

import torch
from torch import Tensor

from gossip import rng
from graphs.numbers import whole

_Formula = Callable[[Tensor, Any], Any]  # of a vector x (d,) and a worker i


class Problem:
    """The task of minimizing f(x) = (1/n) Σᵢ fᵢ(x), where `loss(x, i)` is fᵢ(x). Pass it to `simulate` or `experiments.run`.

    With `compile=True`, these run its rounds as a C++ loop, if the functions use only torch's operators.

    Args:
        loss: (x, i) → one number, for a tensor x (d,) and an int i. Autograd differentiates it, so it must compute a tensor from
            x, or return an int, which counts as a constant. It must not draw random numbers: minibatches need a model and data.
        n: the number of workers.
        x0: the start (d,) of all workers, as a tensor, an array or a list. Every x has its dtype and device. Integers and lists
            get torch's default dtype. `init="independent"` adds standard normal noise for each worker.
        gradient: (x, i) → a tensor or an array (d,), in place of autograd. Both functions may then use NumPy, by `x.numpy()`.
            It need not be the gradient of `loss`: for a saddle point, negate the part that ascends.
        optimum: the minimizer x* (d,) of f.
        metrics: {name: function of x}, each of which returns one number.
        noise: σ. Each gradient gains σ ξ, where ξ ~ N(0, I) depends only on the run's seed, the worker and the step.
        vectorize: call each function once for all workers, under `torch.vmap`, which is faster for many workers. Then i is a
            tensor, which can index tensors but not lists, and `torch.where` must replace `if`.

    `experiments.run` records `loss` f(x) and `gradient_norm` ‖∇f(x)‖ without noise, and your `metrics`. With `optimum`, it also
    records `distance` ‖x − x*‖ and `suboptimality` f(x) − f(x*). None of them includes the optimizer's weight decay. Evaluating
    the models of all workers calls `loss` n² times. If that is slow, set `vectorize`, or run with `evaluate_workers=False`.

    >>> import gossip, graphs
    >>> b = [0.0, 1.0, 2.0, 5.0]
    >>> problem = Problem(lambda x, i: (x - b[i]).square().sum() / 2, n=4, x0=[0.0], optimum=[2.0])
    >>> {name: value.item() for name, value in problem.evaluate(torch.zeros(1, 1)).items()}
    {'loss': 3.75, 'gradient_norm': 2.0, 'suboptimality': 2.0, 'distance': 2.0}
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
            g = g.add(self._draw_noise(workers, step).to(g), alpha=self._noise)
        return g, losses

    def evaluate(self, x: Tensor) -> dict[str, Tensor]:
        """Return each metric (k,) of the models x (k, d)."""
        norms = x.new_empty(len(x))
        losses = x.new_empty(len(x), self.n)
        for k, model in enumerate(x):
            g, losses[k] = self._differentiate_all(model)
            norms[k] = g.mean(0).norm()
        found = {"loss": losses.mean(1), "gradient_norm": norms}
        if self._optimum is not None:
            optimum = self._optimum.to(x)
            found["suboptimality"] = (losses - self._differentiate_all(optimum)[1]).mean(1)
            found["distance"] = (x - optimum).norm(dim=1)
        for name, metric in self._metrics.items():
            values = [_as_result(f"The metric {name!r}", metric(model.clone()), model, ()) for model in x]
            found[name] = torch.stack(values).detach()
        return found

    def report(self) -> str:
        """Describe the problem in one line, for the setup of a run."""
        source = "autograd" if self._gradient is None else "your function"
        return (
            f"a problem of {self.n} losses in {len(self._x0)} dimensions, {str(self._x0.dtype).removeprefix('torch.')}, "
            f"gradients by {source}, noise σ = {self._noise:.3g}"
        )

    def _with_seed(self, seed: int) -> Self:
        """Return a copy whose noise follows this seed."""
        seeded = copy.copy(self)
        seeded._seed = seed
        return seeded

    def _full_gradient(self, x: Tensor, workers: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        """Return the gradients (m, d) without noise, the losses (m,), and their costs (m,) in batches."""
        return *self._differentiate(x, workers), torch.ones(len(x), dtype=torch.float64, device="cpu")

    def _can_tabulate(self) -> bool:
        is_overridden = type(self).gradient is not Problem.gradient or "gradient" in vars(self)
        return not is_overridden

    def _tabulate(self, first: int | Tensor, count: int) -> Tensor:
        """Return the noise (count, n, d) of the steps from `first` on."""
        if not self._noise:
            return torch.zeros(count, self.n)
        steps = first + torch.arange(count)[:, None]
        return self._draw_noise(torch.arange(self.n), steps).to(self._x0.dtype).view(count, self.n, -1)

    def _gradient_from(self, x: Tensor, noise: Tensor, workers: Tensor | slice = slice(None)) -> tuple[Tensor, Tensor]:
        g, losses = self._differentiate(x, torch.arange(self.n)[workers] if isinstance(workers, slice) else workers)
        return g.add(noise.to(g), alpha=self._noise) if self._noise else g, losses

    def _draw_noise(self, workers: Tensor, steps: int | Tensor) -> Tensor:
        return rng.normal(rng.key(self._seed, "noise", workers, steps).flatten(), len(self._x0))

    def _differentiate_all(self, x: Tensor) -> tuple[Tensor, Tensor]:
        """Return the gradients (n, d) and the losses (n,) of all workers at one vector x (d,)."""
        return self._differentiate(x.expand(self.n, -1), torch.arange(self.n))

    def _differentiate(self, x: Tensor, workers: Tensor) -> tuple[Tensor, Tensor]:
        """Return the gradients (m, d) without noise, and the losses (m,)."""
        if not len(x):
            return torch.zeros_like(x), x.new_zeros(0)
        # The user's functions may use autograd themselves. Each gets a copy of x, which it may change.
        with torch.inference_mode(False), torch.enable_grad():
            x = x.clone() if x.is_inference() else x.detach()
            workers = torch.as_tensor(workers)
            if self._gradient is not None:
                g = self._map("gradient", self._gradient, x, workers, x.shape[1:])
                return g.detach(), self._map("loss", self._loss, x, workers, ()).detach()
            x.requires_grad_()
            losses = self._map("loss", self._loss, x, workers, ())
            if not losses.requires_grad:  # all are constants
                return torch.zeros_like(x), losses
            # This is outside vmap, as A[i] would fail inside torch.func.grad.
            (g,) = torch.autograd.grad(losses.sum(), x, allow_unused=True)
        if g is None:
            raise ValueError(f"The result of loss does not depend on x. {_DIFFERENTIABLE}")
        return g, losses.detach()

    def _map(self, name: str, formula: _Formula, x: Tensor, workers: Tensor, shape: tuple[int, ...]) -> Tensor:
        """Return the stacked results (m, *shape) of a user's function for each row of x (m, d) and its worker."""

        def call(row: Tensor, i: int | Tensor) -> Tensor:
            value = formula(row.clone(), i)
            return _as_result(name, value, row, shape)

        if self._vectorize:
            return torch.vmap(call)(x, workers.to(x.device))
        return torch.stack([call(row, i) for row, i in zip(x, workers.tolist(), strict=True)])


_DIFFERENTIABLE = "Compute it from x with torch's operators, or pass gradient=."


def _as_result(name: str, value: Any, x: Tensor, shape: tuple[int, ...]) -> Tensor:
    result = torch.as_tensor(value, dtype=x.dtype, device=x.device)
    if result.shape != shape and not result.numel() == math.prod(shape) == 1:
        expected = f"a vector of shape {tuple(shape)}, like x" if shape else "one number"
        raise ValueError(f"{name} must return {expected}, got the shape {tuple(result.shape)}")
    return result.reshape(shape).clone()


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
