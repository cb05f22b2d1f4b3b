"""A user's file, which is copied next to the runs."""

import torch
from torch import nn

from graphs.pyg import import_pyg

Data = import_pyg("data").Data
generator = torch.Generator().manual_seed(0)
y = torch.arange(120) // 40
fold = torch.arange(120) % 4
links = (torch.rand(120, 120, generator=generator) < 0.02 + 0.15 * (y[:, None] == y)).triu(1)
x = torch.randn(120, 8, generator=generator) + torch.eye(8)[y]
graph = Data(x, (links | links.T).nonzero().T, y=y, train_mask=fold < 2, val_mask=fold == 2, test_mask=fold == 3)


def normed():
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Linear(16, 10))


def dropped():
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 16), nn.ReLU(), nn.Dropout(0.3), nn.Linear(16, 10))


def penalized(outputs, targets):
    return nn.functional.cross_entropy(outputs, targets) + 0.01 * outputs.square().mean()


def linear(optimizer, steps):
    return torch.optim.lr_scheduler.LambdaLR(optimizer, lambda t: 1 - t / steps)


def measure(model, task):
    return {"noise_error": torch.rand(())}
