"""The figures and tables of a theory paper: spectral gaps, the cost to a target, and the chosen hyperparameters."""

import math
import statistics

import numpy as np
import pytest

from experiments import compare as command
from experiments.compare import compare
from experiments.comparison.stats.statistics import estimate_difference
from tests.support.comparisons import ACCURACY, read_cells, rise, setting, tuned, write, write_run

SEEDS = (0, 1, 2)


def read_line(result):
    """Return the points of the only method in the figure."""
    (line,) = [line for line in result.figure.axes[0].lines if line.get_linestyle() != "None"]
    return list(line.get_xdata()), list(line.get_ydata())


@pytest.fixture
def graphs(tmp_path):
    for topology, gap, slope in (("torus", 0.4, 0.016), ("ring", 0.05, 0.01), ("complete", 1.0, 0.02)):
        for seed in SEEDS:
            write_run(tmp_path, setting(seed, topology=topology), rise(slope), spectral_gap=gap)
    return tmp_path


def test_the_final_metric_is_plotted_against_the_spectral_gap(graphs):
    result = compare(graphs, x="spectral_gap", by="algorithm")
    assert read_line(result) == ([0.05, 0.4, 1.0], pytest.approx([0.5, 0.8, 1.0]))


def test_the_rounds_to_a_target_are_plotted_against_the_spectral_gap(graphs):
    result = compare(graphs, x="spectral_gap", by="algorithm", target=0.4)
    assert read_line(result) == ([0.05, 0.4, 1.0], pytest.approx([40, 25, 20]))
    assert "target" in result.figure.axes[0].get_ylabel()


def test_a_missed_target_has_no_point(graphs):
    _, rounds = read_line(compare(graphs, x="spectral_gap", by="algorithm", target=0.64))
    assert math.isnan(rounds[0])
    assert rounds[1:] == pytest.approx([40, 32])


def test_the_seeds_of_a_random_graph_share_their_mean_gap(tmp_path):
    for seed, gap in zip(SEEDS, (0.1, 0.2, 0.6)):
        write_run(tmp_path, setting(seed, topology="random_regular"), rise(0.01), spectral_gap=gap)
        write_run(tmp_path, setting(seed, topology="complete"), rise(0.02), spectral_gap=1.0)
    result = compare(tmp_path, x="spectral_gap", by="algorithm")
    assert read_line(result)[0] == [0.3, 1.0]
    assert any("mean over the seeds" in note for note in result.notes)


def test_runs_without_any_gap_get_an_error(tmp_path):
    write_run(tmp_path, setting(), rise(0.01))
    with pytest.raises(ValueError, match="No run has recorded a spectral_gap"):
        compare(tmp_path, x="spectral_gap")


def test_the_bytes_to_a_target_are_plotted_against_any_config_key(tmp_path):
    for n in (2, 4, 8):
        write_run(tmp_path, setting(n=n), rise(0.0025 * n))
    result = compare(tmp_path, x="n,megabytes", target=0.2)
    assert read_line(result) == ([2, 4, 8], pytest.approx([40, 20, 10]))
    assert "MB sent" in result.figure.axes[0].get_ylabel()


@pytest.fixture
def cells(tmp_path):
    rates = {("DPSGD", 1): 0.5, ("DPSGD", 0.1): 0.25, ("Choco", 1): 0.4, ("Choco", 0.1): 0.125}
    for (algorithm, alpha), lr in rates.items():
        for seed in SEEDS:
            write_run(tmp_path, tuned(lr, seed=seed, algorithm=algorithm, alpha=alpha), rise(0.01))
    return tmp_path


def test_config_keys_in_y_give_the_table_of_hyperparameters(cells):
    result = compare(cells, by="algorithm", columns="partition.alpha", y="optimizer.lr")
    assert read_cells(result)[-2:] == [["DPSGD", "0.5", "0.25"], ["Choco", "0.4", "0.125"]]
    assert r"\mathbf" not in result.table("latex")


def test_a_target_needs_a_metric_in_y(cells):
    with pytest.raises(ValueError, match="target= needs a metric in y"):
        compare(cells, y="optimizer.lr", target=0.5)


def test_rows_of_tuned_cells_name_their_setting(cells):
    labels = [row["label"] for row in compare(cells, by="algorithm", figure=False).rows]
    assert ["alpha=0.1" in label for label in labels] == [False, True, False, True]


def test_config_values_are_escaped_in_latex(tmp_path):
    write_run(tmp_path, setting() | {"note": "5% of_it"}, rise(0.01))
    assert r"5\% of\_it" in compare(tmp_path, y="note").table("latex")


def test_std_is_the_standard_deviation_over_seeds(tmp_path):
    finals = (0.5, 0.6, 0.9)
    for seed, final in zip(SEEDS, finals):
        write_run(tmp_path, setting(seed), [0.0, final])
    result = compare(tmp_path, interval="std", figure=False)
    assert result.rows[0][ACCURACY].error == pytest.approx(statistics.stdev(finals))
    assert "standard deviation" in result.table()


def test_last_averages_the_final_evaluations_of_each_run(tmp_path, capsys):
    write_run(tmp_path / "runs", setting(), [0.0, 0.3, 0.5, 0.4, 0.9])
    assert compare(tmp_path, last=3, figure=False).rows[0][ACCURACY].mean == pytest.approx(0.6)
    (early,) = compare(tmp_path, last=2, at=("round", 20), figure=False).rows
    assert early[f"{ACCURACY} at 20 round"].mean == pytest.approx(0.4)
    assert any("fewer than 9 evaluations" in note for note in compare(tmp_path, last=9, figure=False).notes)
    command.main([str(tmp_path / "runs"), "last=2", "out=null"])
    assert "0.65" in capsys.readouterr().out
    with pytest.raises(ValueError, match="last must be an integer >= 1, got 0"):
        compare(tmp_path, last=0)


@pytest.mark.parametrize(("seeds", "is_significant"), [((0, 1), False), ((0, 1, 2), True)])
def test_equal_differences_on_two_seeds_are_not_significant(tmp_path, seeds, is_significant):
    for seed in seeds:
        correct = 335 + 3 * seed
        write_run(tmp_path, setting(seed, "DPSGD"), [0.0, (correct + 1) / 360])
        write_run(tmp_path, setting(seed, "AllReduce"), [0.0, correct / 360])
    result = compare(tmp_path, by="algorithm", baseline="allreduce", figure=False)
    assert (result.table("latex").count(r"\mathbf{0.9") == 1) == is_significant
    assert any("is significantly better" in note for note in result.notes) == is_significant


@pytest.mark.parametrize("rounded", [float, np.float32])
@pytest.mark.parametrize("samples", [360, 10_000, 50_000])
def test_rounding_does_not_make_equal_differences_significant(samples, rounded):
    def accuracies(*correct):
        return {seed: float(rounded(count / samples)) for seed, count in enumerate(correct)}

    first = int(0.8 * samples)
    for second in range(first + 1, first + 30):
        theirs = accuracies(first, second)
        assert math.isnan(estimate_difference(accuracies(first + 1, second + 1), theirs)[1])
        assert estimate_difference(accuracies(first + 1, second + 2), theirs)[1] > 0


def test_methods_differ_in_marker(tmp_path):
    for index, algorithm in enumerate(("DPSGD", "GradientTracking", "ExactDiffusion")):
        write(tmp_path / algorithm, setting(algorithm=algorithm), gain=0.001 * index)
    lines = compare(tmp_path).figure.axes[0].lines
    assert len({line.get_marker() for line in lines}) == 3
