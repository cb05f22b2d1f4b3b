"""Partitions into unequal numbers of similar samples (quantity skew): sizes follow a log-normal or a power law."""

import numpy as np
import torch
from torch import Tensor

from experiments.data.partition import Partition, checked
from graphs.numbers import number


def lognormal(labels: Tensor, n: int, seed: int = 0, sigma: float = 1.0) -> Partition:
    """Partition the samples at random into parts with log-normal sizes.

    Worker i gets a fraction ∝ exp(σ zᵢ) with zᵢ ~ N(0, 1), and at least one sample. σ = 0 is iid.

    >>> y = torch.arange(10).repeat(100)
    >>> lognormal(y, 4, sigma=0).sizes.tolist(), lognormal(y, 4, sigma=2).sizes.unique().numel()
    ([250, 250, 250, 250], 4)
    """
    if not 0 <= number("sigma", sigma) <= 100:
        raise ValueError(f"sigma (the standard deviation of the log sizes) must be in [0, 100], got {sigma}.")
    y, rng = checked(labels, n, seed)
    z = sigma * rng.standard_normal(n)
    return _split_by_weight(y, np.exp(z - z.max()), rng)


def power_law(labels: Tensor, n: int, seed: int = 0, exponent: float = 1.0) -> Partition:
    """Partition the samples at random into parts whose sizes follow a power law.

    Worker i gets a fraction ∝ (i + 1)^−exponent, and at least one sample. Worker 0 gets the most.

    >>> power_law(torch.arange(10).repeat(70), 3).sizes.tolist()
    [381, 191, 128]
    """
    if not 0 <= number("exponent", exponent) <= 100:
        raise ValueError(f"The power law's exponent must be in [0, 100], got {exponent}.")
    y, rng = checked(labels, n, seed)
    return _split_by_weight(y, np.arange(1, n + 1) ** -float(exponent), rng)


def _split_by_weight(y: np.ndarray, weight: np.ndarray, rng: np.random.Generator) -> Partition:
    """Assign one random sample to each worker, and split the rest in proportion to `weight`."""
    n = len(weight)
    fractions = weight / weight.sum()
    ends = np.arange(1, n) + np.rint(np.cumsum(fractions)[:-1] * (len(y) - n)).astype(np.int64)
    return Partition(tuple(map(torch.as_tensor, np.split(rng.permutation(len(y)), ends))), torch.from_numpy(y))
