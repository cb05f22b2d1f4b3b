"""A layer that merges in `eval()`. Run this file with a release, and it saves the merged layer to the given file."""

import sys
import tempfile

import torch
from torch import nn

import gossip
import graphs


class Merging(nn.Module):
    """Adds its adapter to its frozen weight in evaluation mode, as loralib's layers do."""

    def __init__(self):
        super().__init__()
        self.base = nn.Parameter(torch.ones(3), requires_grad=False)
        self.adapter = nn.Parameter(torch.zeros(3))
        self.is_merged = False

    def train(self, mode=True):
        if mode == self.is_merged:
            self.base.data.add_(self.adapter.data, alpha=-1 if mode else 1)
            self.is_merged = not mode
        return super().train(mode)

    def forward(self, x):
        return x * (self.base if self.is_merged else self.base + self.adapter)


def build():
    model = Merging()
    return model, gossip.wrap(torch.optim.SGD([model.adapter], lr=1), gossip.DPSGD(), graphs.complete(1), model=model)


def save(path, training):
    """Save a layer that multiplies by 3."""
    model, optimizer = build()
    model(-2).sum().backward()
    optimizer.step()
    model.train(training)
    gossip.save(path, optimizer, keep=0)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        gossip.connect(0, 1, f"file://{folder}/store")
        save(sys.argv[1], training=False)
        gossip.disconnect()
