"""Robust aggregation rules against independent computations: on five points in the plane, and on a graph with a bridge."""

from functools import partial

import torch

import gossip
import graphs
from experiments.studies.published.claim import SPECIFICATION, Claim, each
from gossip import attacks

POINTS = torch.tensor([[0, 0], [1, 0], [0, 2], [-3, 0], [8, 6]], dtype=torch.float64)
RULES = {  # rule → the second coordinate of worker 0 after a round, all weights 1/5, one attacker
    "mean": 1.6,
    "clip_second": 0.76,
    "clip_plus": 0.64,
    "trimmed_mean": 2 / 3,
    "geometric_median": 0.4504872200,
    "nearest": 0.5,
    "ios": 0.5,
}

BRIDGE = {  # rule, weight of the bridge, of an attacker, ε → mean square distance from 100 after 100 rounds
    ("mean", 0.19, 0.1, 0.05): 1.25116e-9,
    ("mean", 0.19, 0.1, 1.0): 10_000.0,
    ("clip_he", 0.19, 0.1, 0.05): 1693.27,
    ("clip_plus", 0.19, 0.1, 0.05): 10_000.0,
    ("gts", 0.19, 0.1, 0.05): 0.00276276,
    ("gts", 0.08, 0.2, 0.05): 13822.2,
    ("gts", 0.267, 0.05, 0.05): 7.919e-11,
    ("clip_he", 0.267, 0.05, 0.05): 2.146e-12,
    ("median", 0.19, 0.1, 0.05): 10_000.0,
    ("trimmed_mean", 0.19, 0.1, 0.05): 10_000.0,
    ("gts", 0.08, 0.2, 1.0): 3.452e7,
}


def across(rule: str, bridge: float, attacker: float, epsilon: float) -> float:
    """Return the honest workers' mean squared distance from their initial average, after 100 rounds under attack.

    Two pairs of workers start at 0 and at 200, and are joined by an edge of weight `bridge`. At each end of that edge, a
    dissensus attacker with the edge weight `attacker` pulls the pairs apart.
    """
    W = torch.zeros(6, 6, dtype=torch.float64)
    for i, j, weight in ((0, 1, 1 / 3), (1, 2, bridge), (2, 3, 1 / 3), (1, 4, attacker), (2, 5, attacker)):
        W[i, j] = W[j, i] = weight
    W += torch.diag(1 - W.sum(1))
    at_risk = (0, 1, 1, 0, 0, 0)
    algorithm = gossip.RobustGossip(rule=rule, byzantine=at_risk, weight=[attacker * f for f in at_risk])
    x0 = torch.tensor([0, 0, 200, 200, 0, 0], dtype=torch.float64)[:, None]
    attack = attacks.Dissensus((4, 5), epsilon)
    run = gossip.simulate(lambda x, *_: torch.zeros_like(x), algorithm, W, 100, x0=x0, every=100, attack=attack)
    return float((next(run).x[:4] - 100).square().mean())


def after_a_round(algorithm: gossip.Algorithm) -> float:
    """Return the second coordinate of worker 0 after five workers have aggregated `POINTS` for one round."""
    run = gossip.simulate(lambda x, *_: torch.zeros_like(x), algorithm, graphs.complete(5), 1, x0=POINTS)
    return float(next(run).x[0, 1])


CLAIMS: list[Claim] = [
    *each(
        "Gaucher et al. 2025, arXiv 2410.10418",
        "x₂ of worker 0 after a round",
        {f"{rule}, one attacker among 5": value for rule, value in RULES.items()},
        lambda setting: after_a_round(gossip.RobustGossip(rule=setting.split(",")[0])),
        origin=SPECIFICATION,
    ),
    Claim(
        "Allouah et al. 2023, arXiv 2302.01772",
        "nearest-neighbour mixing, then the mean",
        "x₂ of worker 0 after a round",
        0.8,
        lambda: after_a_round(gossip.RobustGossip(rule="mean", premix=True)),
        origin=SPECIFICATION,
    ),
    Claim(
        "He et al. 2022, arXiv 2202.01545",
        "clipped gossip, radius 1, one attacker among 5",
        "x₂ of worker 0 after a round",
        0.32,
        lambda: after_a_round(gossip.ClippedGossip(tau=1.0)),
        origin=SPECIFICATION,
    ),
    *(
        Claim(
            "Gaucher et al. 2025, arXiv 2410.10418",
            f"bridge of {bridge:g} between two pairs, attackers {weight:g}, ε = {epsilon:g}, {rule}",
            "mean square distance after 100 rounds",
            value,
            partial(across, rule, bridge, weight, epsilon),
            1e-3,
            origin=SPECIFICATION,
        )
        for (rule, bridge, weight, epsilon), value in BRIDGE.items()
    ),
]
