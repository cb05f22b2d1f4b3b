"""Compares the models of a simulation with the iterates of a formula."""

import torch

import gossip
from tests.support.placed import D, N, Problem


def trajectory(algorithm, schedule, rounds=12, problem=None, x0=None, **options) -> torch.Tensor:
    """Simulate an algorithm, and return the models after each round, (rounds, n, d)."""
    problem = problem or Problem.drawn()
    x0 = torch.zeros(D, dtype=torch.float64) if x0 is None else x0
    records = gossip.simulate(problem.gradient, algorithm, schedule, rounds, x0=x0, **options)
    return torch.stack([r.x.clone() for r in records])


def recursion(step, rounds=12, problem=None) -> torch.Tensor:
    """Iterate x_{k+1} = step(k, x_k, g_k) from zero, and return the iterates, (rounds, n, d)."""
    problem = problem or Problem.drawn()
    x = torch.zeros(N, D, dtype=torch.float64)
    iterates = []
    for k in range(rounds):
        x = step(k, x, problem.gradient(x, torch.arange(N), k))
        iterates.append(x)
    return torch.stack(iterates)


def same(a, b) -> bool:
    return torch.allclose(a, b, rtol=0, atol=1e-12)
