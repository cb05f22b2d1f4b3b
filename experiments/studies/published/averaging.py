"""Exact averaging in finitely many rounds, and how fast gossip averages with compressed messages."""

from collections.abc import Callable
from functools import partial

import numpy as np
import torch

import gossip
import graphs
from experiments.studies.published.claim import CODE, FORMULA, SPECIFICATION, Claim, each

BASE = "Takezawa et al. 2023, arXiv 2305.11420"
LENGTHS = {  # rounds until the average is exact: (n, k) → (Base-(k+1), Simple Base-(k+1))
    (6, 1): (4, 5), (12, 1): (5, 7), (17, 1): (9, 9), (24, 1): (6, 9), (48, 1): (7, 11), (100, 1): (11, 13),
    (5, 2): (3, 3), (63, 2): (6, 8), (20, 3): (4, 5), (25, 4): (2, 2), (63, 4): (5, 6),
}  # fmt: skip
OFF = {6: 0.216506, 12: 0.209129, 33: 0.031108}  # ‖W_τ … W_1 − J‖₂ of the one-peer exponential graph


def rounds_to_the_average(schedule: graphs.Schedule, limit: int = 40) -> int:
    """Return the number of rounds after which the schedule has averaged exactly, capped at `limit`."""
    product = torch.eye(schedule.n, dtype=torch.float64)
    for k in range(limit):
        product = schedule(k).to_dense() @ product
        if (product - 1 / schedule.n).abs().max() < 1e-12:
            return k + 1
    return limit


def error_after_a_period(n: int) -> float:
    """Return ‖W_τ … W_1 − J‖₂, the distance of one period of the one-peer exponential graph from exact averaging."""
    schedule = graphs.one_peer_exponential(n)
    product = torch.eye(n, dtype=torch.float64)
    for k in range(schedule.period or 0):
        product = schedule(k).to_dense() @ product
    return float(torch.linalg.matrix_norm(product - 1 / n, 2))


def ceca(n: int) -> float:
    """Return the number of rounds of CECA-2P on n workers, or infinity if their models x are not the exact average afterwards."""
    state = torch.eye(n, dtype=torch.float64).repeat(2, 1)
    matrices = graphs.ceca(n)
    for W in matrices:
        state = W @ state
    return len(matrices) if (state[:n] - 1 / n).abs().max() < 1e-12 else float("inf")


def unit_rows(n: int = 25, d: int = 2000) -> torch.Tensor:
    """Return n Gaussian vectors of d elements from a fixed seed, each scaled to norm 1."""
    x = np.random.default_rng(0).standard_normal((n, d))
    return torch.tensor(x / np.linalg.norm(x, axis=1, keepdims=True))


# setting → (compressor, γ, rounds, final (1/n) Σ ‖x_i − x̄‖², a relative tolerance that allows for random draws)
CHOCO = {
    "no compression": (None, 1.0, 100, 1.18e-3, 0.005),
    "QSGD, 8 bits, γ = 1": (gossip.QSGD(127, rescaled=True), 1.0, 100, 1.18e-3, 0.01),
    "QSGD, 16 levels, γ = 0.34": (gossip.QSGD(16, rescaled=True), 0.34, 400, 2.5e-4, 0.1),
    "top-1 %, γ = 0.046": (gossip.TopK(0.01), 0.046, 800, 0.0188, 0.01),
    "random-1 %, γ = 0.011": (gossip.RandK(0.01), 0.011, 800, 0.160, 0.05),
}


def distance(setting: str) -> float:
    """Return the consensus distance that remains after gossip on a ring of 25 workers, with a setting of `CHOCO`."""
    compressor, gamma, rounds, *_ = CHOCO[setting]
    x = gossip.consensus(unit_rows(), graphs.ring(25), rounds, compressor=compressor, gamma=gamma, force=True)
    assert isinstance(x, torch.Tensor)
    return gossip.consensus_distance(x)


def settings(which: int) -> dict[str, float]:
    """Return the expected rounds to the exact average by setting, for Base-(k+1) (`which=0`) or Simple Base-(k+1) (1)."""
    return {f"{n} workers, at most {k} neighbours": float(lengths[which]) for (n, k), lengths in LENGTHS.items()}


def length(make: Callable[[int, int], graphs.Schedule], setting: str) -> float:
    """Return the rounds that the schedule `make(n, k)` needs to average exactly, with n and k parsed from `setting`."""
    words = setting.split()
    n = int(words[0])
    k = int(words[4])
    return rounds_to_the_average(make(n, k))


CLAIMS: list[Claim] = [
    *each(BASE, "rounds, Base-(k+1)", settings(0), partial(length, graphs.base_graph), origin=CODE),
    *each(BASE, "rounds, Simple Base-(k+1)", settings(1), partial(length, graphs.simple_base_graph), origin=CODE),
    *each(
        "DSGD-CECA, arXiv 2306.00256",
        "rounds",
        {"7 workers": 3.0, "33 workers": 6.0, "100 workers": 7.0},
        lambda k: ceca(int(k.split()[0])),
        origin=FORMULA,
    ),
    *each(
        "Ying et al. 2021, arXiv 2110.13363",
        "error of one-peer exponential after τ rounds",
        {f"{n} workers": v for n, v in OFF.items()},
        lambda k: error_after_a_period(int(k.split()[0])),
        within=1e-4,
        origin=SPECIFICATION,
    ),
]
CLAIMS += [
    Claim(
        "CHOCO-Gossip, arXiv 1902.00340",
        f"ring 25, d = 2,000, {setting}",
        f"distance after {rounds} rounds",
        value,
        partial(distance, setting),
        within,
        origin=SPECIFICATION,
    )
    for setting, (_, _, rounds, value, within) in CHOCO.items()
]
