"""The gradients of large parameters go straight into the rows, and are those of a plain backward pass."""

import copy

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import checkpoint

import gossip
from gossip.oracle.paths import batched, loop, profile
from tests.support.allocations import Allocations


class Awkward(nn.Module):
    """It has a sparse gradient, a layer that is used three times, an unused one, and a kernel in another memory order."""

    def __init__(self, reentrant):
        super().__init__()
        self.reentrant = reentrant
        self.table, self.shared, self.unused = nn.Embedding(7, 4, sparse=True), nn.Linear(4, 4), nn.Linear(4, 4)
        self.convolution = nn.Conv2d(2, 3, 2).to(memory_format=torch.channels_last)

    def forward(self, tokens):
        hidden = self.shared(self.table(tokens))
        for _ in range(2):
            hidden = checkpoint(self.shared, hidden, use_reentrant=True) if self.reentrant else self.shared(hidden)
        return self.convolution(hidden.view(-1, 2, 2, 2)).flatten(1)


@pytest.fixture(autouse=True)
def all_is_large(monkeypatch):
    for module, name in ((profile, "STREAMED"), (loop, "THREADED"), (batched, "LARGE")):
        monkeypatch.setattr(module, name, 0)


@pytest.mark.parametrize(("reentrant", "threads"), [(False, 1), (True, 1), (False, 2)])
def test_streamed_gradients_are_those_of_a_plain_loop(reentrant, threads):
    torch.manual_seed(0)
    model, before = Awkward(reentrant).double(), torch.get_num_threads()
    oracle = gossip.Oracle(model, F.cross_entropy)
    x = oracle.layout.flatten(model).repeat(2, 1)
    for _ in range(2):  # the second pass finds the gradients of the first in its memory
        tokens, labels = torch.randint(7, (2, 5, 2)), torch.randint(3, (2, 5))
        torch.set_num_threads(threads)
        try:
            g, _ = oracle(x, tokens, labels)
        finally:
            torch.set_num_threads(before)
        for row, inputs, targets in zip(g, tokens, labels):
            plain = copy.deepcopy(model)
            F.cross_entropy(plain(inputs), targets).backward()
            for found, p in zip(oracle.layout.pieces(row), plain.parameters()):
                torch.testing.assert_close(found, torch.zeros_like(p) if p.grad is None else p.grad.to_dense())


def test_peak_memory_has_no_extra_gradient_or_model_copy():
    model = nn.Sequential(*(nn.Linear(64, 64) for _ in range(8)), nn.LayerNorm(64))
    oracle = gossip.Oracle(model, F.mse_loss)
    x, batch = oracle.layout.flatten(model)[None], torch.ones(1, 2, 64)
    oracle(x, batch, batch)
    with Allocations() as allocations:
        oracle(x, batch, batch)
    assert allocations.peak < 0.4 * x.nbytes
    with Allocations() as allocations:
        oracle.outputs(x[0], batch[0])
        oracle.outputs(x[0], batch[0])
    assert allocations.peak < 1.4 * x.nbytes
