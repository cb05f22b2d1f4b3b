"""How fast graphs mix: second largest eigenvalue moduli, contractions of random schedules, effective neighbours."""

import math

import torch

import graphs
from experiments.studies.published.claim import CODE, FORMULA, SPECIFICATION, Claim, each

KNOWN = {  # setting → (a topology's mixing matrix, its closed form)
    "ring 16": (lambda: graphs.metropolis(graphs.ring(16)), (1 + 2 * math.cos(math.pi / 8)) / 3),
    "ring 25": (lambda: graphs.metropolis(graphs.ring(25)), (1 + 2 * math.cos(2 * math.pi / 25)) / 3),
    "path 16": (lambda: graphs.metropolis(graphs.path(16)), 1 - 2 / 3 * (1 - math.cos(math.pi / 16))),
    "star 32": (lambda: graphs.metropolis(graphs.star(32)), 1 - 1 / 32),
    "torus 4 × 8": (lambda: graphs.metropolis(graphs.torus(4, 8)), (3 + 2 * math.cos(math.pi / 4)) / 5),
    "hypercube 32": (lambda: graphs.metropolis(graphs.hypercube(5)), 4 / 6),
    "exponential 64": (lambda: graphs.uniform(graphs.exponential(64)), 5 / 7),
    "barbell 2 × 8": (lambda: graphs.metropolis(graphs.barbell(16)), (8 + math.sqrt(64 + 28)) / 18),
    "best constant, ring 16": (
        lambda: graphs.best_constant(graphs.ring(16)),
        (4 - (2 - 2 * math.cos(math.pi / 8))) / (4 + (2 - 2 * math.cos(math.pi / 8))),
    ),
}
FASTEST = {  # Zhao et al. 2022, notebook of BEER, n = 40
    "fastest weights, ring 40": (lambda: graphs.ring(40), 0.98776367),
    "fastest weights, star 40": (lambda: graphs.star(40), 0.95121969),
    "fastest weights, grid 8 × 5": (lambda: graphs.grid(8, 5), 0.93743540),
}
NEIGHBOURS = {  # Vogels et al. 2022, γ = 0.95, n = 32
    "ring 32": (lambda: graphs.metropolis(graphs.ring(32)), 8.7814),
    "torus 4 × 8": (lambda: graphs.metropolis(graphs.torus(4, 8)), 20.5018),
    "star 32": (lambda: graphs.metropolis(graphs.star(32)), 2.2889),
}
EPIDEMIC = {"16 workers, 2 messages": (16, 2), "32 workers, 7 messages": (32, 7)}
MATCHA = {"ring 8, budget 0.5": (0.5, 0.783905), "ring 8, budget 0.25": (0.25, 0.91105)}


def epidemic(setting: str, rounds: int = 1000) -> float:
    """Estimate the contraction of Epidemic Learning: the mean of ‖W x − x̄‖² / ‖x − x̄‖² over random rounds and random x."""
    n, s = EPIDEMIC[setting]
    schedule = graphs.epidemic(n, s)
    generator = torch.Generator().manual_seed(0)
    ratios = []
    for k in range(rounds):
        x = torch.randn(n, 8, dtype=torch.float64, generator=generator)
        x -= x.mean(0)
        mixed = schedule(k).to_dense() @ x
        ratios.append(float(mixed.sub(mixed.mean(0)).square().sum() / x.square().sum()))
    return sum(ratios) / rounds


CLAIMS: list[Claim] = [
    *each(
        "closed form",
        "|λ₂|",
        {k: v for k, (_, v) in KNOWN.items()},
        lambda k: graphs.slem(KNOWN[k][0]()),
        origin=FORMULA,
    ),
    *each(
        "BEER, arXiv 2201.13320 (notebook)",
        "|λ₂|",
        {k: v for k, (_, v) in FASTEST.items()},
        lambda k: graphs.slem(graphs.fdla(FASTEST[k][0]())),
        within=1e-4,
        origin=CODE,
    ),
    *each(
        "Vogels et al. 2022, arXiv 2206.03093",
        "effective neighbours, γ = 0.95",
        {k: v for k, (_, v) in NEIGHBOURS.items()},
        lambda k: graphs.effective_neighbours(NEIGHBOURS[k][0](), 0.95),
        within=1e-4,
        origin=CODE,
    ),
    *each(
        "MATCHA, arXiv 1905.09435",
        "contraction ρ",
        {k: v for k, (_, v) in MATCHA.items()},
        lambda k: graphs.matcha_plan(graphs.ring(8), MATCHA[k][0]).rho,
        within=1e-4,
        origin=SPECIFICATION,
    ),
    *each(
        "Epidemic Learning, arXiv 2310.01972",
        "E‖x − x̄‖² shrinks by",
        {k: (1 - s / (n - 1)) / (s + 1) for k, (n, s) in EPIDEMIC.items()},
        epidemic,
        within=0.02,
        origin=FORMULA,
    ),
    Claim(
        "EquiTopo, arXiv 2210.07881",
        "exponential 300",
        "|λ₂|",
        0.8,
        lambda: graphs.slem(graphs.uniform(graphs.exponential(300))),
        origin=FORMULA,
    ),
    *each(
        "EquiTopo, arXiv 2210.07881",
        "|λ₂|",
        {"U-EquiStatic 300, 9 offsets": 0.634469192, "D-EquiStatic 300, 9 offsets": 0.708908870},
        lambda k: graphs.slem(graphs.equistatic_weights(300, 0, directed=k.startswith("D"))),
        within=1e-8,
        origin=CODE,
    ),
]
