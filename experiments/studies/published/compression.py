"""The compression error E‖C(x) − x‖² / ‖x‖²: closed forms against the mean of many draws on Gaussian vectors."""

import math

import torch
from torch import Tensor

import gossip
from experiments.studies.published.claim import FORMULA, Claim
from gossip import rng

D = 2000


def rows(count: int = 400) -> Tensor:
    """Return `count` copies of one Gaussian vector, so that only the compressor's randomness differs between them."""
    return torch.randn(D, dtype=torch.float64, generator=torch.Generator().manual_seed(0)).expand(count, D).clone()


def lost(compressor: gossip.Compressor, x: Tensor) -> float:
    """Return the compressor's relative squared error ‖C(x) − x‖² / ‖x‖² over all rows of x."""
    dense = compressor(x.clone(), rng.key(0, "published", torch.arange(len(x)))).dense()
    return float((dense - x).square().sum() / x.square().sum())


def ternary(x: Tensor) -> float:
    """Return TernGrad's expected relative squared error on the first row of x: max|x| ‖x‖₁ / ‖x‖₂² − 1."""
    row = x[0].abs()
    return float(row.max() * row.sum() / row.square().sum() - 1)


def signs(x: Tensor) -> float:
    """Return the relative squared error of signs times the mean magnitude, on the first row of x: 1 − ‖x‖₁² / (d ‖x‖₂²)."""
    return float(1 - x[0].abs().sum() ** 2 / (D * x[0].square().sum()))


SOURCES = {  # name: (source, compressor, closed form, within)
    "signs": ("Karimireddy et al. 2019, arXiv 1901.09847", gossip.Sign(), signs(rows(1)), 1e-6),
    "random-1 %": ("Stich et al. 2018, arXiv 1809.07599", gossip.RandK(0.01), 0.99, 2e-3),
    "TernGrad": ("Wen et al. 2017, arXiv 1705.07878", gossip.TernGrad(), ternary(rows(1)), 0.02),
}

CLAIMS: list[Claim] = [
    Claim(
        source,
        f"{name}, d = 2,000, Gaussian",
        "relative squared error",
        value,
        lambda c=c: lost(c, rows()),
        within,
        origin=FORMULA,
    )
    for name, (source, c, value, within) in SOURCES.items()
]
CLAIMS += [
    Claim(
        "Horváth et al. 2019, arXiv 1905.10988",
        "natural compression, worst input 4/3 · 2^k",
        "relative squared error",
        1 / 8,
        lambda: lost(gossip.Natural(), torch.full((400, D), 4 / 3, dtype=torch.float64)),
        0.01,
        origin=FORMULA,
    ),
    Claim(
        "closed form",
        "top-10 % of equal magnitudes",
        "relative squared error",
        0.9,
        lambda: lost(gossip.TopK(0.1), torch.ones(4, D, dtype=torch.float64)),
        origin=FORMULA,
    ),
    Claim(
        "Alistarh et al. 2017, arXiv 1610.02132",
        "QSGD, 1 level, unbiased, d = 2,000",
        "relative squared error",
        float(rows(1).abs().sum() / rows(1).norm()) - 1,
        lambda: lost(gossip.QSGD(1), rows()),
        0.02,
        remark="‖x‖₁/‖x‖₂ − 1, below the bound √d",
        origin=FORMULA,
    ),
    Claim(
        "closed form",
        "top-1 % of Gaussian rows",
        "relative squared error",
        1 - 0.01 - 2 * 2.5758293 * math.exp(-(2.5758293**2) / 2) / math.sqrt(2 * math.pi),
        lambda: lost(gossip.TopK(0.01), torch.randn(400, D, generator=torch.Generator().manual_seed(1))),
        0.005,
        remark="the limit for long rows",
        origin=FORMULA,
    ),
]
