"""Every sample is used once, by the same worker on every machine, and the report tells the truth."""

from functools import partial

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from experiments.data.partition import Partition, by_label, dirichlet, iid
from experiments.data.partition.balanced import balanced_dirichlet
from experiments.data.partition.feature_skew import by_cluster, by_column, by_time
from experiments.data.partition.quantity_skew import lognormal, power_law

SORTED = torch.arange(10).repeat_interleave(60)
USER = {"user": torch.arange(600) % 37, "few": ["a", "b"] * 300}


def everything(parts) -> list[int]:
    return sorted(torch.cat(list(parts)).tolist())


@pytest.mark.parametrize(
    "split",
    [
        iid,
        partial(dirichlet, alpha=0.1),
        partial(balanced_dirichlet, alpha=0.1),
        partial(balanced_dirichlet, alpha=0.1, equal_sizes=True),
        partial(balanced_dirichlet, alpha=0.1, columns=USER, column="user"),
        partial(by_label, classes_per_worker=3),
        partial(by_column, columns=USER, column="user"),
        partial(by_cluster, inputs=torch.eye(10)[SORTED]),
        partial(lognormal, sigma=2),
        partial(power_law, exponent=3),
    ],
)
def test_a_partition_is_a_pure_function_that_uses_every_sample_once(split):
    a, b, other = split(SORTED, 8, seed=3), split(SORTED, 8, seed=3), split(SORTED, 8, seed=4)
    assert len(a) == 8
    assert everything(a) == list(range(600))
    assert all(torch.equal(p, q) for p, q in zip(a, b))
    assert not all(torch.equal(p, q) for p, q in zip(a, other))
    assert all(p.dtype == torch.int64 and bool((p[1:] > p[:-1]).all()) for p in a)


def test_partitions_are_the_same_on_every_machine():
    assert iid(SORTED, 8, 0)[0][:4].tolist() == [12, 18, 26, 36]
    assert dirichlet(SORTED, 8, 0.1, 0).sizes.tolist() == [6, 64, 131, 74, 67, 36, 44, 178]
    assert by_label(SORTED, 8, 3, 0)[0][:4].tolist() == [120, 121, 126, 127]


def test_iid_is_shuffled_although_the_labels_are_sorted():
    p = iid(SORTED, 10, seed=0)
    assert p.sizes.tolist() == [60] * 10
    assert float(p.distance.max()) < 0.3
    assert int((p.counts > 0).sum(1).min()) >= 8


def test_large_alpha_is_close_to_the_global_histogram():
    assert float(dirichlet(SORTED, 10, alpha=1000, seed=0).distance.max()) < 0.05


@pytest.mark.parametrize("seed", range(20))
def test_dirichlet_with_small_alpha_leaves_no_worker_empty(seed):
    p = dirichlet(torch.arange(100) % 10, 16, alpha=0.05, seed=seed)
    assert int(p.sizes.min()) >= 1
    assert everything(p) == list(range(100))
    assert ("moved so that each worker has at least 1" in p.report()) == bool(p.note)


def test_dirichlet_with_a_single_sample_class_has_no_nan_distance():
    labels = torch.tensor([0] * 10 + [1] * 10 + [2])
    for alpha in (1e-4, 100):
        p = dirichlet(labels, 2, alpha=alpha, seed=0)
        assert everything(p) == list(range(21))
        assert not p.distance.isnan().any()


def test_dirichlet_enforces_min_size_or_raises_if_infeasible():
    assert int(dirichlet(SORTED, 20, 0.05, seed=1, min_size=20).sizes.min()) >= 20
    with pytest.raises(
        ValueError,
        match=r"min_size = 40 for n = 20 workers needs 800 samples, but there are 600 .*alpha = 0.05 .*min_size ≤ 30",
    ):
        dirichlet(SORTED, 20, 0.05, seed=1, min_size=40)


@given(seed=st.integers(0, 99), n=st.integers(1, 30), alpha=st.floats(1e-3, 1e3), size=st.integers(30, 80))
@settings(max_examples=40, deadline=None)
def test_dirichlet_uses_each_sample_once_and_leaves_no_worker_empty(seed, n, alpha, size):
    p = dirichlet(torch.arange(size) % 7, n, alpha, seed)
    assert everything(p) == list(range(size))
    assert int(p.sizes.min()) >= 1


@given(seed=st.integers(0, 99), n=st.integers(4, 30), classes=st.integers(3, 10))
@settings(max_examples=40, deadline=None)
def test_by_label_uses_each_sample_once_and_balances_classes_over_workers(seed, n, classes):
    p = by_label(SORTED, n, classes, seed)
    assert (p.counts > 0).sum(1).tolist() == [classes] * n
    assert everything(p) == list(range(600))
    holders = (p.counts > 0).sum(0)
    assert int(holders.max() - holders.min()) <= 1


@pytest.mark.parametrize(
    ("call", "words"),
    [
        (lambda: iid(SORTED[:3], 4), r"3 samples for n = 4 workers.*at most 3 workers"),
        (lambda: iid(SORTED, 0), "n must be an integer >= 1, got 0"),
        (lambda: iid(SORTED, 1.5), "n must be an integer >= 1, got 1.5"),
        (lambda: iid(SORTED, 4, seed=-1), "seed must be an integer >= 0, got -1"),
        (lambda: dirichlet(SORTED, 4, 0.1, seed=None), "seed must be an integer >= 0, got None"),
        (lambda: dirichlet(SORTED, 4, 0.1, min_size=-1), "min_size must be an integer >= 0, got -1"),
        (lambda: iid(["cat", "dog"], 2), r"type <U3.*np.unique\(labels, return_inverse=True\)"),
        (lambda: iid(torch.nn.functional.one_hot(SORTED), 2), r"shape \(600, 10\)"),
        (lambda: Partition((SORTED > 4, SORTED <= 4), SORTED), r"sample indices, got torch.bool.*mask.nonzero"),
        (lambda: Partition((torch.tensor([0.7]),), SORTED), "sample indices, got torch.float32"),
        (lambda: Partition((), SORTED), "at least one worker, got no parts"),
        (lambda: Partition((torch.arange(60),), SORTED).matching(SORTED), "label 1 is not one of the partition's"),
        (lambda: iid(SORTED.double(), 4), "A partition needs one integer.*float64"),
        (lambda: dirichlet(SORTED, 4, 0), "alpha must be finite and >= 1e-200, got 0"),
        (lambda: by_label(SORTED, 4, 2), r"cover only 8 of the 10 labels.*classes_per_worker ≥ 3"),
        (lambda: by_label(SORTED, 4, 11), "must be from 1 to 10"),
        (
            lambda: Partition((torch.tensor([0]), torch.tensor([], dtype=torch.int64)), SORTED),
            r"worker 1 of 2 has no samples.*fewer workers",
        ),
        (lambda: Partition((torch.tensor([0, 1]), torch.tensor([1])), SORTED), "sample 1 is assigned 2 times"),
        (lambda: Partition((torch.tensor([0, 600]),), SORTED), "index 600 is out of range for 600"),
        (lambda: by_column(SORTED, 4, columns=USER, column="role"), "role is not a column.*It has user, few"),
        (lambda: by_column(SORTED, 4, columns=USER, column="few"), "few has 2 groups.*n = 4 workers.*Use n=2 or fewer"),
        (lambda: by_column(SORTED, 4, columns={"c": [1, 2]}, column="c"), "has 2 values for 600 samples"),
        (lambda: by_cluster(SORTED, 4, inputs=torch.ones(600, 2)), "k-means has 1 groups"),
        (lambda: by_cluster(SORTED, 4, inputs=torch.ones(600, 2), clusters=3), r"clusters .*workers \(4\).*got 3"),
        (lambda: lognormal(SORTED, 4, sigma=-1), "sigma .*got -1"),
        (lambda: power_law(SORTED, 4, exponent=float("nan")), "exponent .*got nan"),
        (lambda: power_law(SORTED, 4, exponent="1"), "exponent must be a number, got '1'.*without quotes"),
        (lambda: dirichlet(SORTED, 4, alpha="0.1"), "alpha must be a number, got '0.1'.*without quotes"),
    ],
)
def test_invalid_partition_arguments_raise_descriptive_errors(call, words):
    with pytest.raises(ValueError, match=words):
        call()


@pytest.mark.parametrize("kind", [torch.int8, torch.uint8, torch.int32, "numpy", "list"])
def test_labels_of_any_integer_type_give_the_same_partition(kind):
    fixed = SORTED.numpy().copy()
    fixed.flags.writeable = False  # as those of pandas are
    labels = {"numpy": fixed, "list": SORTED.tolist()}.get(kind) if isinstance(kind, str) else SORTED.to(kind)
    p, same = dirichlet(labels, 8, 0.1, seed=0), dirichlet(SORTED, 8, 0.1, seed=0)
    assert all(torch.equal(a, b) for a, b in zip(p, same))
    assert torch.equal(p.counts, same.counts)
    assert [len(part) for part in p.matching(labels)] == same.sizes.tolist()
    assert iid(SORTED > 4, 2).counts.sum(0).tolist() == [300, 300]


def test_matching_gives_workers_test_samples_of_their_training_labels():
    train = by_label(SORTED, 5, 2, seed=0)
    test = torch.arange(9, -1, -1).repeat_interleave(10)  # another order of first appearance
    parts = train.matching(test)
    assert everything(parts) == list(range(100))
    for i, part in enumerate(parts):
        assert set(test[part].tolist()) == set(train.classes[train.counts[i] > 0].tolist())
    with pytest.raises(ValueError, match="label 10 is not one"):
        train.matching(torch.tensor([10]))


def test_report_counts_samples_and_labels():
    lines = by_label(SORTED, 10, 1, seed=0).report().splitlines()
    assert lines[0].startswith("10 workers hold 600 of 600 samples, 60 to 60 each")
    assert "0.900 at most" in lines[0]
    assert len(lines) == 12
    assert lines[2].split()[:3] == ["0", "60", "0.900"]
    assert lines[2].count("·") == 9
    assert len(iid(SORTED, 100).report().splitlines()) <= 7


def test_dirichlet_handles_extreme_alpha_and_rejects_invalid_alpha():
    y = torch.arange(10).repeat(100)
    assert float(dirichlet(y, 10, 1e308).distance.max()) == 0
    assert dirichlet(y, 10, 1e6).sizes.tolist() == pytest.approx([100] * 10, abs=3)
    assert (dirichlet(y, 10, 1e-200).counts > 5).sum(0).tolist() == [1] * 10  # each label has one owner
    for alpha in (1e-308, 0.0, -1.0, float("inf"), float("nan")):
        with pytest.raises(ValueError, match="must be finite and >= 1e-200"):
            dirichlet(y, 10, alpha)


def test_group_partitions_keep_groups_intact_and_balance_sizes():
    p = by_column(SORTED, 8, columns=USER, column="user")
    owners = [{i for i, part in enumerate(p) if user in USER["user"][part]} for user in range(37)]
    assert all(len(o) == 1 for o in owners)
    assert int(p.sizes.max() - p.sizes.min()) <= 17  # at most one user more
    assert all(
        (SORTED[part] % 10).unique().numel() == 1 for part in by_column(SORTED, 10, columns={"c": SORTED}, column="c")
    )
    clusters = by_cluster(SORTED, 10, inputs=torch.eye(10)[SORTED])  # ten points: ten clusters
    assert (clusters.counts > 0).sum(1).tolist() == [1] * 10


def test_by_time_splits_chronologically_and_rejects_unsortable_times():
    day = torch.randperm(600)
    parts = by_time(SORTED, 7, columns={"day": day}, column="day")
    assert all(int(day[a].max()) < int(day[b].min()) for a, b in zip(parts, parts[1:]))
    assert [len(part) for part in by_time(SORTED, 7, columns={})] == [86] * 5 + [85] * 2
    with pytest.raises(ValueError, match="column day holds '2.1.2026'.*cannot be sorted by time"):
        by_time(SORTED[:2], 2, columns={"day": ["2.1.2026", "10.1.2026"]}, column="day")
    with pytest.raises(ValueError, match="column day holds '2026-01-02 10:30 AM'"):
        by_time(SORTED[:2], 2, columns={"day": ["2026-01-02 10:30 AM", "2026-01-02 09:30 PM"]}, column="day")
    with pytest.raises(ValueError, match="column day holds nan"):
        by_time(SORTED[:2], 2, columns={"day": [1.0, float("nan")]}, column="day")


def test_power_law_and_lognormal_sizes_match_their_distributions():
    sizes = power_law(torch.zeros(100_000, dtype=torch.int64), 5, exponent=2).sizes.double()
    torch.testing.assert_close(sizes / sizes[0], torch.arange(1, 6).double() ** -2, rtol=1e-3, atol=0)
    spread = lognormal(torch.zeros(10**6, dtype=torch.int64), 2000, sigma=0.5).sizes.log()
    assert float(spread.std()) == pytest.approx(0.5, abs=0.03)  # ± 0.5/√(2 · 2000)
    assert int(lognormal(SORTED, 500, sigma=10).sizes.min()) == 1
