"""Tiny runs of `experiments.run`, for tests of what is done with their results."""

import torch

import experiments

_X = torch.randn(48, 4, generator=torch.Generator().manual_seed(0))
CLEAN = (_X, (_X.sum(1) > 0).long())
FLIPPED = (_X, 1 - CLEAN[1])


def run_tiny(folder, train=CLEAN, model="logreg", **options):
    """Train for two rounds, on four workers unless a graph is given."""
    size = {} if "graph" in options else {"n": 4}
    return experiments.run(model, train, CLEAN, folder=folder, **{"rounds": 2, "progress": False} | size | options)
