"""A group of one worker in the test's own process, and a small model to wrap in it."""

import pytest
import torch
from torch import nn

import gossip
import graphs

ONE = graphs.complete(1)


@pytest.fixture(scope="module")
def alone(tmp_path_factory):
    yield gossip.connect(0, 1, f"file://{tmp_path_factory.mktemp('alone') / 'store'}")
    gossip.disconnect()


def net(dtype=torch.float32):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(3, 3), nn.Linear(3, 2)).to(dtype)


def trained(model, optimizer, steps=2):
    for _ in range(steps):
        optimizer.zero_grad()
        model(torch.ones(4, 3, dtype=next(model.parameters()).dtype)).float().square().sum().backward()
        optimizer.step()
