"""Logistic regression and least squares with a known optimum: fᵢ(x) = mean of ℓ(aᵀx, y) over i's samples + (λ/2)‖x‖²."""

import copy
from collections.abc import Callable, Mapping, Sequence
from functools import reduce
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional

from experiments.data import samples
from experiments.data.kept import kept
from experiments.data.partition import iid
from experiments.data.rows import Dense, Sparse
from experiments.data.supervised.batches import batches_of
from experiments.data.supervised.task import split
from experiments.data.tasks.libsvm import read
from gossip import rng
from gossip.devices import as_double
from gossip.oracle.parts import slices


class Linear:
    """f(x) = (1/n) Σᵢ fᵢ(x), with gradients in closed form and f* by Newton's method.

    Args:
        a: (N, d) samples, an array or a SciPy sparse matrix.
        y: (N,) classes ±1 for the logistic loss ℓ(m, y) = log(1 + exp(−y m)), else values, ℓ(m, y) = (m − y)²/2.
        labels, columns: for `partition`.
        l2: λ, 1/N by default.

    Metrics: `suboptimality` f(x) − f*, `distance` ‖x − x*‖, and for classes `accuracy` on all samples.

    >>> a = np.array([[1.0, 0.0], [0.0, 2.0]])
    >>> task = Linear(a, np.array([1.0, 2.0]), n=2, logistic=False, batch=None, l2=0.0)
    >>> task.optimum.round(decimals=9).tolist(), task.evaluate(torch.zeros(1, 2).double())["suboptimality"].tolist()
    ([1.0, 1.0], [1.25])
    """

    batches_per_step, _parts, _smoothing = 1, 1, 0.0

    def __init__(
        self,
        a: Any,
        y: np.ndarray,
        n: int,
        logistic: bool = True,
        partition: Callable[..., Sequence[Tensor]] = iid,
        batch: int | None = 1,
        seed: int = 0,
        l2: float | None = None,
        *,
        labels: Tensor | None = None,
        columns: Mapping[str, Any] | None = None,
        about: str = "",
        dtype: str = "float64",
        device: str = "cpu",
    ) -> None:
        if l2 is not None and not 0 <= l2 < float("inf"):
            raise ValueError(f"l2 = {l2}: the weight of ‖x‖²/2 is finite and not negative. Use null for 1/N.")
        self.n, self.logistic, self.about = n, logistic, about
        self.dtype, self.device = getattr(torch, dtype), torch.device(device)
        self.l2 = 1 / len(y) if l2 is None else l2
        self.rows = (
            Dense(torch.as_tensor(a).to(self.device, self.dtype))
            if isinstance(a, np.ndarray)
            else Sparse(a, self.dtype, self.device)
        )
        self.y = torch.as_tensor(y).to(self.device, self.dtype)
        labels = torch.as_tensor(y > np.median(y)).long() if labels is None else labels
        self.partition = split(
            partition, labels, n, seed, torch.as_tensor(a) if isinstance(a, np.ndarray) else None, columns
        )
        self.batches, self._batch = batches_of(self.partition, batch, seed), batch
        self.size = int(self.partition.sizes.sum())
        self.batch_size = batch if batch is not None else self.size / n
        weight = torch.zeros(len(y), dtype=torch.float64)
        for part in self.partition:
            weight[part] = 1 / (n * len(part))
        self.weight = weight.to(as_double(self.y).device)
        x, self.smoothness = minimum(a, y, weight.numpy(), self.l2, logistic)
        self.optimum = torch.as_tensor(x).to(self.device, self.dtype)
        self.least = float(self.objective(self.optimum[None])[0])

    def report(self) -> str:
        limit = f"gradient steps are stable below η = 2/L = {2 / self.smoothness:.3g}"
        optimum = f"f* = {self.least:.6g}, smoothness L = {self.smoothness:.3g}: {limit}"
        return "\n".join(filter(None, (self.about, self.partition.report(), optimum)))

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        if "_batch" not in state:  # pickled before 0.3.0; the mean size of full batches is a float
            self._batch = self.batch_size if isinstance(self.batch_size, int) else None

    def initial(self) -> Tensor:
        return torch.zeros_like(self.optimum)

    def draw_initial(self, seed: int) -> Tensor:
        """(d,) the common start plus standard normal noise from this seed."""
        start = self.initial()
        return start + rng.normal(rng.key(seed, "start")[None], len(start))[0].to(start)

    def with_accumulation(self, accumulate: int) -> "Linear":
        """The same task with batches that are so many times as large, taken in as many parts. A full batch is only divided."""
        task = copy.copy(self)
        task._parts = accumulate
        if self._batch is not None:
            task.batch_size, task.batches_per_step = self._batch * accumulate, accumulate
            task.batches = batches_of(self.partition, task.batch_size, self.batches.seed)
        return task

    def with_label_smoothing(self, smoothing: float) -> "Linear":
        """The same task, trained with the probability 1 − ε/2 for a sample's class. The metrics keep the true classes."""
        if not self.logistic:
            raise ValueError(
                f"label_smoothing={smoothing:g} with least squares. Only classes can be smoothed. Leave it out."
            )
        task = copy.copy(self)
        task._smoothing = smoothing
        return task

    def gradient(self, x: Tensor, workers: Tensor, step: int | Tensor) -> tuple[Tensor, Tensor]:
        index = self.batches(workers.cpu(), step.cpu() if isinstance(step, Tensor) else step).to(self.device)
        share = (index >= 0).to(x.dtype)  # a full batch is padded with −1
        share /= share.sum(1, keepdim=True)
        index = index.clamp(min=0)
        parts = (self._sum(x, index[:, part], share[:, part]) for part in slices(index.shape[1], self._parts))
        g, loss = reduce(lambda total, part: (total[0] + part[0], total[1] + part[1]), parts)
        return g.add_(x, alpha=self.l2), loss + self.l2 / 2 * x.square().sum(1)

    def _sum(self, x: Tensor, index: Tensor, share: Tensor) -> tuple[Tensor, Tensor]:
        """The gradients and losses of the samples `index` (m, b), summed with the weights `share`."""
        m, y = self.rows.products(x, index), self.y[index]
        loss, slope = self._loss(m, y)
        if self._smoothing:  # ℓ(m, −y) = ℓ(m, y) + y m
            loss, slope = loss + self._smoothing / 2 * y * m, slope + self._smoothing / 2 * y
        return self.rows.weighted_sum(slope * share, index), (loss * share).sum(1)

    def _loss(self, m: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
        """ℓ(m, y) and its derivative in m."""
        if self.logistic:
            return functional.softplus(-y * m), -y * torch.sigmoid(-y * m)
        return (m - y).square() / 2, m - y

    def objective(self, x: Tensor) -> Tensor:
        """(k,) f at each of k models, in float64."""
        loss, _ = self._loss(self.rows.all_products(x), self.y)
        return as_double(loss) @ self.weight + self.l2 / 2 * as_double(x).square().sum(1)

    def evaluate(self, x: Tensor) -> dict[str, Tensor]:
        metrics = {"suboptimality": self.objective(x) - self.least, "distance": (x - self.optimum).norm(dim=1)}
        if self.logistic:
            metrics["accuracy"] = as_double((self.rows.all_products(x) > 0) == (self.y > 0)).mean(1)
        return metrics


def minimum(a: Any, y: np.ndarray, weight: np.ndarray, l2: float, logistic: bool) -> tuple[np.ndarray, float]:
    """x* of Σ w ℓ(aᵀx, y) + (λ/2)‖x‖² by Newton's method with conjugate gradients, and L, its largest curvature."""
    from scipy.sparse import identity
    from scipy.sparse.linalg import aslinearoperator, cg, eigsh
    from scipy.special import expit

    d, y = a.shape[1], np.asarray(y, dtype=np.float64)

    def hessian(curvature: np.ndarray) -> Any:
        root = aslinearoperator(_scaled(a, np.sqrt(curvature)))
        return root.T @ root + l2 * aslinearoperator(identity(d))

    def objective(x: np.ndarray) -> float:
        m = a @ x
        losses = np.logaddexp(0, -y * m) if logistic else (m - y) ** 2 / 2
        return float(weight @ losses + l2 / 2 * x @ x)

    x = np.zeros(d)
    for _ in range(100):
        m = a @ x
        s = expit(-y * m)
        slope, curvature = (-y * s, s * (1 - s)) if logistic else (m - y, np.ones(len(y)))
        g = a.T @ (weight * slope) + l2 * x
        step, _ = cg(hessian(weight * curvature), -g, rtol=1e-10, maxiter=10 * d)
        length = 1.0
        while length > 1e-6 and objective(x + length * step) > objective(x) + 1e-14:
            length /= 2
        x = x + length * step
        if np.linalg.norm(step) <= 1e-12 * (1 + np.linalg.norm(x)):
            break
    largest = hessian(weight / 4 if logistic else weight)
    if d == 1:
        return x, float(largest.matvec(np.ones(1))[0])
    return x, float(eigsh(largest, k=1, v0=np.ones(d) / d, return_eigenvectors=False)[0])


def _arrays(name: str) -> tuple[np.ndarray, ...]:
    """The features and the values of a data set of scikit-learn."""

    def load() -> tuple[np.ndarray, ...]:
        from sklearn import datasets

        return getattr(datasets, f"load_{name}")(return_X_y=True)

    return kept(name, load)


def _scaled(a: Any, scale: np.ndarray) -> Any:
    """The rows of a, dense or sparse, times their scale."""
    return a * scale[:, None] if isinstance(a, np.ndarray) else a.multiply(scale[:, None]).tocsr()


def logistic(data: str = "digits", normalise: bool = True, l2: float | None = None, *, n: int, **run: Any) -> Linear:
    """Logistic regression of two classes. `data` is digits (5 to 9 against 0 to 4), breast_cancer, or a file in the format of
    LIBSVM. `normalise` scales each sample to the norm 1, so that L ≤ 1/4 + λ."""
    a: Any
    y: Any
    classes = ""
    if data == "digits":
        a, digit = _arrays("digits")
        y, columns = np.where(digit < 5, -1.0, 1.0), {"digit": digit}
    elif data == "breast_cancer":
        a, malignant = _arrays("breast_cancer")
        a, y, columns = (a - a.mean(0)) / a.std(0), 2.0 * malignant - 1, {}
    else:
        a, label = read(data)
        targets = samples.targets(label, "label", "classification")
        if targets.outputs != 2:
            raise ValueError(f"{data} has {targets.outputs} classes. task=logistic tells two apart. Take task=libsvm.")
        y, columns = 2.0 * targets.values - 1, {}
        classes = f"; {targets.description}"
    if normalise:
        norm = np.sqrt(np.asarray((a * a if isinstance(a, np.ndarray) else a.multiply(a)).sum(1))).ravel()
        a = _scaled(a, 1 / np.where(norm, norm, 1))
    about = f"{data}: logistic regression of {a.shape[0]} samples with {a.shape[1]} features{classes}"
    return Linear(a, y, n, True, l2=l2, labels=torch.as_tensor(y > 0).long(), columns=columns, about=about, **run)


def least_squares(data: str = "diabetes", l2: float | None = None, *, n: int, **run: Any) -> Linear:
    """Least squares on `data`: diabetes, with standardised features and values, or a file in the format of LIBSVM."""
    if data == "diabetes":
        a, y = ((array - array.mean(0)) / array.std(0) for array in _arrays("diabetes"))
    else:
        a, y = read(data)
    about = f"{data}: least squares of {a.shape[0]} samples with {a.shape[1]} features"
    return Linear(a, np.asarray(y, dtype=np.float64), n, False, l2=l2, about=about, **run)
