"""Quadratics f_i(x) = h_i (x − b_i)² / 2, on which limits, rates and noise floors are known in closed form."""

from collections.abc import Callable, Sequence
from functools import partial

import torch
from torch import Tensor

import gossip
import graphs
from experiments.studies.published.claim import FORMULA, SPECIFICATION, Claim, each

RING = graphs.metropolis(graphs.ring(16))
Make = Callable[[gossip.OptimizerFactory], gossip.Algorithm]


def sgd(lr: float) -> gossip.OptimizerFactory:
    """Return a factory for plain SGD with learning rate `lr`."""
    return partial(torch.optim.SGD, lr=lr)


def _select_rows(workers: object) -> Tensor | slice:
    """Return an index for the workers' data. A placeholder, such as None, stands for all workers."""
    return workers if isinstance(workers, Tensor) else slice(None)


def stability_limit(
    make: Make, W: Tensor = RING, *, overlap: bool = False, top: float = 4.0, rounds: int = 3000
) -> float:
    """Find by bisection the largest η h at which the algorithm does not diverge, with b = 0 and a random start."""
    x0 = torch.randn(len(W), 4, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    low, high = 0.0, top
    while high - low > 2e-3 * high:
        eta = (low + high) / 2
        run = gossip.simulate(lambda x, *_: x, make(sgd(eta)), W, rounds, x0=x0, every=100, overlap=overlap)
        diverged = any(not float(r.x.abs().max()) < 100 for r in run)
        if diverged:
            high = eta
        else:
            low = eta
    return low


def noise_floor(overlap: bool, rounds: int = 3000) -> float:
    """Measure the stationary variance of a worker's coordinate under D-PSGD, with η = 0.1 and gradient noise of variance 1."""
    generator = torch.Generator().manual_seed(0)
    variances = []

    def gradient(x: Tensor, workers: Tensor, step: int) -> Tensor:
        return x + torch.randn(x.shape, dtype=x.dtype, generator=generator)

    x0 = torch.zeros(2000, dtype=torch.float64)
    for record in gossip.simulate(gradient, gossip.DPSGD(sgd(0.1)), RING, rounds, x0=x0, every=20, overlap=overlap):
        if record.round > 200:
            variances.append(float(record.x.square().mean()))
    return sum(variances) / len(variances)


def end(
    algorithm: gossip.Algorithm,
    topology: graphs.Topology,
    h: Sequence[float],
    b: Sequence[float],
    rounds: int,
    *,
    local_steps: int = 1,
    start: float = 0.0,
) -> Tensor:
    """Return the workers' models, shape (n, 1), after `rounds` rounds on quadratics with curvatures `h` and optima `b`."""
    curvature, optimum = (torch.tensor(values, dtype=torch.float64)[:, None] for values in (h, b))
    x0 = torch.tensor([start], dtype=torch.float64)
    options = {"x0": x0, "every": rounds, "local_steps": local_steps}
    *_, last = gossip.simulate(lambda x, i, _: curvature[i] * (x - optimum[i]), algorithm, topology, rounds, **options)
    return last.x


def two_workers(algorithm: gossip.Algorithm, local_steps: int, rounds: int, start: float = 0.0) -> float:
    """Train two workers whose optima and curvatures differ, and return the final model of worker 0."""
    return float(end(algorithm, graphs.complete(2), [1, 3], [1, -1], rounds, local_steps=local_steps, start=start)[0])


def local_exact_diffusion() -> Tensor:
    """Return the models after ten rounds of exact diffusion with five local steps on a ring of 8.

    The problem has h = (1, 2, 3, 1, 2, 3, 1, 2) and b_i = i, so its optimum is 3.6.
    """
    h = [1, 2, 3, 1, 2, 3, 1, 2]
    b = list(range(8))
    return end(gossip.ExactDiffusion(sgd(0.05)), graphs.ring(8), h, b, 10, local_steps=5)


LIMITS = {  # method on a ring of 16 → (algorithm, overlapped, limit of η h)
    "D-PSGD, overlapped (the original order)": (gossip.DPSGD, True, 2 / 3),
    "D-PSGD, adapt then combine": (gossip.DPSGD, False, 2.0),
    "gradient tracking, DIGing": (gossip.DIGing, False, 2 / 9),
    "gradient tracking, Aug-DGM": (gossip.AugDGM, False, 2.0),
    "EXTRA": (gossip.EXTRA, False, 1.0),
    "exact diffusion": (gossip.ExactDiffusion, False, 2.0),
}


def limit(setting: str) -> float:
    """Find by simulation the largest stable η h of the method that `setting` names."""
    make, overlap, _ = LIMITS[setting.removeprefix("ring 16, ")]
    return stability_limit(make, overlap=overlap)


def local_sgd_limit(steps: int, eta: float = 0.1) -> float:
    """Return the closed-form limit of local SGD on two workers: Σ a_i b_i / Σ a_i with a_i = 1 − (1 − η h_i)^steps."""
    a = [1 - (1 - eta * h) ** steps for h in (1, 3)]
    return (a[0] - a[1]) / sum(a)


CLAIMS: list[Claim] = [
    *each(
        "closed form",
        "stable for η h below",
        {f"ring 16, {method}": value for method, (*_, value) in LIMITS.items()},
        limit,
        within=0.01,
        origin=FORMULA,
    ),
    *each(
        "Alghunaim 2023, arXiv 2302.00620",
        "distance to the optimum after 10 rounds",
        {"ring 8, local exact diffusion, 5 local steps": 0.5252566601},
        lambda _: float((local_exact_diffusion() - 3.6).abs().max()),
        within=1e-8,
        origin=SPECIFICATION,
    ),
    *each(
        "Lin et al. 2021, arXiv 2102.04761",
        "x after 5 rounds, η = 0.05",
        {"QG-DSGDm on one worker, f = x²/2": 3.66818941},
        lambda _: float(end(gossip.QGDSGDm(sgd(0.05)), graphs.complete(1), [1], [0], 5, start=5.0)),
        within=1e-8,
        origin=SPECIFICATION,
    ),
    *each(
        "closed form",
        "variance of a worker, η = 0.1",
        {"ring 16, D-PSGD": 0.010131, "ring 16, D-PSGD overlapped": 0.018030},
        lambda setting: noise_floor("overlapped" in setting),
        within=0.01,
        origin=FORMULA,
    ),
    *each(
        "closed form",
        "limit of local SGD, h = (1, 3), b = (1, −1)",
        {f"{tau} local steps": local_sgd_limit(tau) for tau in (1, 2, 5, 20)},
        lambda setting: two_workers(gossip.DPSGD(sgd(0.1)), int(setting.split()[0]), 400),
        origin=FORMULA,
    ),
    *each(
        "DiLoCo, arXiv 2311.08105",
        "φ, h = (1, 3), b = (1, −1), φ₀ = 5, 5 local steps",
        {"1 round": 0.5913027, "2 rounds": -2.0572583079, "3 rounds": -2.6591939342, "10 rounds": -0.3368714125},
        lambda setting: two_workers(gossip.DiLoCo(sgd(0.1)), 5, int(setting.split()[0]), 5.0),
        within=1e-6,
        origin=SPECIFICATION,
    ),
]
