"""The size-balanced Dirichlet partition and the partition sorted by label."""

import numpy as np
import pytest
import torch

from experiments.data.partition.balanced import balanced_dirichlet, sorted_by_label

LABELS = torch.arange(10).repeat(160)


def test_sorted_partition_cuts_the_stable_order_into_equal_parts():
    parts = sorted_by_label(torch.tensor([7, -1, 7, 7, -1, 7, 3]), 3)
    assert [part.tolist() for part in parts] == [[1, 4, 6], [0, 2], [3, 5]]


@pytest.mark.parametrize("alpha", [1e-200, 0.01, 1, 1e200])
def test_workers_have_half_the_mean_size_and_groups_their_share(alpha):
    sizes = balanced_dirichlet(LABELS, 16, alpha).sizes
    assert sizes.min() >= 50
    assert [sizes[:10].sum(), sizes[10:].sum()] == [1000, 600]


def test_worker_with_the_mean_size_gets_no_further_label():
    partition = balanced_dirichlet(LABELS, 16, 0.3)
    before = partition.counts.cumsum(1) - partition.counts
    assert not partition.note
    assert (before >= 100).any()
    assert not partition.counts[before >= 100].any()


def test_skew_matches_a_plain_loop_that_masks_and_renormalizes_the_shares():
    rng = np.random.default_rng(0)
    distances = []
    while len(distances) < 60:
        counts = np.zeros((8, 10))
        for label in range(10):
            shares = rng.dirichlet([0.3] * 8) * (counts.sum(1) < 200)
            counts[:, label] = 160 * shares / shares.sum()
        if counts.sum(1).min() >= 100:
            distances.append(np.abs(counts / counts.sum(1, keepdims=True) - 0.1).sum(1).mean() / 2)
    ours = [balanced_dirichlet(LABELS, 8, 0.3, seed).distance.mean() for seed in range(60)]
    assert np.mean(ours) == pytest.approx(np.mean(distances), abs=0.02)


@pytest.mark.parametrize(("samples", "least"), [(11, 1), (220, 10)])
def test_sizes_are_repaired_and_reported_if_no_draw_can_succeed(samples, least):
    partition = balanced_dirichlet(torch.arange(samples) % 2, 11, 1e-9)
    assert (partition.sizes.min(), partition.sizes.sum()) == (least, samples)
    assert "samples moved" in partition.report()


@pytest.mark.parametrize("options", [{"alpha": 0}, {"alpha": float("nan")}, {"equal_sizes": "no"}])
def test_invalid_option_is_named(options):
    with pytest.raises(ValueError, match=f"{next(iter(options))} must be"):
        balanced_dirichlet(LABELS, 4, **{"alpha": 1} | options)
