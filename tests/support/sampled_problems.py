"""A least-squares `gossip.Problem` with minibatches and a start for each worker, in several forms, and its twin in NumPy.

The command reads this file too, as `task=FILE.py:NAME`.
"""

import numpy as np
import torch

import gossip

N, M, D = 4, 6, 3
SEED = 3
RANDOM = np.random.default_rng(0)
FEATURES, TARGETS, STARTS = RANDOM.normal(size=(N, M, D)), RANDOM.normal(size=(N, M)), RANDOM.normal(size=(N, D))
A, B = torch.from_numpy(FEATURES), torch.from_numpy(TARGETS)
UNEQUAL = [6, 3, 5, 2]
RING = (np.eye(N) + np.roll(np.eye(N), 1, 0) + np.roll(np.eye(N), -1, 0)) / 3


def losses(x, i, j):
    return (A[i, j] @ x - B[i, j]).square() / 2


def slopes(x, i, j):
    return A[i, j] * (A[i, j] @ x - B[i, j])[:, None]


def numpy_losses(x, i, j):
    return (FEATURES[i, j] @ np.asarray(x) - TARGETS[i, j]) ** 2 / 2


def numpy_slopes(x, i, j):
    return FEATURES[i, j] * (FEATURES[i, j] @ np.asarray(x) - TARGETS[i, j])[:, None]


FORMS = {
    "autograd": {},
    "vectorized": {"vectorize": True},
    "unequal": {"samples": UNEQUAL},
    "whole": {"samples": UNEQUAL, "batch": None},
    "numpy": {"loss": numpy_losses, "gradient": numpy_slopes, "batch": 1},
    "no_loss": {"loss": None, "gradient": slopes},
}


def make(form="autograd", **changes):
    arguments = {"loss": losses, "n": N, "x0": STARTS, "samples": M, "batch": 2, "metrics": {"size": torch.norm}}
    return gossip.Problem(**arguments | FORMS[form] | changes)


def named(form="autograd"):
    return make(form)


def family(kappa, n, seed, batch=2):
    """The mean of five points for each worker, whose spread is kappa."""
    points = kappa * torch.randn(n, 5, 2, dtype=torch.float64, generator=torch.Generator().manual_seed(seed))
    return gossip.Problem(
        lambda x, i, j: (x - points[i, j]).square().sum(1) / 2,
        n,
        np.zeros(2),
        optimum=points.mean((0, 1)),
        samples=5,
        batch=batch,
    )


class Twin:
    """The task of `make(form)` without `Problem`. A run gets its starts with `init="independent"`."""

    n = N

    def __init__(self, form="autograd", seed=SEED):
        self.counts = FORMS[form].get("samples", [M] * N)
        self.batch = FORMS[form].get("batch", 2)
        self.seed = seed

    def initial(self):
        return torch.from_numpy(STARTS.mean(0))

    def draw_initial(self, seed):
        seeds = [int(gossip.rng.key(self.seed, "init", i)) % 2**63 for i in range(N)]
        return torch.from_numpy(STARTS[seeds.index(seed)])

    def draw(self, i, step):
        """Return the indices of worker i in a step, or all of them for the step None."""
        if step is None or self.batch is None:
            return np.arange(self.counts[i])
        key = gossip.rng.key(self.seed, "batch", i, step)
        return gossip.rng.integers(key[None], self.batch, self.counts[i])[0].numpy()

    def slopes(self, x, step):
        return np.stack([numpy_slopes(x[i], i, self.draw(i, step)).mean(0) for i in range(N)])

    def gradient(self, x, workers, step):
        steps = torch.as_tensor(step).expand(len(x)).tolist()
        calls = [(row, i, self.draw(i, t)) for row, i, t in zip(x.numpy(), workers.tolist(), steps)]
        g = np.array([numpy_slopes(*call).mean(0) for call in calls]).reshape(x.shape)
        return torch.from_numpy(g), x.new_tensor([numpy_losses(*call).mean() for call in calls])

    def evaluate(self, x):
        values = [[numpy_losses(row, i, self.draw(i, None)).mean() for i in range(N)] for row in x.numpy()]
        norms = [np.linalg.norm(self.slopes([row] * N, None).mean(0)) for row in x.numpy()]
        return {"loss": x.new_tensor(values).mean(1), "gradient_norm": x.new_tensor(norms), "size": x.norm(dim=1)}
