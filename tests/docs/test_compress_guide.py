"""The guide of compressors: its table is that of the code, the compressor of one's own is one."""

import pytest
import torch

import gossip
import graphs
from tests.docs.tables_compress import COMPRESSORS, GUIDE, TABLES
from tests.support.guides import blocks, ran
from tests.tables import filled

TEXT = GUIDE.read_text(encoding="utf-8")


@pytest.fixture(scope="module")
def shown():
    """What the code blocks define, and what they print."""
    return ran(*blocks(TEXT))


def test_the_table_is_that_of_the_code():
    assert filled(TEXT, TABLES) == TEXT, "run python -m tests.tables"
    assert len(COMPRESSORS) >= 18
    assert all(f"[`{type(c).__name__}`]" in TEXT for c in COMPRESSORS)


def test_a_compressor_of_ones_own(shown):
    names, said = shown
    assert said
    assert all(all(words) for words in said)
    assert f"# {said[0][0]}, the consensus step size" in TEXT
    compressor = names["RandomBlock"](100)
    x = torch.randn(8, 600, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    payloads = [compressor(x, gossip.rng.key(k, "test", torch.arange(8))) for k in range(300)]
    errors = [float((payload.dense() - x).square().sum()) for payload in payloads]
    assert sum(errors) / 300 == pytest.approx((1 - compressor.delta(600)) * float(x.square().sum()), rel=0.03)
    assert payloads[0].bits == 100 * 64 + 64


def test_a_compressor_of_ones_own_in_choco(shown):
    x = torch.randn(8, 600, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    y, distance = gossip.consensus(
        x, graphs.ring(8), 400, compressor=shown[0]["RandomBlock"](100), gamma=0.1, history=True
    )
    assert torch.allclose(y.mean(0), x.mean(0), atol=1e-12)
    assert distance[-1] < 0.05 * distance[0]
