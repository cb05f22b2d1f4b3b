"""A language model that computes its own loss in many ways, and sequences whose padding is very uneven."""

import math

import torch
from torch import nn
from torch.nn import functional as F

X, Y = torch.randint(7, (2, 30, 5), generator=torch.Generator().manual_seed(0))
Y[15:, 1:] = -1
Y[8:12] = -1
DATA = (X, Y), Y


def each_token(scores, y, reduction="none"):
    return F.cross_entropy(scores.flatten(0, 1), y.flatten(), ignore_index=-1, reduction=reduction)


def masked(scores, y):
    picked = scores.log_softmax(2).gather(2, y.clamp(min=0)[..., None])[..., 0]
    return -(picked * (y > 0)).sum() / (y > 0).sum().clamp(min=1)


LOSSES = {
    "mean": lambda scores, y: each_token(scores, y, "mean"),
    "sum": lambda scores, y: each_token(scores, y, "sum"),
    "sum in bits": lambda scores, y: each_token(scores, y).sum() / math.log(2),
    "masked": masked,
    "mean with padding": lambda scores, y: each_token(scores, y).mean(),
    "per sequence": lambda scores, y: each_token(scores, y, "sum") / len(y),
    "per sequence, as a product": lambda scores, y: each_token(scores, y, "sum") * (1 / len(y)),
    "with a penalty": lambda scores, y: each_token(scores, y, "mean") + 0.5,
}


class Words(nn.Embedding):
    def __init__(self, criterion, pack=lambda *outputs: outputs):
        super().__init__(7, 7)
        self.criterion = criterion
        self.pack = pack

    def forward(self, tokens, following=None):
        scores = super().forward(tokens)
        return self.pack(scores, None if following is None else self.criterion(scores, following))


def second(outputs, targets):
    return outputs[1]
