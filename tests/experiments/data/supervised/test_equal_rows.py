"""Equal models are evaluated once, unless their buffers or their random numbers may differ."""

import torch
from torch import nn

from experiments.data.partition import iid
from experiments.data.supervised.task import Supervised


class Noisy(nn.Linear):
    def forward(self, x):
        return super().forward(x) + torch.rand(len(x), 2)


def make_task(model, **options):
    x = torch.randn(24, 4, generator=torch.Generator().manual_seed(0))
    samples = x, (x[:, 0] > 0).long()
    return Supervised(model, samples, samples, iid, n=3, batch=4, **options)


def test_identical_models_are_evaluated_once_and_different_ones_separately():
    calls = []
    task = make_task(lambda: nn.Linear(4, 2), metrics={"calls": lambda outputs, targets: calls.append(1) or 0.0})
    x = task.initial().repeat(3, 1)
    losses = task.evaluate(x)["loss"]
    assert (len(calls), losses.tolist()) == (1, task.evaluate(x[:1])["loss"].tolist() * 3)
    x[2, -1] += 1
    assert len(task.evaluate(x)["loss"].unique()) == 2


def test_identical_models_use_per_worker_batch_norm_statistics():
    task = make_task(lambda: nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 2)))
    x = task.initial().repeat(3, 1)
    task.gradient(x, torch.arange(3), 0)
    assert len(task.evaluate(x)["loss"].unique()) == 3


def test_untrained_models_with_batch_norm_are_evaluated_once():
    calls = []
    model = nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 2))
    task = make_task(model, metrics={"calls": lambda outputs, targets: calls.append(1) or 0.0})
    assert (len(task.evaluate(task.initial().repeat(3, 1))["loss"]), len(calls)) == (3, 1)


def test_identical_stochastic_models_are_evaluated_separately():
    task = make_task(lambda: Noisy(4, 2))
    assert len(task.evaluate(task.initial().repeat(3, 1))["loss"].unique()) == 3
