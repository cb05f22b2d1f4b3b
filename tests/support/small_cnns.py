"""Small CNNs for images of 28×28 pixels, as users write them."""

import torch
from torch import nn
from torch.nn import functional as F


class Handmade(nn.Module):
    """LeNet with one pooling layer for both places."""

    def __init__(self):
        super().__init__()
        self.a, self.b, self.pool = nn.Conv2d(1, 6, 5), nn.Conv2d(6, 16, 5), nn.MaxPool2d(2, 2)
        self.c, self.d, self.e = nn.Linear(256, 120), nn.Linear(120, 84), nn.Linear(84, 10)

    def forward(self, x):
        x = self.pool(F.relu(self.b(self.pool(F.relu(self.a(x))))))
        return self.e(F.relu(self.d(F.relu(self.c(torch.flatten(x, 1))))))


class Small(nn.Module):
    """The 21,840 parameters that most FedAvg repositories train. Its `view` fails in the channels-last format."""

    def __init__(self):
        super().__init__()
        self.a, self.b, self.drop = nn.Conv2d(1, 10, 5), nn.Conv2d(10, 20, 5), nn.Dropout2d()
        self.c, self.d = nn.Linear(320, 50), nn.Linear(50, 10)

    def forward(self, x):
        x = F.relu(F.max_pool2d(self.a(x), 2))
        x = F.relu(F.max_pool2d(self.drop(self.b(x)), 2))
        return self.d(F.dropout(F.relu(self.c(x.view(-1, 320))), training=self.training))


class McMahan(nn.Module):
    """The 1.66 million parameters of McMahan et al. 2017."""

    def __init__(self):
        super().__init__()
        self.a, self.b = nn.Conv2d(1, 32, 5, padding=2), nn.Conv2d(32, 64, 5, padding=2)
        self.c, self.d = nn.Linear(3136, 512), nn.Linear(512, 10)

    def forward(self, x):
        x = F.max_pool2d(F.relu(self.a(x)), 2)
        x = F.max_pool2d(F.relu(self.b(x)), 2)
        return self.d(F.relu(self.c(x.view(x.size(0), -1))))


def sequential(conv=nn.Conv2d, inplace=False):
    stages = [(conv(a, b, 5), nn.ReLU(inplace), nn.MaxPool2d(2)) for a, b in ((1, 6), (6, 16))]
    return nn.Sequential(*stages[0], *stages[1], nn.Flatten(), nn.Linear(256, 10))
