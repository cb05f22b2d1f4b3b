"""QSGD with more than 127 levels, whose codes take more than a byte."""

import math
from dataclasses import dataclass

import pytest
import torch

import gossip
import graphs
from gossip.testing.compressor_laws import keys
from tests.support import launch, values

X = torch.randn(4, 83, generator=torch.Generator().manual_seed(0))


@pytest.mark.parametrize(
    ("levels", "bits"), [(128, 9), (256, 10), (32_767, 16), (65_535, 17), (2**19, 21), (2**24, 26)]
)
@pytest.mark.parametrize("bucket", [None, 16])
@pytest.mark.parametrize("norm", ["l2", "linf"])
def test_received_message_has_adjacent_levels_in_the_fewest_bits(levels, bits, bucket, norm):
    x = X.double()
    sent = gossip.QSGD(levels, norm, bucket)(x, keys(4))
    received = sent.like(sent.parts()).dense()
    buckets = x.split(bucket or 83, 1)
    unit = torch.cat([b.norm(2 if norm == "l2" else math.inf, 1, True).expand_as(b) for b in buckets], 1) / levels
    assert torch.equal(received, sent.dense())
    assert ((received - x).abs() < unit).all()
    torch.testing.assert_close(received / unit, (received / unit).round(), rtol=0, atol=1e-6)
    assert sent.bits == 8 * math.ceil(83 * bits / 8) + 64 * len(buckets)


def test_rounding_is_unbiased_where_float32_has_few_bits_for_the_fraction():
    x = torch.full((1, 40_000), 2**21 + 0.25)
    x[0, 0] = 2**22
    error = gossip.QSGD(2**22, "linf")(x, keys(1)).dense() - x
    assert abs(error.mean()) < 0.01


def test_rescaled_difference_is_the_unbiased_one_divided_by_one_plus_omega():
    x = X.double()
    rescaled = gossip.QSGD(128, rescaled=True)(x - x.flip(0), keys(4)).dense()
    torch.testing.assert_close(rescaled * (1 + 83 / 256**2), gossip.QSGD(128)(x - x.flip(0), keys(4)).dense())


@pytest.mark.parametrize("levels", [256, 2**19])
def test_range_coding_is_lossless_and_shorter(levels):
    pytest.importorskip("constriction")
    x = torch.randn(2, 5000, generator=torch.Generator().manual_seed(0))
    fixed = gossip.QSGD(levels)(x, keys(2))
    coded = gossip.RangeCoded(gossip.QSGD(levels))(x, keys(2))
    assert torch.equal(coded.like(coded.parts()).dense(), fixed.dense())
    assert coded.bits < 0.8 * fixed.bits


@dataclass(frozen=True)
class Subclass(gossip.QSGD):
    """Takes none of the fast paths of the built-in quantisers."""


@pytest.mark.parametrize(
    "make", [gossip.CompressedAllReduce, lambda compressor: gossip.Choco(compressor=compressor, gamma=1.0)]
)
def test_training_with_many_levels_is_close_to_training_without_compression(make):
    def train(compressor):
        algorithm = make(compressor=compressor)
        *_, last = gossip.simulate(lambda x, *_: x - X, algorithm, graphs.ring(4), 5, x0=torch.zeros(83))
        return last.x

    for compressor in (gossip.QSGD(2**19), Subclass(2**19)):
        torch.testing.assert_close(train(compressor), train(gossip.Identity()), rtol=0, atol=2e-5)


CHOCO = gossip.Choco(compressor=gossip.QSGD(256), gamma=0.5)


def train_wrapped(rank, size, store):
    transport = gossip.connect(rank, size, store)
    x = torch.zeros(83, dtype=torch.float64, requires_grad=True)
    optimizer = gossip.wrap(CHOCO.optimizer([x]), CHOCO, graphs.path(size), transport=transport, seed=7)
    for _ in range(3):
        optimizer.zero_grad()
        ((x - X[rank]).square().sum() / 2).backward()
        optimizer.step()
    gossip.disconnect()
    return x.detach().clone()


@pytest.mark.integration
def test_processes_match_the_simulation(tmp_path):
    x0 = torch.zeros(83, dtype=torch.float64)
    *_, last = gossip.simulate(lambda x, *_: x - X[:2], CHOCO, graphs.path(2), 3, x0=x0, seed=7)
    torch.testing.assert_close(torch.stack(values(launch(train_wrapped, 2, tmp_path))), last.x)
