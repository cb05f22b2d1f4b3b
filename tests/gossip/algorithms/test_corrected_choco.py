"""Corrected CHOCO: its rule, the stability analysis against runs, and its defaults."""

import math
from functools import partial

import pytest
import torch

import gossip
import graphs
from gossip.step_size.correction import default_correction, noise_gain
from gossip.testing import check_algorithm

RING = graphs.ring(6)
W = graphs.metropolis(RING).to_dense().double()
EIGENVALUES = torch.linalg.eigvalsh(W)
B = torch.randn(6, 32, generator=torch.Generator().manual_seed(0), dtype=torch.float64)


def final_models(algorithm, rounds, x0=None, gradient=lambda x, *_: x - B, **options):
    x0 = torch.zeros(32, dtype=torch.float64) if x0 is None else x0
    *_, last = gossip.simulate(gradient, algorithm, RING, rounds, x0=x0, **options)
    return last.x


def test_corrected_choco_with_momentum_matches_reference_formula():
    """Written independently: the gossip update enters torch's momentum buffer, and a correction in units of the gradient."""
    rates = [0.1 * 0.9**t for t in range(12)]
    x, x_hat, m, correction = (torch.zeros_like(B) for _ in range(4))
    for lr in rates:
        m = 0.9 * m + x - B
        x = x - lr * (m - correction)
        x_hat = x_hat + (x - x_hat).sign() * (x - x_hat).abs().mean(1, keepdim=True)
        update = 0.5 * (W @ x_hat - x_hat)
        x = x + update
        correction = correction + 0.05 * update / rates[0]
        m = m - 0.2 * update / rates[0]
    decay = partial(torch.optim.lr_scheduler.ExponentialLR, gamma=0.9)
    optimizer = gossip.scheduled(partial(torch.optim.SGD, lr=0.1, momentum=0.9), decay)
    actual = final_models(gossip.CorrectedChoco(optimizer, gossip.Sign(), 0.5, correction=0.05, share=0.2), len(rates))
    torch.testing.assert_close(actual, x, rtol=0, atol=1e-5)  # a sign's scale is sent in 32 bits


def test_only_the_first_local_step_of_a_round_is_corrected():
    x, e, p = (torch.zeros_like(B) for _ in range(3))
    for _ in range(5):
        x = x - 0.1 * (x - B) + e + p
        for _ in range(2):
            x = x - 0.1 * (x - B)
        update = 0.5 * (W @ x - x)
        x = x + update
        e = e + 0.05 * update
        p = 0.7 * (p + 0.2 * update)
    optimizer = partial(torch.optim.SGD, lr=0.1)
    algorithm = gossip.CorrectedChoco(optimizer, gossip.Identity(), 0.5, correction=0.05, share=0.2, beta=0.7)
    torch.testing.assert_close(final_models(algorithm, 5, local_steps=3), x)


def test_a_skipped_step_adds_the_correction_once():
    algorithm = gossip.CorrectedChoco(compressor=gossip.Identity(), gamma=0.5, correction=0.05, share=0.2, beta=0.7)
    net = gossip.Network(graphs.as_schedule(RING))
    state = algorithm.init(torch.zeros_like(B), net)
    state.x.copy_(B)
    net.begin(0)
    state = algorithm.communicate(state, net)
    expected = B + (1 + 0.05 + 0.7 * 0.2) * 0.5 * (W @ B - B)
    for _ in range(2):
        state = algorithm.skip(state)
        torch.testing.assert_close(state.x, expected)


@pytest.mark.parametrize("overlap", [False, True])
def test_corrected_choco_reaches_the_optimum_where_choco_does_not(overlap):
    quantizer = gossip.NearestRounding(bits=3)
    plain, corrected = (
        final_models(kind(compressor=quantizer), 500, overlap=overlap) for kind in (gossip.Choco, gossip.CorrectedChoco)
    )
    assert (plain - B.mean(0)).abs().max() > 0.1
    assert (corrected - B.mean(0)).abs().max() < 1e-3


@pytest.mark.parametrize(("correction", "stable"), [(0.02, True), (0.25, False)])
def test_noise_gain_predicts_divergence_with_random_k(correction, stable):
    assert (noise_gain(EIGENVALUES, 0.5, 0.5, correction, 4 * correction, 0.9) < 1) == stable
    algorithm = gossip.CorrectedChoco(
        compressor=gossip.RandK(0.5), gamma=0.5, correction=correction, share=4 * correction
    )
    x = final_models(algorithm, 200, x0=B, gradient=lambda x, *_: 0 * x)
    distance = float((x - x.mean(0)).abs().max())
    assert distance < 0.1 if stable else distance > 100


def test_uncompressed_stability_limit_matches_closed_form():
    limit = 2 / (1 - float(EIGENVALUES[0])) / (1 + 0.1 / 2 + 0.9 * 0.4 / 1.9)
    assert [noise_gain(EIGENVALUES, limit * factor, 1.0, 0.1, 0.4, 0.9) for factor in (0.999, 1.001)] == [0, math.inf]


def test_default_correction_shrinks_with_coarser_compression():
    cube = graphs.as_schedule(graphs.hypercube(4))
    compressors = gossip.NearestRounding(bits=4), gossip.NearestRounding(bits=2), gossip.Sign(bucket=256)
    fine, coarse, signs = (default_correction(cube, c, 10_000, c.gamma, 0.9) for c in compressors)
    assert fine > coarse > signs == 0
    assert default_correction(cube, compressors[2], 10_000, 0.4, 0.9) > 0


def test_compression_without_a_stable_correction_needs_correction_0():
    sparse = gossip.TopK(0.11)
    with pytest.raises(gossip.Incompatible, match="no stable correction.*correction=0"):
        final_models(gossip.CorrectedChoco(compressor=sparse), 1)
    plain = final_models(gossip.CorrectedChoco(compressor=sparse, correction=0), 10)
    assert plain.equal(final_models(gossip.Choco(compressor=sparse), 10))


@pytest.mark.parametrize("option", [{"correction": -0.1}, {"share": 2.5}, {"beta": 1.0}])
def test_out_of_range_options_raise(option):
    with pytest.raises(ValueError, match=next(iter(option))):
        gossip.CorrectedChoco(**option)


@pytest.mark.integration
def test_corrected_choco_passes_conformance_checks_including_wrap():
    algorithm = gossip.CorrectedChoco(compressor=gossip.NearestRounding(bits=3))
    assert "wrap" in str(check_algorithm(algorithm, processes=True)).splitlines()[0]
