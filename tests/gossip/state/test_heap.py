"""A simulation of many small models reuses its large tensors, and gives the allocator back when it ends."""

import gc
import resource

import pytest
import torch

import gossip
import graphs
from gossip.state import heap

N, D = 128, 70_000  # 36 MB, which glibc would map anew each time
pytestmark = pytest.mark.skipif(heap._load_glibc() is None or heap._is_tuned(), reason="needs glibc with its defaults")


@pytest.fixture(autouse=True)
def no_other_runs(monkeypatch):
    gc.collect()
    monkeypatch.setattr(heap, "_runs", set())


def start(rounds):
    targets = torch.arange(N, dtype=torch.float32)[:, None]
    return gossip.simulate(lambda x, *_: x - targets, gossip.AllReduce(), graphs.ring(N), rounds, x0=torch.zeros(D))


def count_fresh_pages():
    """Page faults of a tensor like the rows, the least of several tries. Huge pages lower them, but not to zero."""
    counts = []
    for _ in range(12):
        before = resource.getrusage(resource.RUSAGE_THREAD).ru_minflt
        torch.ones(N, D)
        counts.append(resource.getrusage(resource.RUSAGE_THREAD).ru_minflt - before)
    return min(counts)


@pytest.mark.integration
def test_memory_is_reused_until_the_last_run_ends():
    first, second = start(2), start(2)
    next(first), next(second)
    assert count_fresh_pages() < 4
    *_, last = first
    torch.testing.assert_close(last.x, torch.full((N, D), 0.19 * (N - 1) / 2))
    gc.collect()
    assert count_fresh_pages() < 4
    list(second)
    gc.collect()
    assert not heap._runs


def test_the_options_are_restored_and_a_users_own_are_kept(monkeypatch):
    calls = []
    monkeypatch.setattr(heap, "_set_options", lambda glibc, options: calls.append(options[heap.M_MMAP_MAX]))
    list(start(1))
    gc.collect()
    monkeypatch.setenv("MALLOC_TRIM_THRESHOLD_", "0")
    list(start(1))
    assert calls == [0, 65536]
