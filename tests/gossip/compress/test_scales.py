"""Exact values of sparse messages, at lengths for which the ratio gives no integer."""

import pytest
import torch

import gossip


@pytest.mark.parametrize(("d", "k"), [(1, 1), (7, 2), (9, 3)])
@pytest.mark.parametrize("unbiased", [False, True])
def test_rand_k_keeps_k_elements_and_scales_by_d_over_k_if_unbiased(d, k, unbiased):
    x = torch.arange(1.0, 2 * d + 1, dtype=torch.float64).view(2, d)
    received = gossip.RandK(0.3, unbiased=unbiased)(x, torch.tensor([1, 2])).dense()
    kept = received != 0
    assert kept.sum(1).tolist() == [k, k]
    torch.testing.assert_close(received[kept], x[kept] * (d / k if unbiased else 1))
