"""MLPs that are written as a class have the closed form of a Sequential (gossip/oracle/chain.py)."""

from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from torch import nn
from torch.nn import functional as F

from gossip import Layout, Oracle


class Net(nn.Module):
    """12-7-3, whose forward pass is a function of the layers and the inputs."""

    def __init__(self, apply):
        super().__init__()
        self.one, self.two, self.apply_layers = nn.Linear(12, 7), nn.Linear(7, 3), apply

    def forward(self, x):
        return self.apply_layers(self, x)


CHAINS = {
    "functional": lambda net, x: net.two(F.relu(net.one(torch.flatten(x, 1)))),
    "methods": lambda net, x: net.two(net.one(x.flatten(1)).relu()),
    "view": lambda net, x: net.two(torch.tanh(net.one(x.view(-1, 12)))),
    "size": lambda net, x: net.two(F.gelu(net.one(x.view(x.size(0), -1)))),
    "default argument": lambda net, x, scale=None: net.two(net.one(x.flatten(1)).relu()),
    "shape": lambda net, x: net.two(net.one(x.reshape(x.shape[0], 12)).sigmoid()),
}


def constant_features(net, x):
    with torch.no_grad():
        x = net.one(x.flatten(1))
    return net.two(F.relu(x))


OTHERS = {
    "takes no gradient of a layer": constant_features,
    "scales tensors": lambda net, x: net.two(F.relu(net.one((2 * x if torch.is_tensor(x) else x).flatten(1)))),
    "skips a layer": lambda net, x: net.two(F.relu(net.one(x.flatten(1))) + net.one(x.flatten(1))),
    "uses a layer twice": lambda net, x: net.two(F.relu(net.one(x.flatten(1)))) + 0 * net.two(net.one(x.flatten(1))),
    "scales": lambda net, x: net.two(F.relu(net.one(x.flatten(1)) * 2)),
    "another GELU": lambda net, x: net.two(F.gelu(net.one(x.flatten(1)), approximate="tanh")),
    "draws": lambda net, x: net.two(F.relu(net.one(x.flatten(1)))) if torch.rand(()) < 2 else x,
    "branches": lambda net, x: net.two(F.relu(net.one(x.flatten(1)))) if x.sum() > -1e9 else x,
    "mixes samples": lambda net, x: net.two(F.relu(net.one(x.transpose(0, 1).reshape(x.size(0), -1)))),
    "mixes features": lambda net, x: net.two(F.relu(net.one(x.flatten(1).view(x.size(0), -1).flip(1)))),
}


@pytest.mark.parametrize("name", [*CHAINS, *OTHERS])
def test_closed_form_gradient_is_used_only_for_sequential_layers(name):
    torch.manual_seed(0)
    net = Net((CHAINS | OTHERS)[name]).double()
    x = Layout.of(net).flatten(net) + 0.1 * torch.randn(5, Layout.of(net).d).double()
    inputs, targets = torch.randn(5, 4, 4, 3).double(), torch.randint(3, (5, 4))
    oracle, autograd = Oracle(net, F.cross_entropy), Oracle(net, lambda y, t: F.cross_entropy(y, t))
    g, losses = oracle(x, inputs, targets)
    assert (oracle.paths.dense is not None) is (name in CHAINS)
    expected, values = autograd(x, inputs, targets)
    assert torch.allclose(g, expected, rtol=1e-12, atol=1e-14)
    assert torch.allclose(losses, values, rtol=1e-12)


def test_tracing_does_not_modify_the_model():
    """The forward pass that is read is that of a copy."""

    def counts(net, x):
        net.calls = getattr(net, "calls", 0) + 1
        return net.two(F.relu(net.one(x.flatten(1))))

    oracle = Oracle(Net(counts), F.cross_entropy)
    assert oracle.paths.dense is not None
    assert not hasattr(oracle.model, "calls")


def test_tracing_does_not_affect_modules_in_other_threads():
    """torch.fx replaces the call of every module while it reads one."""
    other = nn.Linear(3, 2)

    def waits(net, x):
        with ThreadPoolExecutor(1) as pool:
            assert type(pool.submit(other, torch.ones(1, 3)).result()) is torch.Tensor
        return net.two(F.relu(net.one(x)))

    assert Oracle(Net(waits), F.cross_entropy).paths.dense is not None
