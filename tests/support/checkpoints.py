"""A small wrapped model to save and load, and the ways to save it."""

import torch
from torch import nn

import gossip
import graphs

INPUTS = torch.linspace(-1, 1, 48).view(3, 4, 2, 2).sin()
WAYS = {"single": {}, "sharded": {"sharded": True}, "background": {"sharded": True, "background": True}}
CHOCO = gossip.Choco(compressor=gossip.TopK(0.3), gamma=0.3)


class Layers(nn.Module):
    """The same function, with its layers registered in the given order."""

    def __init__(self, order="ab"):
        super().__init__()
        for name in order:
            self.add_module(name, nn.Sequential(nn.Conv2d(4, 4, 3, padding=1, bias=False), nn.BatchNorm2d(4)))

    def forward(self, x):
        for _, layer in sorted(self.named_children()):
            x = layer(x).tanh()
        return x


def train(model, optimizer, steps=3, inputs=INPUTS):
    for _ in range(steps):
        optimizer.zero_grad()
        (model(inputs) - inputs).square().mean().backward()
        optimizer.step()
    return {key: value.clone() for key, value in model.state_dict().items()}


def start(transport, algorithm=CHOCO, **options):
    model = Layers().to(memory_format=torch.channels_last)
    inner = torch.optim.Adam(model.parameters(), lr=0.01)
    return model, gossip.wrap(
        inner, algorithm, graphs.path(transport.size), model=model, transport=transport, **options
    )
