"""`Problem`: a task that is given by one worker's loss as a formula."""

import copy
import math
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from numbers import Real
from types import MethodType
from typing import Any, Self

import torch
from torch import Tensor

from gossip import rng
from gossip.algorithm import Algorithm
from gossip.problem.arguments import as_counts, as_objective, as_starts, as_vector, check_metrics
from gossip.problem.draws import Draws, Noise
from gossip.problem.formulas import USE_SAMPLES, Batches, Formula, Formulas, WholeObjective
from gossip.problem.objective import Objective
from gossip.problem.results import keep, stack
from gossip.sampling import Sampler, Sampling, check_sampling
from gossip.utils.recording import is_recording
from graphs import Incompatible
from graphs.numbers import whole

_WATCHED_STEPS = 3  # in which the global generators are compared


class _DrawWatch:
    """Counts the watched steps. Compiled rounds would refuse a subclass of `Problem` that counts in its own attribute."""

    _steps = 0

    def is_due(self) -> bool:
        self._steps += 1
        return self._steps <= _WATCHED_STEPS


class Problem:
    """The task of minimizing f(x) = (1/n) Σᵢ fᵢ(x), where worker i knows only fᵢ(x) = `loss(x, i)`.

    It runs in `gossip.simulate`, in `experiments.run`, and in the command as `task=FILE.py:NAME`.

    Args:
        loss: (x, i) → one number, for a tensor x (d,) and an int i. Autograd differentiates it, so it must compute its result
            from x by torch's operators. With None, as for a game or for consensus, a run records only `metrics` and
            `distance`, its `train/loss` is NaN, and it has gradients only from `gradient`. Mixing keeps the average, so compare
            and tune consensus by `eval/mean/distance`.
        n: the number of workers.
        x0: the start (d,) of all workers or (n, d) of each, as a tensor, an array or a list. So (n,) is one common vector, and a
            number for each worker needs (n, 1). Every x has its dtype and device. Integers and lists get torch's default
            dtype; errors below 1e-6 need float64. `init="independent"` adds standard normal noise to a common start. Rows
            hold even with `init="common"`, but a method with one common model, such as all-reduce, starts at their mean.
        gradient: (x, i) → a tensor or an array (d,), in place of autograd. Both functions may then use NumPy, by `x.numpy()`.
            It is not checked against `loss`, so for a saddle point, negate the part that ascends. Then compare and tune by
            `distance` or `gradient_norm`, as the loss can fall while the run diverges.
        optimum: a minimizer x* (d,) of f.
        metrics: {name: function of x (d,) → one number}.
        noise: σ. A step adds N(0, σ² I) to the gradient. It depends only on the run's seed, the worker and the step. Without
            `loss` and `gradient`, it has no effect.
        vectorize: call each function once for all workers, under `torch.vmap`, which is faster for many workers. Then i is a
            tensor, which can index tensors but not lists, and `torch.where` must replace `if`. A set or a dict never finds it,
            so `i in {0, 1}` is false. All workers need equally many `samples`.
        samples: the number m of samples of every worker, or one number for each. `loss` and `gradient` then take (x, i, j), where
            the tensor j indexes worker i's own samples, from 0. They return a loss (len(j),) or a gradient (len(j), d) for each
            sample, and fᵢ is the mean. Evaluations pass all samples. Workers count equally in f, whatever their m.
        batch: the number b of samples in a step, or with `samples` None for all of them. They depend only on the run's seed, the
            worker and the step.
        sampling: how a step chooses j. "replacement" draws uniformly and independently, so `batch=m` is not the full gradient.
            "reshuffle" passes over a worker's samples in a new random order in each epoch, and "cyclic" in their given order. A
            batch may then span two epochs.
        draw: (keys, i) → b fresh samples (b, …) of worker i, in place of `samples`: a tensor or an array, or a tuple of them.
            `keys` (b,) has a non-negative int64 for each sample, and must be its only source of randomness, as in
            `gossip.rng.normal(keys, d)` or `np.random.default_rng(keys.tolist())`. Both work with `vectorize`, but only the first
            gains from it. `loss` and `gradient` take (x, i, batch), with tensors whose floats have the dtype of x0, and return
            a result for each sample, as with `samples`. There are no epochs, and no `full=True`. Sample k of a step has the key
            `gossip.rng.key(seed, "draw", i, step, k)` without its sign bit.
        objective: x → f(x), the expected loss that is evaluated with `draw`. It is not checked against `loss`. Autograd
            differentiates it, so for NumPy, pass a pair of it and its gradient. Without it, only `metrics` and `distance` are
            recorded.

    `loss` and `gradient` must not draw random numbers: use `samples`, `draw` or `noise`. Draws from a global generator are
    refused. Those from a generator of your own go unnoticed, but one seed then gives different results. In a `Method`, all calls
    of `run.grad` in a step share one batch, which is `run.batch`, and so do `start` and the first step.

    `experiments.run` records `loss` f(x) and `gradient_norm` ‖∇f(x)‖ without noise, and your `metrics`. With `optimum`, it also
    records `distance` ‖x − x*‖ and `suboptimality` f(x) − f(x*). The optimizer's weight decay and a method's `l1` count in
    `gradient_norm` and `suboptimality`. With these, `optimum` must minimize the sum, or its two metrics are left out.
    The workers' models are evaluated together under `torch.vmap`, so `loss` and `gradient` must not keep x. If they use
    NumPy, `item` or an `if` on x, an evaluation calls them n² times instead. If that is slow, run with `evaluate_workers=False`.

    For a family of problems, give `experiments.run` or `sweep` a function that makes one, such as `make(kappa, n, seed)`. It gets
    the run's `n` and `seed`, and options such as `over={"task.kappa": [1, 10]}`. Draw its data from a generator of your own with
    that seed: the global generators follow it in Python, but under `task=FILE.py:NAME` they always have the seed 0. `compare`
    does not rank rows whose problems differ at the start, or in an argument other than `n`, `seed`, `batch`, `batch_size`,
    `sampling`, `noise`, `vectorize`, `dtype` and `device`. In Python, the function's code and global values count too. If each
    method has its own batch, pass `by=["algorithm", "task.batch"]`, as the rows are ranked only if their labels show that.
    `columns="task.kappa"` ranks within each problem, and `tuned="task.kappa"` only picks the easiest.

    >>> import gossip, graphs
    >>> b = [0.0, 1.0, 2.0, 5.0]
    >>> problem = Problem(lambda x, i: (x - b[i]).square().sum() / 2, n=4, x0=[0.0], optimum=[2.0])
    >>> *_, last = gossip.simulate(problem, gossip.ExactDiffusion(), graphs.ring(4), rounds=200, every=200)
    >>> last.x.round(decimals=3).flatten().tolist()
    [2.0, 2.0, 2.0, 2.0]
    >>> problem.evaluate(torch.zeros(1, 1))["suboptimality"].item()
    2.0

    Here each of two workers has three samples, and draws two of them in a step:

    >>> points = torch.tensor([[0.0, 1.0, 2.0], [3.0, 4.0, 5.0]])
    >>> sampled = Problem(lambda x, i, j: (x - points[i, j]).square() / 2, n=2, x0=[0.0], samples=3, batch=2)
    >>> sampled.evaluate(torch.zeros(1, 1))["gradient_norm"].item()
    2.5

    And here each step has new Cauchy noise in its gradient:

    >>> cauchy = lambda keys, i: (torch.pi * (gossip.rng.uniform(keys, 1) - 0.5)).tan()
    >>> loss = lambda x, i, noise: x @ x / 2 + noise @ x
    >>> noisy = Problem(loss, n=2, x0=[3.0], draw=cauchy, objective=lambda x: x @ x / 2)
    >>> noisy.evaluate(noisy.initial()[None])["loss"].item()
    4.5
    """

    _sample_counts: Tensor | None = None
    _batch: int | None = None
    _sampling: Sampling = "replacement"
    _draw: Callable[..., Any] | None = None
    _objective: tuple[Callable[[Tensor], Any], Callable[[Tensor], Any] | None] | None = None
    _measured_objective: Objective | None = None
    _penalty = (0.0, 0.0)  # l2 and l1, in a copy that only evaluates
    _omitted: tuple[str, ...] = ()

    def __init__(
        self,
        loss: Formula | None,
        n: int,
        x0: Any,
        *,
        gradient: Formula | None = None,
        optimum: Any = None,
        metrics: Mapping[str, Callable[[Tensor], Any]] | None = None,
        noise: float = 0.0,
        vectorize: bool = False,
        samples: int | Sequence[int] | None = None,
        batch: int | None = 1,
        sampling: Sampling = "replacement",
        draw: Callable[..., Any] | None = None,
        objective: Callable[[Tensor], Any] | tuple[Callable[[Tensor], Any], Callable[[Tensor], Any]] | None = None,
    ) -> None:
        if not (loss is None or callable(loss)):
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
        self._x0, self._worker_starts = as_starts(x0, self.n)
        self._optimum = None if optimum is None else as_vector("optimum", optimum, like=self._x0)
        self._metrics = check_metrics({} if metrics is None else metrics, optimum is not None)
        self._noise = float(noise)
        self._vectorize = bool(vectorize)
        if draw is not None:
            if not callable(draw):
                raise TypeError(f"draw must be a function of (keys, i), got {type(draw).__name__}")
            if samples is not None:
                raise ValueError("Pass samples= for a fixed set of samples or draw= for fresh ones, but not both")
            self._draw = draw
            self._objective = None if objective is None else as_objective(objective)
            self._batch = self.batch_size = whole("batch", batch, 1)
        elif objective is not None:
            raise ValueError("objective needs draw=. Without it, the objective is the mean of the workers' losses.")
        elif samples is not None:
            self._sample_counts = as_counts(samples, self.n, must_be_equal=self._vectorize)
            self._batch = None if batch is None else whole("batch", batch, 1)
            self.size = int(self._sample_counts.sum())
            self.batch_size = self._batch or (self.size / self.n if self.size % self.n else self.size // self.n)
        elif batch not in (1, None):
            raise ValueError(
                "batch needs samples=, the number of each worker's samples, and a loss of (x, i, j), or else draw="
            )
        if check_sampling(sampling) != self._sampling:
            self._set_sampling(sampling)
        self._set_seed(0)

    @property
    def sampling(self) -> Sampling | None:
        """How a step chooses among a worker's samples, or None without `samples`."""
        return None if self._sample_counts is None else self._sampling

    def with_sampling(self, sampling: Sampling) -> Self:
        """Return a copy with another `sampling`."""
        task = copy.copy(self)
        task._set_sampling(check_sampling(sampling))
        task._set_seed(self._seed)
        return task

    def initial(self) -> Tensor:
        """Return a copy of x0, or the mean of its rows."""
        return self._x0.clone()

    def draw_initial(self, seed: int) -> Tensor:
        """Return x0 plus standard normal noise drawn with `seed`, for `init="independent"`."""
        start = self.initial()
        return start + rng.normal(rng.key(seed, "start")[None], len(start))[0].to(start)

    def gradient(self, x: Tensor, workers: Tensor, step: int | Tensor) -> Any:
        """Return the noisy gradients (m, d), and with a loss the losses (m,), of these workers at their models x (m, d)."""
        workers = torch.as_tensor(workers)
        g, losses = self._watch(partial(self._differentiate_batches, x, workers, step), x.device)
        if self._noise:
            noise = self._standard_noise(workers, step, g.shape[1], g.dtype)
            g = g.add(noise.to(g.device), alpha=self._noise)
        return g if self._loss is None else (g, losses)

    def evaluate(self, x: Tensor) -> dict[str, Tensor]:
        """Return each metric (k,) of the models x (k, d)."""
        optimum = None if self._optimum is None else self._optimum.to(x)
        found = {} if optimum is None else {"distance": (x - optimum).norm(dim=1)}
        if self._has_objective():
            measured = self._get_measured_objective().measure(x, optimum)
            if optimum is not None:  # first, as `compare` shows the first metric
                found = {"suboptimality": measured["suboptimality"]} | found
            if any(self._penalty) and "gradient_norm" not in self._omitted and (optimum is None or self._omitted):
                l2, l1 = self._penalty
                found["penalized_loss"] = measured["loss"] + (l2 / 2 * x.square() + l1 * x.abs()).sum(1)
            found |= measured
        found = {name: values for name, values in found.items() if name not in self._omitted}
        for name, metric in self._metrics.items():
            values = [keep(f"The metric {name!r}", metric(model.clone()), model, ()) for model in x]
            found[name] = stack(values, x).detach()
        return found

    def _set_sampling(self, sampling: Sampling) -> None:
        if self._sample_counts is None:
            kind = "has no samples=" if self._draw is None else "draws fresh samples with draw="
            raise ValueError(f"sampling={sampling} chooses among a fixed set of samples, but this Problem {kind}")
        self._sampling = sampling

    def _set_seed(self, seed: int) -> None:
        """Make all that belongs to one run."""
        self._seed = seed
        self._draw_watch = _DrawWatch()
        self._measured_objective = None
        self._standard_noise = Noise(seed)
        self._sampler = self._draws = None
        if self._batch is not None and self._sample_counts is not None:
            self._sampler = Sampler(self._sample_counts, self._batch, seed, self._sampling)
        elif self._batch is not None and self._draw is not None:
            self._draws = Draws(self._draw, self._batch, seed, self._x0, self._vectorize)

    def _has_objective(self) -> bool:
        return (self._loss if self._draw is None else self._objective) is not None

    def _with_penalty(self, l2: float | None, l1: float | None) -> "Problem":
        """Return a copy that evaluates f(x) + (l2/2)‖x‖² + l1 ‖x‖₁, without the metrics that cannot be known.

        None means an unknown change of the objective for `l2`, and an unknown proximal operator for `l1`.
        """
        task = copy.copy(self)
        task._measured_objective = None
        task._penalty = l2 or 0.0, l1 or 0.0
        if l2 is None or l1 is None:
            task._omitted = "suboptimality", "gradient_norm", *(["distance"] if l2 is None else [])
        elif self._optimum is not None and self._has_objective():
            plain, penalized = (
                each._get_measured_objective().measure(self._optimum[None], None)["gradient_norm"]
                for each in (self, task)
            )
            if penalized != plain and penalized > plain / 10:  # the given point does not minimize the sum
                task._omitted = "suboptimality", "distance"
        return task

    def _make_formulas(self) -> Formulas:
        return Formulas(self._loss, self._gradient, self._vectorize, is_drawn=self._draw is not None)

    def _get_measured_objective(self) -> Objective:
        if self._measured_objective is None and self._objective is not None:
            self._measured_objective = Objective(WholeObjective(*self._objective), 1, None, *self._penalty)
        elif self._measured_objective is None:
            indices = self._list_samples(torch.arange(self.n, device="cpu"))
            self._measured_objective = Objective(self._make_formulas(), self.n, indices, *self._penalty)
        return self._measured_objective

    def _with_full_gradients(self) -> "Problem | None":
        """Return a copy without noise and minibatches, unless the samples are drawn or a subclass makes its own gradients."""
        if self._draw is not None or getattr(self.gradient, "__func__", None) is not Problem.gradient:
            return None
        full = copy.copy(self)
        full._noise = 0.0
        full._batch = full._sampler = None
        return full

    def _select_samples(self, workers: Tensor, step: int | Tensor) -> Batches:
        """Return the j or the drawn samples of each worker in this step. They may be a view of a cache."""
        if self._draws is not None:
            return self._draws(workers, step)
        if self._sampler is None:
            return self._list_samples(workers)
        return self._sampler(workers, step).to(self._x0.device)

    def _list_samples(self, workers: Tensor) -> Batches:
        """Return a j with all samples for each worker."""
        if self._sample_counts is None:
            return None
        counts = self._sample_counts.tolist()
        if len(set(counts)) == 1:
            return torch.arange(counts[0], device=self._x0.device).expand(len(workers), -1)
        return [torch.arange(counts[i], device=self._x0.device) for i in workers.tolist()]

    def _watch(self, differentiate: Callable[[], tuple[Tensor, Tensor]], device: torch.device) -> tuple[Tensor, Tensor]:
        """Return the function's result. Refuse a problem without formulas, and one whose formulas draw."""
        if self._loss is None and self._gradient is None:
            raise Incompatible(
                "This Problem has no loss, so run.grad, run.loss and the built-in methods need loss= or gradient=."
            )
        is_watched = not is_recording() and self._draw_watch.is_due()
        return _refusing_draws(differentiate, device) if is_watched else differentiate()

    def _differentiate_samples(self, x: Tensor, workers: Tensor, indices: Tensor) -> tuple[Tensor, Tensor | None]:
        """Return the mean gradients (m, d) without noise, and any losses (m,), on the workers' samples `indices` (m, b)."""
        differentiate = partial(self._make_formulas().differentiate, x, workers, indices.to(self._x0.device))
        g, losses = self._watch(differentiate, x.device)
        return g, None if self._loss is None else losses

    def _differentiate_batches(self, x: Tensor, workers: Tensor, step: int | Tensor) -> tuple[Tensor, Tensor]:
        """Return the gradients (m, d) without noise, and the losses (m,), on the batches of a step."""
        if is_recording() and len(x) == 1 < self.n and not self._vectorize:
            # One compiled event serves all workers, so it cannot turn its worker into an int.
            g, losses = self._differentiate_batches(x[0].expand(self.n, -1), torch.arange(self.n, device="cpu"), step)
            return g[workers], losses[workers]
        return self._make_formulas().differentiate(x, workers, self._select_samples(workers, step))


def _refusing_draws(differentiate: Callable[[], tuple[Tensor, Tensor]], device: torch.device) -> tuple[Tensor, Tensor]:
    """Return the function's result. Raise `ValueError` if that depends on a global generator."""

    def read_generators() -> tuple[Any, ...]:
        return rng.host_generators(), [state.numpy().tobytes() for state in rng.get_torch_state(device)]

    before = read_generators()
    result = differentiate()
    is_same = partial(torch.allclose, rtol=0, atol=0, equal_nan=True)
    # Another thread, or a set-up in the first call, may have drawn.
    if read_generators() != before and not all(map(is_same, result, differentiate())):
        raise ValueError(
            "The problem's loss or gradient draws random numbers from a global generator. They would not follow the run's seed, "
            f"and would enter the metrics too. {USE_SAMPLES}"
        )
    return result


def get_worker_starts(task: Any, algorithm: Algorithm | None = None) -> Tensor | None:
    """Return the x0 (n, d) of a `Problem` that has a start for each worker, unless the algorithm keeps one common model."""
    if algorithm is not None and (algorithm.averages_all or algorithm.averages_gradients):
        return None
    starts = getattr(task, "_worker_starts", None)  # a wrapper forwards it
    return starts if isinstance(starts, Tensor) else None


def _with_seed(task: Any, seed: int) -> Any:
    """Return a run's copy of a `Problem`, or of its method `gradient`, whose draws follow the seed. Keep any other task."""
    if isinstance(task, MethodType) and isinstance(task.__self__, Problem):
        return MethodType(task.__func__, _with_seed(task.__self__, seed))
    if isinstance(task, Problem):
        task = copy.copy(task)
        task._set_seed(seed)
    return task
