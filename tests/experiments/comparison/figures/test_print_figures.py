"""What lets a figure go into a paper unedited: captions, heat maps, reference slopes, names, markers and labels."""

import math
from itertools import combinations

import numpy as np
import pytest

import experiments
from experiments import compare as command
from experiments.compare import compare
from experiments.comparison.figures.figure import make_figure
from experiments.comparison.figures.guides import label_log_axes
from experiments.comparison.figures.styles import assign_markers
from tests.support.comparisons import RATE, read_cells, rise, setting, write, write_point, write_run


@pytest.fixture(scope="module")
def rates(tmp_path_factory):
    folder = tmp_path_factory.mktemp("rates")
    write_point(folder, 2, [0.1, 0.6], [0.1, 0.8], n=4)
    write_point(folder, 1, [0.1, 0.4], [0.1, 0.6], n=4)
    write_point(folder, 4, 0.9, 0.9, n=4, diverged=[0, 1])
    write_point(folder, 1, [0.6, 0.8], [0.6, 0.9], n=8)
    write_point(folder, 2, 0.3, 0.1, n=8, diverged=[1])
    return folder


@pytest.mark.parametrize("layout", [{"columns": "n"}, {"where": {"n": 8}}])
def test_captions_take_the_remarks_and_keep_the_caveats(rates, layout):
    result = compare(rates, by=RATE, target=0.5, xscale="log", baseline="lr=1", caption=True, **layout)
    assert not result.figure.texts
    assert {axes.get_xlabel() for axes in result.figure.axes} == {"round"}
    assert not any("diverged" in text.get_text() for text in result.figure.legends[0].texts)
    for fact in ("standard error", "x = 0 omitted", "target 0.5", "diverged", "imprecise", "one seed"):
        assert fact in result.captions["figure"].lower()
    for unwanted in (str(rates), "Train with", "Run 5", "minus that of", "divided by"):
        assert unwanted not in result.captions["figure"]
    assert "footnotesize" not in result.table("latex")
    assert r"% \caption{Mean $\pm$ standard error" in result.table("latex")


def test_the_command_prints_escaped_captions(rates, tmp_path):
    lines = []
    options = ["n=4", f"tuned={RATE}", "caption=true", "format=latex", "names={optimizer.lr: η}", "slope=1/2"]
    assert command.main([str(rates), *options, f"out={tmp_path / 'a.svg'}"], lines.append) == 0
    assert lines[-1].startswith("% figure caption: ")
    assert r"best $\eta$" in lines[-1]
    assert "optimistic" in lines[-1]


@pytest.mark.parametrize(
    ("target", "cells"),
    [(None, ["0.5", "0.85", "0.7", "0.3 ×", "×", "n/a"]), (0.6, ["20 ×", "10", "18.6", "×", "×", "n/a"])],
)
def test_a_heat_map_has_the_cells_of_the_table(rates, target, cells):
    panel = compare(rates, by=RATE, columns="n", plot="heatmap", target=target, width=3.3).figure.axes[0]
    assert [label.get_text() for label in panel.get_yticklabels()] == ["1", "2", "4"]
    assert [text.get_text() for text in panel.texts] == cells
    mesh = panel.collections[0]
    worse, better = mesh.to_rgba(mesh.get_array().ravel()[:2])
    assert sum(better) > sum(worse)


def test_a_reference_line_has_its_slope_and_meets_the_first_point(rates):
    figure = compare(rates, x="n", tuned=RATE, slope=-0.5).figure
    x, y = figure.axes[0].lines[-1].get_data()
    assert y == pytest.approx(0.7 * np.sqrt(4 / x))
    assert figure.legends[0].texts[-1].get_text() == "slope −0.5"


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"slope": "steep"}, "must be numbers"),
        ({"slope": math.nan}, "must be numbers"),
        ({"slope": 1, "yscale": "linear"}, "logarithmic"),
        ({"slope": 1, "x": "topology"}, "positive numbers"),
        ({"plot": "heatmap"}, "needs rows and columns"),
    ],
)
def test_figures_that_cannot_be_drawn_are_refused(rates, options, message):
    with pytest.raises(ValueError, match=message):
        compare(rates, **options)


def test_graphs_are_named_and_each_panel_has_a_line_of_the_table(tmp_path):
    for alpha in (1, 2):
        for topology, gap, slope in (("ring", 0.05, 0.005), ("torus", 0.4, 0.008)):
            write_run(tmp_path, setting(topology=topology, alpha=alpha), rise(alpha * slope), spectral_gap=gap)
    result = compare(tmp_path, x="spectral_gap", columns="partition.alpha", names={"torus": "Torus"}, target=0.1)
    points = {text.get_text(): text.xy for text in result.figure.axes[1].texts}
    assert points == {"ring": pytest.approx((0.05, 10)), "Torus": pytest.approx((0.4, 6.25))}
    assert ["ring", "Torus"] in read_cells(result)
    assert ["DPSGD, alpha = 2", "0.5000", "0.8000"] in read_cells(result)


def test_a_method_keeps_its_marker_in_any_company_and_under_any_name():
    markers = assign_markers(["allreduce", "dpsgd", "adpsgd", "choco_qsgd", "choco_topk", "parameter_server", "mine"])
    for pair in combinations(reversed(markers), 2):
        assert assign_markers(pair).items() <= markers.items()
    assert assign_markers(["Ours"], {"Ours": ("mine", "")})["Ours"] == markers["mine"]
    assert len(set(assign_markers([f"dpsgd {k}" for k in range(12)]).values())) == 12


def test_unknown_labels_get_distinct_markers_that_a_line_does_not_hide():
    from matplotlib.lines import Line2D

    markers = assign_markers([*"abcdefghijk", "gradient_tracking"])
    assert len(set(markers.values()) & set(Line2D.filled_markers)) == 12
    assert assign_markers(["gradient_tracking"]).items() <= markers.items()


@pytest.mark.parametrize("limits", [(57, 175), (0.91, 0.97), (1.1, 95), (2e-7, 9e-6), (3, 8e5), (2.1e6, 2.9e6)])
def test_a_logarithmic_axis_is_labelled_over_its_whole_range(limits):
    panel = make_figure(3.3, 2).add_subplot(yscale="log", ylim=limits)
    label_log_axes(panel)
    low, high = limits
    labels = {label.get_text(): label.get_position()[1] for label in panel.get_yticklabels()}
    shares = [math.log(y / low, high / low) for text, y in labels.items() if text and low <= y <= high]
    assert 3 <= len(shares) <= 8
    assert min(shares) < 0.3
    assert max(shares) > 0.7


def test_the_local_training_loss_gets_no_verdict(tmp_path):
    for topology, loss in (("ring", 0.6), ("complete", 0.9)):
        for seed in range(5):
            write(tmp_path / f"{topology}{seed}", setting(seed, topology=topology), **{"train/loss": loss + seed / 99})
    result = compare(tmp_path, y="train/loss", baseline="complete", figure=False)
    assert "better" not in str(result)
    assert "mathbf" not in result.table("latex")
    assert "local train loss" in result.table("latex")
    assert "own last batch" in result.table("csv")


def test_the_legend_explains_only_a_count_that_the_table_has(rates):
    assert "gave a value" not in compare(rates, where={"n": 4}, figure=False).table()
    assert "(1/2): only 1 of 2" in compare(rates, where={"n": 8}, figure=False).table()


def test_load_marks_the_copies_of_a_run(tmp_path, caplog):
    for _ in range(3):
        write_point(tmp_path, 1, 0.5, 0.7)
    table = experiments.load(tmp_path).query("round == 10")
    assert len(table) == 6
    assert table[~table.duplicate]["eval/average/accuracy"].sem() == pytest.approx(0.1)
    assert "4 of 6 runs repeat" in caplog.text
