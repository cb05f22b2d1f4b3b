"""CHOCO-SGD: the spectral gaps in its paper, and the losses of its authors' code on a9a, which is downloaded if you name it.

The gaps are those of table 2 in the ICLR 2020 submission of Koloskova et al., arXiv 1907.09356. The final version may differ.

The losses are not in a paper. They are the output of `convex_code/logistic.py` in epfml/ChocoSGD (3cb976a), the code of Koloskova
et al. 2019, with only the initial model and the choice of samples fixed from outside:

- The first N = 32,553 training rows of a9a, after a stable sort by label, are scaled to norm 1. They have d = 123 features.
- Nine workers on a ring hold consecutive parts. In step t each takes row t of its part, for one epoch in float64.
- The loss is the mean logistic loss plus ‖x‖² / (2N). The step size is 0.1 N / (t + d), and the first model is 0.01 sin k.
- Each γ is the one in the authors' `experiment_epsilon_final.py`. The result is the loss of the final averaged model.

The random compressors use other generators than the authors', so the means of three seeds are compared. Their tolerances were
chosen after those runs.
"""

import math
from functools import partial
from statistics import fmean

import numpy as np
import torch
from torch import Tensor

import gossip
import graphs
from experiments.data.tasks import libsvm
from experiments.data.tasks.beer import A9A, _describe_wrong_size
from experiments.studies.choco_authors import ConvexQSGD
from experiments.studies.published.claim import CODE, PAPER, Claim
from gossip.compress.compressor import Compressor

_WORKERS = 9
_STEPS = 3617  # the rows of each worker
_FEATURES = 123
_SEEDS = range(12000, 12003)
_GAPS = {  # graph → (its constructor, the paper's gap by number of workers)
    "ring": (graphs.ring, {4: 0.67, 16: 0.05, 36: 0.01}),
    "torus": (lambda n: graphs.torus(math.isqrt(n), math.isqrt(n)), {4: 0.67, 16: 0.4, 36: 0.2}),
    "complete": (graphs.complete, {4: 1.0, 16: 1.0, 36: 1.0}),
}


def _compute_gap(name: str, n: int) -> float:
    return gossip.consensus_rate(gossip.DPSGD(), _GAPS[name][0](n)).gap


CLAIMS = [
    Claim(
        "CHOCO-SGD, arXiv 1907.09356, table 2",
        f"{name} {n}",
        "spectral gap",
        gap,
        partial(_compute_gap, name, n),
        within=0.005 / gap,
        remark="two decimals, in the ICLR submission",
        origin=PAPER,
    )
    for name, (_, gaps) in _GAPS.items()
    for n, gap in gaps.items()
]


def _load_samples() -> Tensor:
    """Return the workers' rows of a9a (N, d), each multiplied by its label. Raise `ValueError` if the files are incomplete."""
    paths = A9A.get()
    features, labels, _, test_labels = libsvm.read(*map(str, paths))
    if problem := _describe_wrong_size(paths[0].parent, len(labels), len(test_labels)):
        raise ValueError(problem)
    order = np.argsort(labels, kind="stable")[: _WORKERS * _STEPS]
    rows = features.toarray()[order]
    rows /= np.linalg.norm(rows, axis=1, keepdims=True)
    return torch.from_numpy(rows * labels[order, None])


def _train(samples: Tensor, compressor: Compressor | None, gamma: float | None, seed: int) -> float:
    """Return the final loss of CHOCO-SGD, or of D-PSGD if there is no compressor."""
    count, d = samples.shape
    parts = samples.view(_WORKERS, _STEPS, d)

    def gradient(x: Tensor, workers: Tensor, step: int) -> Tensor:
        batch = parts[workers, step]
        margins = (batch * x).sum(1, keepdim=True)
        return x / count - batch * torch.sigmoid(-margins)

    decay = partial(torch.optim.lr_scheduler.LambdaLR, lr_lambda=lambda step: d / (step + d))
    optimizer = gossip.scheduled(partial(torch.optim.SGD, lr=0.1 * count / d), decay)
    algorithm = gossip.DPSGD(optimizer) if compressor is None else gossip.Choco(optimizer, compressor, gamma)
    start = 0.01 * torch.arange(1, d + 1, dtype=torch.float64).sin()
    # The authors' CHOCO-SGD mixes the public copies from before the step, which is the overlapped order.
    overlap = compressor is not None
    [last] = gossip.simulate(
        gradient, algorithm, graphs.ring(_WORKERS), _STEPS, x0=start, every=_STEPS, overlap=overlap, seed=seed
    )
    model = last.model
    return float(-torch.nn.functional.logsigmoid(samples @ model).mean() + model @ model / (2 * count))


def _list_a9a_claims() -> list[Claim]:
    """Find or download a9a, and return the claims on it. Raise `FileNotFoundError` or `ValueError` if that fails."""
    samples = _load_samples()

    def claim(
        name: str, compressor: Compressor | None, gamma: float | None, losses: list[float], error: float
    ) -> Claim:
        seeds = _SEEDS[: len(losses)]
        return Claim(
            "CHOCO-SGD, epfml/ChocoSGD",
            f"a9a, {name}" + (f", γ = {gamma}" if gamma else ""),
            "loss after one epoch",
            fmean(losses),
            lambda: fmean(_train(samples, compressor, gamma, seed) for seed in seeds),
            within=error / fmean(losses),
            slow=True,
            remark="not in the paper" + (f"; mean of {len(seeds)} seeds" if len(seeds) > 1 else ""),
            origin=CODE,
        )

    qsgd = ConvexQSGD(16, bucket=None, rescaled=True)
    return [
        claim("D-PSGD", None, None, [0.334137345902161], 1e-9),
        claim("top-1", gossip.TopK(1 / _FEATURES), 0.04, [0.371393101927397], 1e-9),
        claim("QSGD with 16 levels", qsgd, 0.34, [0.336395, 0.336396, 0.336395], 1e-5),
        claim("random-1", gossip.RandK(1 / _FEATURES), 0.01, [0.4465, 0.4447, 0.4446], 0.004),
    ]
