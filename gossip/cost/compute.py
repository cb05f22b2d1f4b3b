"""Models of compute time: the seconds of a local step, a pure function of (seed, worker, number of the step)."""

import math
import re
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Protocol

import numpy as np
import torch
from torch import Tensor

from gossip import rng
from graphs import delimited
from graphs.delimited.units import TIME
from graphs.numbers import NUMBER, floats, several

# Columns of a trace with these names count the steps, and hold no durations.
_COUNTERS = ("", "step", "round", "index", "iteration", "iter", "epoch", "batch", "timestamp", "id")


class Work(Protocol):
    """The interface of a model of compute times.

    A function from workers (m,) and the numbers of their steps (m,) to the seconds (m,) float64 of these steps.
    """

    def __call__(self, workers: Tensor, steps: Tensor) -> Tensor: ...


def _check_nonnegative(name: str, value: float, what: str = "It is in seconds") -> None:
    """Raise `ValueError` unless the value is a finite number of at least 0."""
    if not (isinstance(value, NUMBER) and 0 <= value < math.inf):
        raise ValueError(f"{name} must be a finite number >= 0, got {value!r}. {what}.")


@dataclass(frozen=True)
class Constant:
    """Constant step times: one duration for all workers, or one for each worker.

    .. math:: T_i^t = s_i

    Args:
        seconds: per step; a list, array or tensor holds one number per worker.

    >>> Constant((1.0, 3.0, 5.0, 7.0))(torch.tensor([3, 0]), torch.tensor([0, 9])).tolist()
    [7.0, 1.0]
    """

    seconds: float | Sequence[float] = 1.0

    def __post_init__(self) -> None:
        for value in torch.atleast_1d(self._table).tolist():
            _check_nonnegative("seconds", value)

    def __call__(self, workers: Tensor, steps: Tensor) -> Tensor:
        table = self._table
        if table.ndim:
            return _select_workers(table, workers, "Constant has seconds for")
        return table.repeat(workers.shape)

    @cached_property
    def _table(self) -> Tensor:
        return torch.from_numpy(floats("seconds", self.seconds))


@dataclass(frozen=True)
class Exponential:
    """Independent exponential times, added to a minimum time.

    .. math:: T_i^t = s_0 + (s − s_0) E_i^t, \\quad E_i^t ∼ \\mathrm{Exp}(1)

    The mean time of the slowest of n workers is s₀ + (s − s₀)(1 + 1/2 + … + 1/n).

    Args:
        seconds: the mean s.
        least: the minimum s₀ ≤ s (a shifted exponential distribution).
        seed: the seed of the random times.

    >>> n, T = 16, Exponential(2.0)
    >>> draws = torch.stack([T(torch.arange(n), torch.full((n,), t)) for t in range(2000)])
    >>> bool(abs(draws.mean() - 2) < 0.05), bool(abs(draws.amax(1).mean() / 2 - sum(1 / k for k in range(1, 17))) < 0.1)
    (True, True)
    """

    seconds: float = 1.0
    least: float = 0.0
    seed: int = 0

    def __post_init__(self) -> None:
        _check_nonnegative("least", self.least)
        if not self.least <= self.seconds < math.inf:
            raise ValueError(
                f"seconds must be finite and >= least={self.least!r}, got {self.seconds!r}. seconds is the mean time of a step, "
                "and least is its minimum."
            )

    def __call__(self, workers: Tensor, steps: Tensor) -> Tensor:
        u = rng.uniform(rng.key(self.seed, "work", workers, steps), 1)[:, 0]
        return u.neg_().log1p_().mul_(self.least - self.seconds).add_(self.least)


@dataclass(frozen=True)
class LogNormal:
    """Independent log-normal times: most steps take similar times, and some take several times longer.

    .. math:: T_i^t = s \\exp(σ Z_i^t − σ²/2), \\quad Z_i^t ∼ N(0, 1)

    Args:
        seconds: the mean s.
        sigma: the standard deviation σ of the logarithm; for σ = 0.5, one step in a hundred takes at least 2.8 s.
        seed: the seed of the random times.

    >>> T = LogNormal(3.0, sigma=0.5)(torch.zeros(20_000, dtype=torch.int64), torch.arange(20_000))
    >>> bool(abs(T.mean() - 3) < 0.05), bool(abs(T.log().std() - 0.5) < 0.01), bool(abs(T.quantile(0.99) / 3 - 2.8) < 0.1)
    (True, True, True)
    """

    seconds: float = 1.0
    sigma: float = 0.5
    seed: int = 0

    def __post_init__(self) -> None:
        _check_nonnegative("seconds", self.seconds)
        _check_nonnegative("sigma", self.sigma, "It is the standard deviation of the logarithm of the times")

    def __call__(self, workers: Tensor, steps: Tensor) -> Tensor:
        z = rng.normal(rng.key(self.seed, "work", workers, steps), 1)[:, 0]
        return z.mul_(self.sigma).sub_(self.sigma**2 / 2).exp_().mul_(self.seconds)


@dataclass(frozen=True)
class Slow:
    """Stragglers: some workers are slower by a factor.

    .. math:: T_i^t = s \\, T_i'^t \\; (i ∈ S), \\quad T_i'^t \\; (i ∉ S)

    Args:
        work: the times T′ of workers that are not slow.
        factor: s, how many times slower.
        workers: S, the slow workers; one or several.

    >>> Slow(Constant(2.0), factor=10, workers=(1,))(torch.arange(3), torch.zeros(3, dtype=torch.int64)).tolist()
    [2.0, 20.0, 2.0]
    """

    work: Work = Constant()
    factor: float = 10.0
    workers: Sequence[int] = (0,)

    def __post_init__(self) -> None:
        if not 0 < self.factor < math.inf:
            raise ValueError(f"factor must be a positive finite number, got {self.factor!r}.")
        object.__setattr__(self, "workers", several(self.workers))
        if any(w < 0 for w in self.workers):
            raise ValueError(f"workers must be worker ids >= 0, got {list(self.workers)}.")

    def __call__(self, workers: Tensor, steps: Tensor) -> Tensor:
        times = self.work(workers, steps)
        return torch.where(torch.isin(workers, self._slow), times * self.factor, times)

    @cached_property
    def _slow(self) -> Tensor:
        return torch.tensor(list(self.workers), dtype=torch.int64)


@dataclass(frozen=True)
class Summed:
    """A step that accumulates the gradients of K batches, each of which takes the time of a step of `work`.

    .. math:: T_i^t = Σ_{k < K} T_i'^{K t + k}

    >>> Summed(Constant(0.5), 4)(torch.arange(2), torch.zeros(2, dtype=torch.int64)).tolist()
    [2.0, 2.0]
    """

    work: Work
    batches: int

    @property
    def workers(self) -> Sequence[int]:
        """The slow workers of `work`."""
        return getattr(self.work, "workers", ())

    def __call__(self, workers: Tensor, steps: Tensor) -> Tensor:
        return torch.stack([self.work(workers, self.batches * steps + k) for k in range(self.batches)]).sum(0)


@dataclass(frozen=True)
class Trace:
    """Recorded times from a file with a line per step and a column per worker. After the last line, the first one follows.

    .. math:: T_i^t = \\mathrm{table}[t \\bmod \\mathrm{lines}, i]

    Args:
        path: a text file, or a .npy of shape (lines, workers).
            A single column is used for all workers. A text file may instead have a column `worker` and one column of times.
        separator, decimal, header, encoding: see `graphs.delimited.read`; found from the file by default.

    >>> import tempfile
    >>> with tempfile.TemporaryDirectory() as folder:
    ...     _ = Path(folder, "steps.csv").write_text("# two workers\\n0.1, 0.2\\n0.3, 0.4\\n")
    ...     Trace(f"{folder}/steps.csv")(torch.tensor([1, 1, 0]), torch.tensor([0, 1, 2])).tolist()
    [0.2, 0.4, 0.1]
    """

    path: str | Path
    separator: str | None = None
    decimal: str | None = None
    header: bool | None = None
    encoding: str | None = None

    def __post_init__(self) -> None:
        self._table  # noqa: B018  Load the file now, so that an invalid one fails at construction.

    @cached_property
    def _table(self) -> Tensor:
        path = Path(self.path)
        if not path.is_file():
            raise ValueError(
                f"path must be an existing file with a line per step and a column per worker, got {str(path)!r}."
            )
        try:
            if path.suffix == ".npy":
                table = np.load(path)
            else:
                sheet = delimited.read(
                    path, separator=self.separator, decimal=self.decimal, header=self.header, encoding=self.encoding
                )
                table = _read_steps(sheet)
                sheet.report()
            times = torch.from_numpy(np.asarray(table, dtype=np.float64))
        except ValueError as error:
            raise ValueError(
                f"Cannot read {path.name} as a table of seconds ({error}). Every line must have one number per worker."
            ) from error
        if times.ndim == 1:
            times = times[:, None]
        if times.ndim != 2 or not times.numel() or not bool((times.isfinite() & (times >= 0)).all()):
            raise ValueError(
                f"{path.name} must hold a non-empty table of finite seconds >= 0, with a line per step and a column per worker. "
                f"It holds a table of shape {tuple(times.shape)}."
            )
        return times

    def __call__(self, workers: Tensor, steps: Tensor) -> Tensor:
        table = self._table
        line = torch.as_tensor(steps).remainder(len(table))
        if table.shape[1] == 1:
            return table[line, 0].expand(workers.shape).clone()
        return _select_workers(table.T, workers, f"{Path(self.path).name} has columns for", line)


def _read_steps(sheet: delimited.Sheet) -> np.ndarray:
    """Return a trace's durations as an array (steps, workers).

    The sheet has either one column per worker, or one column of times and one that names the worker.
    """
    names = [delimited.fold(name) for name in sheet.names] or [None] * sheet.width
    columns = [k for k, name in enumerate(names) if name not in _COUNTERS]
    worker_columns = [k for k in columns if names[k] in ("worker", "workerid", "rank")]
    if not worker_columns or len(columns) == 1:
        numbered = [re.fullmatch(r"(\D*)(\d+)(\D*)", names[k] or "") for k in columns]
        patterns = {found and (found[1], found[3]) for found in numbered}
        if len(patterns) == 1 and all(numbered):  # Sort names such as w0, w1, w10, w2 by their numbers.
            columns = [k for _, k in sorted((int(found[2]), k) for found, k in zip(numbered, columns) if found)]
        return np.array([sheet.quantity(k, "time", TIME) for k in columns]).T
    worker_column = worker_columns[0]
    time_columns = [k for k in columns if k != worker_column]
    worker_of_line = sheet.quantity(worker_column, "worker")
    workers, counts = np.unique(worker_of_line, return_counts=True)
    if len(time_columns) > 1 or len(set(counts)) != 1:
        raise ValueError(
            f"line {sheet.header_line}: beside the column {sheet.name(worker_column)} there must be one column of times, with "
            "equally many lines for each worker"
        )
    times = sheet.quantity(time_columns[0], "time", TIME)
    return times[worker_of_line.argsort(kind="stable")].reshape(len(workers), -1).T


def _select_workers(table: Tensor, workers: Tensor, what: str, *index: Tensor) -> Tensor:
    if len(workers) and int(workers.max()) >= len(table):
        raise ValueError(
            f"{what} {len(table)} workers, but worker {int(workers.max())} takes a step. Provide times for every worker, "
            f"or set n={len(table)}."
        )
    return table[(workers, *index)]
