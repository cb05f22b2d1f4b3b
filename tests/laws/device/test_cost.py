"""A wrapped step launches few kernels, reads one number back, and copies no more than its messages."""

import pytest

from gossip.compress.coding.tiles import TILE
from tests.benchmarks.device import counted, counted_powersgd
from tests.support.accelerator import emulated_only

pytestmark = [pytest.mark.integration, emulated_only]


def test_nccl_step_launches_few_kernels_and_syncs_once():
    for name, counts in counted("nccl", 6 * TILE).items():
        assert counts["kernels"] <= 150, name
        assert (counts["waits"], counts["transfers"]) == (1, 1), name
        assert counts["uploaded"] + counts["downloaded"] < 100, name


def test_over_gloo_only_payloads_are_copied_and_through_pinned_memory():
    for name, counts in counted("gloo", 6 * TILE).items():
        assert counts["received"] <= counts["uploaded"] <= 1.1 * counts["received"], name
        assert counts["downloaded"] <= 1.1 * counts["received"] / 2, name  # one copy for both neighbours
        assert counts["pageable"] == 0, name


def test_powersgd_batches_the_factors_of_gpt2():
    assert counted_powersgd() <= 300
