"""Differential privacy against closed forms, and the variance of correlated noise that remains after an exchange."""

import torch

import gossip
import graphs
from experiments.studies.published.claim import FORMULA, Claim, each
from experiments.studies.published.quadratics import sgd
from gossip import privacy


def correlated(exchanged: bool) -> float:
    """Return the variance of DECOR's correlated noise after one step on a ring of 8, before or after the exchange.

    The gradients are zero, so it is the variance of a worker's coordinate.
    """
    algorithm = gossip.Decor(sgd(1.0), clip=1.0, sigma=0.0, correlated=1.0)
    net = gossip.Network(graphs.as_schedule(graphs.ring(8)))
    state = algorithm.compute(algorithm.init(torch.zeros(8, 100_000, dtype=torch.float64), net), torch.zeros_like)
    if exchanged:
        state = algorithm.communicate(state, net)
    return float(state.x.var())


CLAIMS: list[Claim] = [
    *each(
        "Rényi accountant of the Gaussian mechanism",
        "ε at δ = 1e−5",
        {"σ = 10, 100 steps": 5.298525912, "σ = 4, 10 steps": 4.106067823},
        lambda k: privacy.epsilon_renyi(float(k.split()[2][:-1]), int(k.split()[3]), sensitivity=1),
        within=1e-9,
        origin=FORMULA,
    ),
    *each(
        "Muffliato, arXiv 2206.05091",
        "what a worker learns of another, α = 2",
        {"ring 8, 5 rounds, distance 1": 1.0, "ring 8, 5 rounds, distance 3": 1.0},
        lambda k: float(privacy.pairwise_loss(graphs.ring(8), 5)[0, int(k.split()[-1])]),
        within=1e-9,
        origin=FORMULA,
    ),
    *each(
        "DECOR, arXiv 2405.01031",
        "variance of correlated noise",
        {"ring 8, before the exchange": 2.0, "ring 8, after it": 2 / 9},
        lambda k: correlated("after" in k),
        within=0.01,
        origin=FORMULA,
    ),
]
