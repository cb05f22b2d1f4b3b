"""The two tasks of the BEER paper (Zhao et al. 2022, arXiv 2201.13320), as its authors' notebook in liboyue/beer defines them."""

import logging
import math
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from experiments.data.files.download import Source
from experiments.data.supervised.task import Supervised
from experiments.data.tasks import fashion, libsvm

log = logging.getLogger(__name__)

A9A = Source(
    "a9a",
    ("https://www.csie.ntu.edu.tw/~cjlin/libsvmtools/datasets/binary/",),
    {"a9a": "fb3596510d780aaf76a06dc721d49662", "a9a.t": "f0bb16cf1ee3e80ff560e9d132ee647e"},
    ("a9a", "a9a.t"),
    suffixes=("", ".xz", ".bz2", ".gz"),
)
A9A_SAMPLES = 32_560  # of 32,561: a multiple of the paper's ten workers
PENALTY = 0.05
_A9A_ROWS = (32_561, 16_281)  # of the training and the test file


class PenalizedLogistic(nn.Module):
    """Logistic regression with the nonconvex penalty 0.05 Σ w² / (1 + w²). The weights w start uniform in [0, 1).

    The model takes `features` (b, d) and `labels` (b,) of 0 or 1. It returns the logits (b, 2) and also the loss, because a
    task's loss function cannot see the weights.

    >>> PenalizedLogistic(3)(torch.ones(5, 3), torch.ones(5))["logits"].shape
    torch.Size([5, 2])
    """

    def __init__(self, inputs: int) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.rand(inputs))

    def forward(self, features: Tensor, labels: Tensor) -> dict[str, Tensor]:
        scores = features @ self.weight
        squares = self.weight.square()
        logistic = (nn.functional.softplus(scores) - labels * scores).mean()
        logits = torch.stack([torch.zeros_like(scores), scores], -1)
        return {"logits": logits, "loss": logistic + PENALTY * (squares / (1 + squares)).sum()}


def beer_a9a(path: str | None = None, **run: Any) -> Supervised:
    """Create the task of `PenalizedLogistic` on a9a. `run` has the options of `Supervised`.

    a9a is the Adult data set (Becker and Kohavi 1996) in Platt's 123 binary features, from the LIBSVM collection. A constant 1 is
    appended to the features. They are divided by ‖X‖₂ / (2 √N), with the spectral norm of the training matrix X (N, 124), which
    makes the logistic loss 1-smooth.
    """
    paths = A9A.get(path)
    x, y, test_x, test_y = libsvm.read(*map(str, paths))
    if problem := _describe_wrong_size(paths[0].parent, len(y), len(test_y)):
        log.warning(problem, extra={"caveat": "the data are not those of the paper"})
    x, test_x = (np.c_[part.toarray(), np.ones(part.shape[0])] for part in (x[:A9A_SAMPLES], test_x))
    divisor = math.sqrt(np.linalg.eigvalsh(x.T @ x)[-1] / (4 * len(x)))
    train = {"features": x / divisor, "labels": (y[:A9A_SAMPLES] > 0).astype(np.int64)}
    test = {"features": test_x / divisor, "labels": (test_y > 0).astype(np.int64)}
    return Supervised(partial(PenalizedLogistic, x.shape[1]), train, test, **run)


def _describe_wrong_size(folder: Path, train_rows: int, test_rows: int) -> str | None:
    """Return a warning if these are not a9a's numbers of rows. Files that a user has put in place have passed no checksum."""
    if (train_rows, test_rows) == _A9A_ROWS:
        return None
    return (
        f"a9a has {_A9A_ROWS[0]:,} training and {_A9A_ROWS[1]:,} test rows, but the files in {folder} have {train_rows:,} and "
        f"{test_rows:,}. If a download was interrupted, delete them and fetch them again."
    )


def beer_mnist(path: str | None = None, **run: Any) -> Supervised:
    """Create the task of a 784–32–10 sigmoid network on MNIST. `run` has the options of `Supervised`.

    The pixels stay in 0 to 255, as in the authors' runs. All parameters start normal, with a standard deviation of 0.1.
    """
    train, test = fashion.load(path, fashion.MNIST)
    return Supervised(_build_sigmoid_network, train, test, **run)


def _build_sigmoid_network() -> nn.Module:
    network = nn.Sequential(nn.Linear(784, 32), nn.Sigmoid(), nn.Linear(32, 10))
    for parameter in network.parameters():
        nn.init.normal_(parameter, std=0.1)
    return network
