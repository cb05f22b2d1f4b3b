"""Layers with hooks or hidden state, and a model and data on which to audit them."""

import random

import numpy as np
import torch
from torch import nn

X = torch.randn(32, 8, generator=torch.Generator().manual_seed(0))
Y = X[:, :3].argmax(1)


class Logging(nn.Module):
    def forward(self, x):
        self.latest = x.detach()
        return x


def build(layer):
    return nn.Sequential(nn.Linear(8, 8), Logging(), layer(), nn.Tanh(), nn.Linear(8, 3))


class Annealed(nn.Module):
    temperature = 2.0

    def forward(self, x):
        if self.training:
            self.temperature *= 0.999
        return x / self.temperature


class Masked(nn.Linear):
    def __init__(self):
        super().__init__(8, 8)
        self.weight.register_hook(torch.tril)


class Noisy(nn.Dropout):
    def __setstate__(self, state):
        super().__setstate__(state | {"name": random.random()})

    def forward(self, x):
        return super().forward(x) * random.random() + np.random.rand()  # noqa: NPY002
