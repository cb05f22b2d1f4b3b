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
from experiments.studies.published.quadratics import _select_rows, sgd

SOURCE = "RelaySGD, arXiv 2110.04175, figure 7"


class Quadratics(NamedTuple):
    """The least-squares problem f(x) = (1/n) Σ_i ‖A_i x − b_i‖², with A of shape (n, d, d) and b of shape (n, d, 1)."""

    A: Tensor
    b: Tensor

    def gradient(self, x: Tensor, workers: Tensor, step: int) -> Tensor:
        """Return each worker's step direction A_iᵀ (A_i x_i − b_i), which is half the gradient of its term of f."""
        rows = _select_rows(workers)
        A = self.A[rows]
        return (A.mT @ (A @ x[..., None] - self.b[rows])).squeeze(-1)

    @property
    def optimum(self) -> Tensor:
        """The minimizer of f, shape (d, 1)."""
        return torch.linalg.solve((self.A.mT @ self.A).sum(0), (self.A.mT @ self.b).sum(0))

    def value(self, x: Tensor) -> float:
        """Evaluate the objective f at x of shape (d, 1)."""
        return float((self.A @ x - self.b).square().sum() / len(self.A))


@cache
def drawn(zeta2: float, n: int, d: int = 10, mu: float = 0.5, r0: float = 1.0, seed: int = 0) -> Quadratics:
    """Generate the paper's random quadratic problem for n workers, with heterogeneity ζ² = `zeta2`.

    The singular values range from μ to 1, (1/n) Σ ‖∇f_i(x*)‖² equals ζ² to within 1e-5, and ‖x*‖ = r0.
    """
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

    problem = Quadratics(A, torch.zeros(n, d, 1, dtype=torch.float64))
    low = 0.0
    high = None
    scale = 1.0
    while zeta2:
        problem = scaled(scale)
        heterogeneity = float((A.mT @ problem.b).square().sum() / n)
        if abs(heterogeneity - zeta2) <= 1e-5:
            break
        if heterogeneity < zeta2:
            low = scale
        else:
            high = scale
        scale = 2 * scale if high is None else (low + high) / 2
    return problem._replace(b=problem.b + A @ (optimum * r0 / optimum.norm()))


def looked_at(rounds: int, points: int) -> set[int]:
    """Return the rounds at which the paper evaluates: up to `points` log-spaced rounds from 1 to `rounds`."""
    return set(torch.logspace(0, torch.tensor(float(rounds)).log2().item(), points, base=2).round().int().tolist())


def rounds_to(
    algorithm: gossip.Algorithm, mixing: Tensor | graphs.Topology, problem: Quadratics, most: int, plateau: bool = False
) -> int:
    """Return the first evaluated round with f(x̄) − f* < 1e-6, or the limit `most` if there is none.

    With `plateau`, the mean of the last three errors must be below 1e-6, and all three must be within 1e-8 of it.
    """
    n, d, _ = problem.A.shape
    minimum = problem.value(problem.optimum)
    evaluated_rounds = looked_at(most, 1000)
    errors = []
    run = gossip.simulate(problem.gradient, algorithm, mixing, most, x0=torch.zeros(d, dtype=torch.float64), force=True)
    with warnings.catch_warnings():  # λ_n = −1/3 on these rings, which is the stability limit of D²
        warnings.simplefilter("ignore")
        first = next(run)
    for record in chain([first], run):
        if record.round not in evaluated_rounds:
            continue
        errors.append(problem.value(record.x.mean(0)[:, None]) - minimum)
        if plateau:
            last = torch.tensor(errors[-3:], dtype=torch.float64)
            is_flat = len(last) == 3 and bool((last - last.mean()).abs().max() < 1e-8)
            converged = is_flat and last.mean() < 1e-6
        else:
            converged = errors[-1] < 1e-6
        if converged:
            return record.round
    return most


# "method, graph" → ζ² → (rounds, η). The paper's tuner logs half of the η that it used, except for plain gossip.
TUNED = {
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
    """Build the algorithm named in a label such as "D², ring 32", with learning rate `eta`."""
    factories = {"D-PSGD": gossip.DPSGD, "gradient tracking": gossip.GradientTracking, "RelaySGD": gossip.RelaySGD}
    factories |= {"all-reduce": gossip.AllReduce, "D²": partial(gossip.ExactDiffusion, lazy=False)}
    return factories[method.partition(",")[0]](sgd(eta))


def graph(method: str) -> Tensor | graphs.Topology:
    """Build the graph named in a label such as "D², ring 32". A ring has weights of 1/3."""
    kind, n = method.partition(", ")[2].split()
    return graphs.path(int(n)) if kind == "path" else graphs.metropolis(graphs.ring(int(n)))


def ours(method: str, zeta2: float) -> float:
    """Return the rounds that a method needs for an error of 1e-6 on 32 workers, with the published learning rate."""
    is_dpsgd = method.startswith("D-PSGD")
    _, eta = TUNED[method][zeta2]
    max_rounds = 70_000 if is_dpsgd else 10_000
    return rounds_to(algorithm(method, eta), graph(method), drawn(zeta2, 32), max_rounds, plateau=is_dpsgd)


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
    """Return the rounds that a method needs for an error of 1e-6 on 6 or 12 workers, with the published learning rate."""
    problem = drawn(1.0, int(method.split()[-1]), r0=100.0)
    return rounds_to(algorithm(method, LARGER[method][1]), graph(method), problem, 20_000)


# appendix, d = 100, μ = 0.01, x* at distance 10: method and neighbours' weight → error at the last evaluation, round 995
WEIGHTS = {
    "gradient tracking, weight 0.1": 0.00168282786158969,
    "gradient tracking, weight 0.001": 0.03344400074250542,
    "D², weight 0.001": 0.000566180754674,
}


def by_weight(setting: str) -> float:
    """Return f(x̄) − f* after 995 rounds with η = 0.1, on a ring with the edge weight that `setting` names."""
    problem = drawn(1.0, 32, 100, 0.01, 10.0, 3)
    x0 = torch.zeros(100, dtype=torch.float64)
    ring = graphs.metropolis(graphs.ring(32)).to_dense()
    identity = torch.eye(32, dtype=torch.float64)
    mixing = identity + 3 * float(setting.split()[-1]) * (ring - identity)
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
