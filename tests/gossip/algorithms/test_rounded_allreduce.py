"""AllReduce with a `message_dtype`."""

import pytest
import torch

import gossip
import graphs
from tests.support.placed import sgd

G = torch.randn(4, 64, generator=torch.Generator().manual_seed(0))


def step(g, by="ring", dtype="bfloat16", **options):
    algorithm = gossip.AllReduce(sgd(1.0), by, message_dtype=dtype)
    (after,) = gossip.simulate(lambda *_: g, algorithm, graphs.complete(4), 1, x0=torch.zeros(64), **options)
    return after


@pytest.mark.parametrize("by", ["ring", "doubling", "direct"])
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_half_precision_allreduce_applies_rounded_mean_with_half_the_bits(by, dtype):
    sent = G.to(dtype).float().view(4, 4, 16)
    sent[range(4), range(4)] = G.view(4, 4, 16)[range(4), range(4)]  # a worker does not send its own segment
    after = step(G, by, dtype)
    torch.testing.assert_close(after.x, -sent.mean(0).to(dtype).float().flatten().expand(4, -1), rtol=0, atol=0)
    assert 2 * after.bits == step(G, dtype=None).bits


@pytest.mark.parametrize("by", ["ring", "graph"])
def test_nonfinite_gradient_raises_or_is_skipped(by):
    g = G.clone()
    g[2, 5] = torch.nan
    with pytest.raises(ValueError, match="worker 2"):
        step(g, by)
    torch.testing.assert_close(step(g, by, nonfinite="skip").x, -G[[0, 1, 3]].mean(0).expand(4, -1), rtol=0, atol=0.02)


def test_half_precision_neighbour_averaging_halves_the_bits():
    assert 2 * step(G, "neighbours").bits == step(G, "neighbours", None).bits


def test_message_dtype_rejects_parameter_server_and_int8():
    with pytest.raises(ValueError, match="by='server'"):
        gossip.AllReduce(by="server", message_dtype="bfloat16")
    with pytest.raises(ValueError, match="bfloat16 or float16"):
        gossip.AllReduce(message_dtype="int8")
    with pytest.raises(gossip.Incompatible, match="parameter server"):
        step(G, clock=gossip.Asynchronous())
