"""Random quadratics of RelaySGD (Vogels et al. 2021, arXiv 2110.04175): rounds to an error of 1e-6 by heterogeneity ζ²."""

import warnings
from functools import cache, partial
from itertools import chain
from typing import NamedTuple

import torch
from torch import Tensor

import gossip
import graphs
from experiments.studies.published.claim import CODE, Claim, each
from experiments.studies.published.quadratics import sgd

SOURCE = "RelaySGD, arXiv 2110.04175, figure 7"


class Quadratics(NamedTuple):
    """f(x) = (1/n) Σ_i ‖A_i x − b_i‖²; A (n, d, d), b (n, d, 1); workers step along half of its gradient."""

    A: Tensor
    b: Tensor

    def gradient(self, x: Tensor, workers: Tensor, step: int) -> Tensor:
        """A_iᵀ (A_i x_i − b_i)."""
        return (self.A.mT @ (self.A @ x[..., None] - self.b)).squeeze(-1)

    @property
    def optimum(self) -> Tensor:
        """(d, 1)"""
        return torch.linalg.solve((self.A.mT @ self.A).sum(0), (self.A.mT @ self.b).sum(0))

    def value(self, x: Tensor) -> float:
        """f at x (d, 1)."""
        return float((self.A @ x - self.b).square().sum() / len(self.A))


@cache
def drawn(zeta2: float, n: int, d: int = 10, mu: float = 0.5, r0: float = 1.0, seed: int = 0) -> Quadratics:
    """The paper's construction: singular values from μ to 1, (1/n) Σ ‖∇f_i(x*)‖² = ζ² to 1e-5, x* at distance r0 of 0."""
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
        A = torch.randn(n, d, d, dtype=torch.float64)
        offset = torch.randn(n, d, 1, dtype=torch.float64)
        optimum = torch.randn(d, 1, dtype=torch.float64)
    U, _, V = torch.linalg.svd(A)
    A = U @ torch.linspace(mu, 1, d, dtype=torch.float64).diag() @ V

    def scaled(scale: float) -> Quadratics:
        centred = Quadratics(A, A @ offset * scale)
        return centred._replace(b=centred.b - A @ centred.optimum)

    found, low, high, scale = Quadratics(A, torch.zeros(n, d, 1, dtype=torch.float64)), 0.0, None, 1.0
    while zeta2:
        found = scaled(scale)
        reached = float((A.mT @ found.b).square().sum() / n)
        if abs(reached - zeta2) <= 1e-5:
            break
        low, high = (scale, high) if reached < zeta2 else (low, scale)
        scale = 2 * scale if high is None else (low + high) / 2
    return found._replace(b=found.b + A @ (optimum * r0 / optimum.norm()))


def looked_at(rounds: int, points: int) -> set[int]:
    """The rounds at which the paper looked: up to 1,000, evenly spaced in their logarithm."""
    return set(torch.logspace(0, torch.tensor(float(rounds)).log2().item(), points, base=2).round().int().tolist())


def rounds_to(
    algorithm: gossip.Algorithm, mixing: Tensor | graphs.Topology, problem: Quadratics, most: int, plateau: bool = False
) -> int:
    """The first round looked at with f(x̄) − f* < 1e-6; with `plateau` the last three must also agree to 1e-8."""
    n, d, _ = problem.A.shape
    best, wanted, errors = problem.value(problem.optimum), looked_at(most, 1000), []
    run = gossip.simulate(problem.gradient, algorithm, mixing, most, x0=torch.zeros(d, dtype=torch.float64), force=True)
    with warnings.catch_warnings():  # λ_n = −1/3 on these rings, where D² is on the edge
        warnings.simplefilter("ignore")
        first = next(run)
    for r in chain([first], run):
        if r.round not in wanted:
            continue
        errors.append(problem.value(r.x.mean(0)[:, None]) - best)
        last = torch.tensor(errors[-3:], dtype=torch.float64)
        still = len(last) == 3 and bool((last - last.mean()).abs().max() < 1e-8)
        if (still and last.mean() < 1e-6) if plateau else errors[-1] < 1e-6:
            return r.round
    return most


TUNED = {  # method, graph → ζ² → (rounds, η). The paper's tuner notes half of the η that it ran, but for plain gossip.
    "D-PSGD, ring 32": {0.0: (13, 1.25), 0.1: (1469, 0.0103759765625)},
    "D², ring 32": {0.0: (18, 2 * 0.394287109375), 0.1: (34, 2 * 0.1953125), 10.0: (54, 2 * 0.15625)},
    "gradient tracking, ring 32": {
        0.0: (10, 2 * 0.4345703125),
        0.1: (301, 2 * 0.019330978393554688),
        10.0: (641, 2 * 0.0095367431640625),
    },
    "RelaySGD, path 32": {0.0: (51, 2 * 0.869140625), 0.1: (51, 2 * 0.869140625), 10.0: (54, 2 * 0.8984375)},
}


def algorithm(method: str, eta: float) -> gossip.Algorithm:
    """With a learning rate."""
    made = {"D-PSGD": gossip.DPSGD, "gradient tracking": gossip.GradientTracking, "RelaySGD": gossip.RelaySGD}
    made |= {"all-reduce": gossip.AllReduce, "D²": partial(gossip.ExactDiffusion, lazy=False)}
    return made[method.partition(",")[0]](sgd(eta))


def graph(method: str) -> Tensor | graphs.Topology:
    """The last word names it and its workers; weights of a ring are 1/3."""
    kind, n = method.partition(", ")[2].split()
    return graphs.path(int(n)) if kind == "path" else graphs.metropolis(graphs.ring(int(n)))


def ours(method: str, zeta2: float) -> float:
    """Rounds with the published learning rate."""
    plain, made = method.startswith("D-PSGD"), algorithm(method, TUNED[method][zeta2][1])
    return rounds_to(made, graph(method), drawn(zeta2, 32), 70_000 if plain else 10_000, plateau=plain)


LARGER = {  # figure 2, ζ² = 1, start at distance 100: method, graph and n → (rounds, η)
    "D², ring 6": (19, 2 * 0.56640625),
    "D², ring 12": (46, 2 * 0.18798828125),
    "RelaySGD, path 6": (23, 2 * 0.78125),
    "RelaySGD, path 12": (38, 2 * 0.83984375),
    "gradient tracking, ring 6": (51, 2 * 0.3125),
    "gradient tracking, ring 12": (211, 2 * 0.048828125),
    "all-reduce, ring 6": (9, 2 * 0.78125),
    "all-reduce, ring 12": (7, 2 * 0.78125),
}


def by_size(method: str) -> float:
    """Rounds with the published learning rate on fewer workers."""
    problem = drawn(1.0, int(method.split()[-1]), r0=100.0)
    return rounds_to(algorithm(method, LARGER[method][1]), graph(method), problem, 20_000)


WEIGHTS = {  # appendix, d = 100, μ = 0.01, x* at distance 10: method and neighbours' weight → error at the last look, round 995
    "gradient tracking, weight 0.1": 0.00168282786158969,
    "gradient tracking, weight 0.001": 0.03344400074250542,
    "D², weight 0.001": 0.000566180754674,
}


def by_weight(setting: str) -> float:
    """f(x̄) − f* after 995 rounds with η = 0.1."""
    problem, x0 = drawn(1.0, 32, 100, 0.01, 10.0, 3), torch.zeros(100, dtype=torch.float64)
    third, own = graphs.metropolis(graphs.ring(32)).to_dense(), torch.eye(32, dtype=torch.float64)
    mixing = own + 3 * float(setting.split()[-1]) * (third - own)
    run = gossip.simulate(problem.gradient, algorithm(setting, 0.1), mixing, 995, x0=x0, every=995)
    return problem.value(next(run).x.mean(0)[:, None]) - problem.value(problem.optimum)


CLAIMS: list[Claim] = [
    Claim(SOURCE, f"{method}, ζ² = {zeta2:g}", "rounds to 1e-6", rounds, partial(ours, method, zeta2), origin=CODE)
    for method, points in TUNED.items()
    for zeta2, (rounds, _) in points.items()
]
CLAIMS += [
    Claim(
        "RelaySGD, arXiv 2110.04175, figure 2", method, "rounds to 1e-6", rounds, partial(by_size, method), origin=CODE
    )
    for method, (rounds, _) in LARGER.items()
]
CLAIMS += each(
    "RelaySGD, arXiv 2110.04175, appendix",
    "f(x̄) − f* after 995 rounds",
    WEIGHTS,
    by_weight,
    within=1e-11,
    slow=True,
    origin=CODE,
)
