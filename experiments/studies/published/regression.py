"""Logistic regression on digits, split over a ring of 9 by label: full gradients, f(x̄) − f* after some rounds.

Samples have unit norm, y = 1 for the digits 5 to 9, and f_i(x) = mean log(1 + exp(−y aᵀx)) + ‖x‖²/(2 m). The reference values
come from an independent implementation in NumPy.
"""

from functools import cache, partial
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn import functional

import gossip
import graphs
from experiments.studies.published.claim import SPECIFICATION, Claim, each
from experiments.studies.published.quadratics import _select_rows, sgd
from gossip import rng

WORKERS = 9
OPTIMUM = 0.41145583490230064  # the minimum of the mean of the nine local losses
POOLED = 0.4116724563226499  # the minimum of the loss over all samples together


class Digits(NamedTuple):
    """The logistic regression problem, split over nine workers.

    Attributes:
        a: (9, 205, 64), the samples multiplied by their labels ±1.
        weight: (9, 205), 1 over the worker's number of samples, and 0 for padding.
        m: the total number of samples.
    """

    a: Tensor
    weight: Tensor
    m: int

    def gradient(self, x: Tensor, workers: Tensor, step: int) -> Tensor:
        """Return each worker's full-batch gradient, shape (9, 64)."""
        rows = _select_rows(workers)
        a = self.a[rows]
        residuals = torch.sigmoid(-(a @ x[..., None]).squeeze(-1)) * self.weight[rows]
        return x / self.m - (residuals[:, None] @ a).squeeze(1)

    def loss(self, x: Tensor) -> float:
        """Return the mean of the workers' losses at x of shape (64,)."""
        local_losses = (functional.softplus(-(self.a @ x)) * self.weight).sum(1)
        return float(local_losses.mean() + x.square().sum() / (2 * self.m))


@cache
def digits() -> Digits:
    """Load digits, sort the samples by their binary label, and split them over nine workers. The last gets a few more."""
    from sklearn.datasets import load_digits

    data, target = load_digits(return_X_y=True)
    y = 1 - 2 * (torch.tensor(target) < 5).double()
    order = y.argsort(stable=True)
    a = functional.normalize(torch.tensor(data).double()[order]) * y[order, None]
    size = len(a) // WORKERS
    parts = [a[i * size : (i + 1) * size if i < WORKERS - 1 else len(a)] for i in range(WORKERS)]
    weight = [torch.full((len(p),), 1 / len(p), dtype=torch.float64) for p in parts]
    pad = partial(torch.nn.utils.rnn.pad_sequence, batch_first=True)
    return Digits(pad(parts), pad(weight), len(a))


def suboptimality(algorithm: gossip.Algorithm, overlap: bool, rounds: int) -> float:
    """Return f(x̄) − f* after `rounds` rounds with full gradients, starting from x = 0."""
    task = digits()
    x0 = torch.zeros(64, dtype=torch.float64)
    run = gossip.simulate(task.gradient, algorithm, graphs.ring(WORKERS), rounds, x0=x0, every=rounds, overlap=overlap)
    return task.loss(list(run)[-1].x.mean(0)) - OPTIMUM


KNOWN = {  # method → (algorithm, overlapped, {rounds: f(x̄) − f*})
    "D-PSGD, overlapped": (gossip.DPSGD(sgd(2.0)), True, {1000: 2.7902e-2, 5000: 1.9995e-2}),
    "D-PSGD": (gossip.DPSGD(sgd(2.0)), False, {1000: 2.2518e-2, 5000: 1.5646e-2}),
    "D²": (gossip.ExactDiffusion(sgd(2.0), lazy=False), False, {1000: 8.1105e-4, 5000: 2.3003e-9}),
    "exact diffusion": (gossip.ExactDiffusion(sgd(2.0)), False, {1000: 8.1183e-4, 5000: 2.3025e-9}),
    "Aug-DGM": (gossip.AugDGM(sgd(2.0)), False, {1000: 8.2036e-4, 5000: 2.3206e-9}),
}

CLAIMS: list[Claim] = [
    Claim(
        "reference implementation in NumPy",
        f"digits by label, ring 9, η = 2, {method}",
        f"f(x̄) − f* after {rounds:,} rounds",
        value,
        partial(suboptimality, algorithm, overlap, rounds),
        0.01 if method == "Aug-DGM" else 1e-4,
        slow=rounds > 1000,
        remark="here the first tracked gradients are mixed too" if method == "Aug-DGM" else "",
        origin=SPECIFICATION,
    )
    for method, (algorithm, overlap, values) in KNOWN.items()
    for rounds, value in values.items()
]


def stochastic(setting: str, seeds: int = 5) -> float:
    """Return f(x̄) − f* after ten epochs with batch size 1 and η_t = 0.3 m/(t + 64), as a mean over seeds."""
    task = digits()
    size = digits().m // WORKERS
    samples = torch.cat([task.a[i][task.weight[i] > 0] for i in range(WORKERS)])
    factories = {"D-PSGD": gossip.DPSGD, "top-6": partial(gossip.Choco, compressor=gossip.TopK(6 / 64), gamma=0.4)}
    errors = []
    for seed in range(seeds):
        shuffled = torch.randperm(task.m, generator=torch.Generator().manual_seed(seed))
        ordered = samples[shuffled] if "shuffled" in setting else samples
        parts = ordered[: size * WORKERS].view(WORKERS, size, -1)

        def gradient(x: Tensor, workers: Tensor, step: int, parts: Tensor = parts, seed: int = seed) -> Tensor:
            indices = (rng.uniform(rng.key(seed, "sample", step, workers), 1)[:, 0] * size).long()
            a = parts[workers, indices]
            return x / task.m - a * torch.sigmoid(-(a * x).sum(1, keepdim=True))

        decay = partial(torch.optim.lr_scheduler.LambdaLR, lr_lambda=lambda t: 0.3 * task.m / (t + 64))
        method = factories["top-6" if "top-6" in setting else "D-PSGD"](gossip.scheduled(sgd(1.0), decay))
        x0 = torch.zeros(64, dtype=torch.float64)
        rounds = 10 * size
        x = next(gossip.simulate(gradient, method, graphs.ring(WORKERS), rounds, x0=x0, every=rounds)).x.mean(0)
        errors.append(float(functional.softplus(-(samples @ x)).mean() + x.square().sum() / (2 * task.m)) - POOLED)
    return sum(errors) / len(errors)


CLAIMS += each(
    "reference implementation in NumPy",
    "f(x̄) − f* after 10 epochs, one sample a step",
    {
        "digits shuffled, ring 9, D-PSGD": 2.07e-3,
        "digits by label, ring 9, D-PSGD": 1.07e-2,
        "digits by label, ring 9, CHOCO top-6 of 64": 2.63e-2,
    },
    stochastic,
    within=0.25,
    slow=True,
    remark="random samples; the reference varies by 15 % between seeds",
    origin=SPECIFICATION,
)
