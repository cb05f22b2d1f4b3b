"""Tiny calls of `experiments.run`, to compare two spellings of one run."""

import torch

import experiments
from experiments.data.models import seeded
from experiments.record.provenance.identity import compute_identity

X = torch.randn(96, 4, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()
TRAIN = X[:64], Y[:64]
TEST = X[64:], Y[64:]


def make_model():
    return seeded(0, lambda: torch.nn.Linear(4, 2))


def fit(model=None, train=TRAIN, test=TEST, **options):
    defaults = {"n": 4, "rounds": 4, "folder": None, "progress": False}
    return experiments.run(make_model() if model is None else model, train, test, **defaults | options)


def assert_same_run(first, second):
    torch.testing.assert_close(first.models, second.models, rtol=0, atol=0, equal_nan=True)
    assert compute_identity(first.config) == compute_identity(second.config)


_X = torch.randn(48, 4, generator=torch.Generator().manual_seed(0))
CLEAN = (_X, (_X.sum(1) > 0).long())
FLIPPED = (_X, 1 - CLEAN[1])


def run_tiny(folder, train=CLEAN, model="logreg", **options):
    """Train for two rounds, on four workers unless a graph is given."""
    size = {} if "graph" in options else {"n": 4}
    return experiments.run(model, train, CLEAN, folder=folder, **{"rounds": 2, "progress": False} | size | options)
