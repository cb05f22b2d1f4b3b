"""The compiled sums of rows have the bits of torch's operations, in each place that uses them."""

from functools import partial

import pytest
import torch

import gossip
import graphs
from gossip.oracle.parts import WeightedMean
from gossip.state import sums
from gossip.state.optimizer import LocalOptimizer
from gossip.state.sums import Sum, add_in_turn, try_sums

D = sums.SMALLEST // 2 + 3


def rows(count, m=3):
    return torch.randn(count, m, D, generator=torch.Generator().manual_seed(0))


def momentum_steps():
    x, *gradients = rows(4)
    optimizer = LocalOptimizer(partial(torch.optim.SGD, lr=0.3, momentum=0.9), x)
    for g in gradients:
        optimizer.step(x, g)
    return x


def accumulated():
    x, *gradients = rows(5)
    gradients[2][1] = gradients[3][:] = torch.nan  # of parts without targets
    mean = WeightedMean(x)
    for g, counts in zip(gradients, ([3, 3, 3], [7, 7, 7], [3, 0, 5], [0, 0, 0])):
        mean.add(g, torch.tensor([[1.0, count] for count in counts]), counts)
    return mean.result()[0]


def beer():
    x, targets = rows(2, 4)
    algorithm = gossip.BEER(compressor=gossip.Sign(), gamma=0.3, alpha=0.7, momentum=0.15)
    net = gossip.Network(graphs.as_schedule(graphs.ring(4)))
    state = algorithm.init(x, net)
    for round in range(3):
        net.begin(round)
        state = algorithm.communicate(algorithm.compute(state, lambda x: x - targets), net)
    return state.x


def rows_with_gaps():
    x, y, z = rows(3)
    add_in_turn((x[:, 1:], 0.3, y[:, 1:]), (z[:, 1:], -1.7, x[:, 1:]))
    return torch.stack((x, y, z))


@pytest.mark.parametrize("compute", [momentum_steps, accumulated, beer, rows_with_gaps])
def test_sum_kernel_matches_torch_bitwise(compute, monkeypatch):
    library = sums.LIBRARY.load()
    if library is None:
        pytest.skip("no compiler")
    calls, kernel = [], library.compute_sums
    monkeypatch.setattr(library, "compute_sums", lambda *arguments: calls.append(kernel(*arguments)))
    compiled = compute()
    assert calls
    monkeypatch.setattr(sums, "SMALLEST", torch.inf)
    assert torch.equal(compiled, compute())


@pytest.mark.parametrize(
    "change", [torch.Tensor.double, lambda y: y[:1], lambda y: y[:1].expand(3, D), lambda y: y.T.contiguous().T]
)
def test_mismatched_dtype_shape_or_strides_fall_back_to_torch(change):
    x, y = rows(2)
    expected = x.clone().add_(change(y), alpha=2)
    assert not try_sums(Sum(x, 1.0, x, 2.0, change(y)))
    add_in_turn((x, 2.0, change(y)))
    assert torch.equal(x, expected)
