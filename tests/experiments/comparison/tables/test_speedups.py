"""`speedup=` against ratios by hand, and the limits and the ticks of an axis."""

import math

import numpy as np
import pytest
from scipy import stats

from experiments.compare import compare
from experiments.record import writing
from tests.support.comparisons import ACCURACY, read_cells, setting

FACTORS = {1: [1.0, 1.2, 0.9], 2: [1.1, 1.2, 1.2], 4: [1.5, 1.6, 1.4]}  # by n and seed: the time over the ideal one


def write_scaling(folder, epochs=lambda n: 1, **more):
    for algorithm, price in {"DPSGD": 1, "AllReduce": 3}.items():
        for n, factors in FACTORS.items():
            for seed, factor in enumerate(factors):
                config = setting(seed, algorithm, n=n) | {key: value(n) for key, value in more.items()}
                header = writing.make_header(config, choices={})
                record = writing.Writer(folder / f"{algorithm}{n}{seed}", header, planned=10)
                for k in range(11):
                    costs = {"round": k, "epoch": epochs(n) * k / 10, "simulated": price * factor * k / n}
                    record.log(costs | {ACCURACY: k / 10})
                record.finish()
    return folder


def format_ratio(ratios):
    logs = np.log(ratios)
    half = stats.t.ppf(0.975, len(logs) - 1) * stats.sem(logs)
    return "{:.2f} [{:.2f}, {:.2f}]".format(*(math.exp(logs.mean() + each) for each in (0, -half, half)))


def list_ideal_lines(result):
    return [line for line in result.figure.axes[-1].lines if line.get_linestyle() == ":"]


@pytest.mark.parametrize("cost", [{"y": "simulated"}, {"x": "n,simulated", "target": 0.55}])
@pytest.mark.parametrize(("reference", "price"), [("n=1", 1), ("allreduce,n=1", 3)])
def test_speedup_is_the_geometric_mean_of_paired_ratios(tmp_path, cost, reference, price):
    result = compare(write_scaling(tmp_path), **{"x": "n", "by": "algorithm", "speedup": reference} | cost)
    row = [cells for cells in read_cells(result) if cells[0].lower() == "dpsgd"][-1]
    assert row[-1] == format_ratio([price * 4 * one / four for one, four in zip(FACTORS[1], FACTORS[4])])
    (ideal,) = list_ideal_lines(result)
    assert ideal.get_xydata()[[0, -1]].tolist() == [[1, 1], [4, 4]]


def test_unequal_work_has_a_note_and_no_ideal_line(tmp_path):
    result = compare(write_scaling(tmp_path, epochs=lambda n: n), x="n", y="simulated", by="algorithm", speedup="n=1")
    assert any("unequal work" in note for note in result.notes)
    assert not list_ideal_lines(result)


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"speedup": "n=3"}, "matches no column"),
        ({"speedup": "sgp"}, "speedup="),
        ({"speedup": "n=1", "baseline": "dpsgd"}, "Remove one"),
        ({"speedup": "n=1", "y": "accuracy"}, "divides costs"),
        ({"ylim": "2,1"}, "lower and an upper end"),
        ({"xlim": "3"}, "lower and an upper end"),
    ],
)
def test_invalid_option_raises(tmp_path, options, words):
    with pytest.raises(ValueError, match=words):
        compare(write_scaling(tmp_path), **{"x": "n", "y": "simulated", "by": "algorithm"} | options)


def test_limits_bound_the_axes_and_leave_the_table(tmp_path):
    plain = compare(write_scaling(tmp_path), x="round")
    bounded = compare(tmp_path, x="round", xlim="2,8", ylim=(0.5, None))
    ax = bounded.figure.axes[0]
    assert (ax.get_xlim(), ax.get_ylim()) == ((2, 8), (0.5, plain.figure.axes[0].get_ylim()[1]))
    assert bounded.table() == plain.table()


def test_axis_of_bandwidths_has_megabits(tmp_path):
    write_scaling(tmp_path, cost=lambda n: {"links": {"nic": 1.25e6 * n}})
    result = compare(tmp_path, x="cost.links.nic", y="simulated", by="algorithm")
    assert [tick.get_text() for tick in result.figure.axes[0].get_xticklabels()] == [
        f"{k} Mbit/s" for k in (10, 20, 40)
    ]


def test_axis_of_bandwidths_that_the_user_has_named_keeps_its_bytes(tmp_path):
    write_scaling(tmp_path, cost=lambda n: {"links": {"nic": 1e6 * n}})
    names = {"cost.links.nic": "bandwidth (bytes/s)"}
    ax = compare(tmp_path, x="cost.links.nic", y="simulated", by="algorithm", names=names).figure.axes[0]
    assert ax.get_xlabel() == "bandwidth (bytes/s)"
    assert [float(tick.get_text()) for tick in ax.get_xticklabels()] == [1e6, 2e6, 4e6]
