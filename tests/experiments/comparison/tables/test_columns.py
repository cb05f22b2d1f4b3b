"""A table of methods by settings: every cell has its own runs, and every claim is made within one column."""

import csv
import io
import math
import re
from types import SimpleNamespace

import pytest

from experiments import compare as command
from experiments.compare import compare
from experiments.comparison.html_page import page
from experiments.comparison.tables.table import markdown
from experiments.record import records, writing
from tests.support.comparisons import (
    ACCURACY,
    GAINS,
    config,
    open_in_browser,
    read_cells,
    read_data,
    setting,
    write,
    write_cell,
    write_skews,
)


@pytest.fixture(scope="module")
def skews(tmp_path_factory):
    return write_skews(tmp_path_factory.mktemp("skews"))


def test_methods_are_rows_and_settings_are_columns(skews):
    result = compare(skews, by="algorithm", columns="partition.alpha", figure=False)
    assert read_cells(result) == [
        ["accuracy of the averaged model"],
        ["algorithm", "alpha = 1", "alpha = 0.1", "alpha = 0.01"],
        ["DPSGD", "0.960 ± 0.006", "0.860 ± 0.006", "0.510 ± 0.006"],
        ["Tracking", "0.930 ± 0.006", "0.910 ± 0.006", "0.710 ± 0.006"],
        ["Diffusion", "0.910 ± 0.006", "0.810 ± 0.006", "0.610 ± 0.006"],
        ["mean ± standard error over 3 runs"],
    ]
    for by in (None, "algorithm,partition.alpha"):
        assert compare(skews, by=by, columns="partition.alpha", figure=False).table() == result.table()
    assert result.rows[1]["label"] == "DPSGD, alpha = 0.1"
    assert result.rows[1][ACCURACY].mean == pytest.approx(0.86)


def test_bold_type_is_decided_within_each_column_in_every_format(skews):
    result = compare(skews, columns="partition.alpha", figure=False)
    winners = ["0.960", "0.910", "0.710"]
    assert re.findall(r"\\mathbf\{([\d.]+)", result.table("latex")) == winners
    assert re.findall(r"\*\*([\d.]+)", result.table("markdown")) == winners
    assert re.findall(r"<b>([\d.]+)", result._repr_html_()) == winners
    assert re.findall(r"<b>([\d.]+) ±", page(result)) == winners
    lines = list(csv.DictReader(io.StringIO(result.table("csv"))))
    assert [line["alpha = 0.01: leading"] for line in lines] == ["", ACCURACY, ""]
    assert float(lines[2][f"alpha = 0.1: {ACCURACY}"]) == pytest.approx(0.81)
    assert sum(note.startswith("fewer than 5 seeds") for note in result.notes) == 1
    assert any(
        f"alpha = 0.01: {ACCURACY}: Tracking is significantly better (95 %) than every" in note for note in result.notes
    )


def test_baseline_differences_are_computed_within_each_column(skews):
    result = compare(skews, columns="partition.alpha", baseline="dpsgd", target=0.4, figure=False)
    for alpha, column in zip((1, 0.1, 0.01), result.grid.cells.values(), strict=True):
        ours, theirs = GAINS["Tracking"][alpha], GAINS["DPSGD"][alpha]
        assert column["Tracking"]["difference"].mean == pytest.approx(ours - theirs)
        ratios = [(0.8 + ours + seed / 100) / (0.8 + theirs + seed / 100) for seed in range(3)]
        assert column["Tracking"]["speed-up in round"].mean == pytest.approx(math.prod(ratios) ** (1 / 3))
    assert ["difference from DPSGD"] in read_cells(result)


def test_a_missing_cell_is_shown_as_missing(tmp_path):
    write_skews(tmp_path, without=[("DPSGD", 1), ("Diffusion", 0.01)])
    result = compare(tmp_path, columns="partition.alpha", baseline="dpsgd", figure=False)
    lines = read_cells(result)
    assert lines[1][1:] == ["alpha = 0.01", "alpha = 0.1", "alpha = 1"]  # they came in no order
    assert (lines[2], lines[4][1]) == (["DPSGD", "0.510 ± 0.006", "0.860 ± 0.006", "n/a"], "n/a")
    assert "alpha = 1: the baseline DPSGD has no runs, so there are no differences" in result.notes
    assert "& n/a" in result.table("latex")
    assert next(csv.DictReader(io.StringIO(result.table("csv"))))[f"alpha = 1: {ACCURACY}"] == ""
    assert command.main([str(tmp_path), "columns=partition.alpha", "format=parquet", "out=null"]) == 0
    stored = pytest.importorskip("pandas").read_parquet(tmp_path / "compare.parquet")
    assert stored[f"alpha = 1: {ACCURACY}"].isna().tolist() == [True, False, False]
    result = compare(tmp_path, columns="partition.alpha", figure=False)
    assert result.table("parquet") == (tmp_path / "compare.parquet").read_bytes()


def test_two_keys_give_a_header_of_two_levels(tmp_path):
    for topology in ("ring", "torus"):
        for n in (4, 16):
            write_cell(tmp_path, n / 100 + (topology == "torus") / 100, topology=topology, n=n)
    result = compare(tmp_path, columns="topology,n")
    assert read_cells(result)[1:3] == [["ring", "torus"], ["algorithm", "n = 4", "n = 16", "n = 4", "n = 16"]]
    assert [cell[:5] for cell in read_cells(result)[3]] == ["DPSGD", "0.850", "0.970", "0.860", "0.980"]
    assert r" & \multicolumn{2}{c}{ring} & \multicolumn{2}{c}{torus} \\" in result.table("latex")
    assert result._repr_html_().count('colspan="2"') == 2
    assert [axes.get_title() for axes in result.figure.axes][1:3] == ["ring, n = 16", "torus, n = 4"]
    assert not any("differ" in note for note in result.notes if "seeds" not in note)
    by_default = compare(tmp_path, columns="topology", figure=False)
    assert [line[0] for line in read_cells(by_default)[2:4]] == ["DPSGD n=4", "DPSGD n=16"]
    assert list(by_default.grid.columns) == [("ring",), ("torus",)]


def test_graph_free_method_appears_in_every_topology_column(tmp_path):
    for topology in ("ring", "torus"):
        write_cell(tmp_path, 0.1, algorithm="AllReduce", topology=topology, by="tree")
        write_cell(tmp_path, (topology == "torus") / 20, topology=topology)
    result = compare(tmp_path, columns="topology", baseline="allreduce", figure=False)
    differences = [column["DPSGD"]["difference"].mean for column in result.grid.cells.values()]
    assert differences == pytest.approx([-0.1, -0.05])
    assert "topology does not apply to AllReduce, so every column shows the same runs for it" in result.notes


def test_a_partition_without_the_key_has_a_column_of_its_own(tmp_path):
    write_cell(tmp_path, alpha=None, algorithm="Tracking")
    write_cell(tmp_path, alpha=0.1)
    result = compare(tmp_path, columns="partition.alpha", figure=False)
    assert {column: list(rows) for column, rows in result.grid.cells.items()} == {
        ("iid",): ["Tracking"],
        ("alpha = 0.1",): ["DPSGD"],
    }


def test_a_method_that_is_tuned_for_each_column_keeps_its_row(tmp_path):
    for alpha in (1, 0.1):
        write_cell(tmp_path, alpha=alpha, optimizer={"lr": alpha / 2})
        for ratio in (0.1, 0.01):
            compressor = {"_target_": "gossip.TopK", "ratio": ratio}
            write_cell(tmp_path, alpha=alpha, algorithm="Choco", compressor=compressor, optimizer={"lr": alpha * ratio})
    result = compare(tmp_path, columns="partition.alpha", figure=False)
    assert result.grid.methods == ["DPSGD", "Choco TopK ratio=0.1", "Choco TopK ratio=0.01"]
    assert [row["runs"] for row in result.rows] == [3] * 6
    assert (
        result.notes[0]
        == "the cells also differ in the learning rate optimizer.lr (5 values, which y=optimizer.lr shows)"
    )


def test_columns_accepts_an_option_that_only_one_method_has(tmp_path):
    write_cell(tmp_path)
    for gamma in (0.1, 0.5):
        write_cell(tmp_path, gamma / 10, algorithm="Choco", gamma=gamma)
    result = compare(tmp_path, columns="algorithm.gamma", figure=False)
    assert [[cell[:5] for cell in line] for line in read_cells(result)[2:4]] == [
        ["DPSGD", "0.810", "0.810"],
        ["Choco", "0.820", "0.860"],
    ]


def test_runs_that_diverged_or_stopped_are_marked_in_their_cell(tmp_path):
    write_skews(tmp_path, without=[("Diffusion", 0.01)])
    write(tmp_path / "stopped", setting(0, "Diffusion", 0.01), stop=20)
    diverged = write(tmp_path / "diverged", setting(3, "Tracking", 0.1), stop=20)
    writing.write_status(diverged, {"status": "diverged", "done": 20, "planned": 50})
    result = compare(tmp_path, columns="partition.alpha")
    lines = read_cells(result)
    assert lines[3][2] == "0.910 ± 0.006 (3/4)"
    assert re.fullmatch(r"0.320 \(round \d+/50\)", lines[4][3])
    assert not result.make_sheet().blocks[0][1]["Tracking"][1].bold
    assert "Tracking (runs diverged or failed at alpha = 0.1)" in [t.get_text() for t in result.figure.legends[0].texts]


def test_each_column_has_a_panel_and_a_method_has_one_style(tmp_path):
    write_skews(tmp_path, without=[("Tracking", 0.1)])
    figure = compare(tmp_path, columns="partition.alpha").figure
    (legend,) = figure.legends
    colours = {text.get_text(): line.get_color() for text, line in zip(legend.texts, legend.get_lines())}
    assert len(set(colours.values())) == 3
    for axes, alpha in zip(figure.axes, (1, 0.1, 0.01), strict=True):
        assert axes.get_title() == f"alpha = {alpha}"
        assert axes.get_ylim() == figure.axes[0].get_ylim()
        expected = {colours[name]: 0.81 + GAINS[name][alpha] for name in GAINS if (name, alpha) != ("Tracking", 0.1)}
        assert {line.get_color(): line.get_ydata()[-1] for line in axes.lines} == pytest.approx(expected)


def test_a_config_key_on_the_x_axis_shows_final_values_with_intervals(skews):
    result = compare(skews, x="partition.alpha", interval="t", at=("round", 30))
    (axes,) = result.figure.axes
    assert (axes.get_xlabel(), axes.get_xscale()) == ("partition.alpha", "log")
    lines = [line for line in axes.lines if line.get_linestyle() != "None"]
    for line, bars, gains in zip(lines, axes.collections, GAINS.values(), strict=True):
        assert list(line.get_xdata()) == [0.01, 0.1, 1]
        assert list(line.get_ydata()) == pytest.approx([0.6 * (0.81 + gains[alpha]) for alpha in (0.01, 0.1, 1)])
        (_, low), (_, high) = bars.get_segments()[0]
        assert (high - low) / 2 == pytest.approx(0.6 * 4.303 * 0.01 / math.sqrt(3), rel=1e-3)
    assert read_cells(result)[1][1:] == ["alpha = 1", "alpha = 0.1", "alpha = 0.01"]


def test_categorical_x_axis_has_a_panel_per_column(tmp_path):
    for topology in ("ring", "torus"):
        for n in (4, 16):
            write_cell(tmp_path, n / 100, topology=topology, n=n)
    figure = compare(tmp_path, x="topology", columns="n").figure
    assert [axes.get_title() for axes in figure.axes] == ["n = 4", "n = 16"]
    assert [label.get_text() for label in figure.axes[1].get_xticklabels()] == ["ring", "torus"]
    assert list(figure.axes[1].lines[0].get_ydata()) == pytest.approx([0.97, 0.97])


def test_the_page_has_the_panels_and_the_final_values(skews):
    data = read_data(page(compare(skews, x="partition.alpha", figure=False)))
    assert (data["x"], data["panels"]) == ("partition.alpha", ["alpha = 1", "alpha = 0.1", "alpha = 0.01"])
    assert [(series["panel"], series["row"]) for series in data["series"]] == [divmod(k, 3) for k in range(9)]
    finals = data["finals"]["series"][1]["keys"]
    assert (finals["partition.alpha"], finals[ACCURACY][0]) == ([[0.01, 0.1, 1]], [0.71, 0.91, 0.93])


@pytest.mark.integration
def test_a_browser_draws_a_chart_for_each_column(skews, tmp_path):
    drawn = open_in_browser(page(compare(skews, columns="partition.alpha", figure=False)), tmp_path)
    assert re.findall("<h3>(.*?)</h3>", drawn) == ["alpha = 1", "alpha = 0.1", "alpha = 0.01"]
    assert drawn.count('class="trace scatter') == 27  # nine curves, each with the two ends of its interval


def test_wandb_runs_give_the_same_table_as_local_runs(skews, monkeypatch, capsys, tmp_path):
    def serve(run):
        state = {"id": run.folder.name, "config": run.header["config"], "state": "finished", "created_at": "2026-01-01"}
        return SimpleNamespace(**state, scan_history=lambda use_cache: iter(run.rows))

    served = [serve(records.read(path)) for path in sorted(records.find(skews), key=lambda path: int(path.name))]
    monkeypatch.setattr("wandb.Api", lambda timeout: SimpleNamespace(runs=lambda path, lazy: served))
    printed = []
    for source in (str(skews), "wandb:us/skews"):
        options = ["x=partition.alpha", "names={tracking: GT}", "percent=true", "baseline=dpsgd", "format=latex"]
        assert command.main([source, *options, f"out={tmp_path / 'figure.pdf'}"]) == 0
        printed.append(capsys.readouterr().out)
    assert printed[0] == printed[1]
    assert r"GT & $93.0" in printed[1]


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"columns": "partition.alfa"}, "Did you mean partition.alpha"),
        ({"columns": []}, "must name at least one key"),
        ({"x": "n"}, "x=n is a config key that has the same value in all runs"),
        ({"x": "partition.alpha,algorithm"}, "Use x=partition.alpha columns=algorithm"),
        ({"x": "partition.alpha", "plot": "pareto"}, "plot=pareto needs a cost"),
        ({"columns": "partition.alpha", "baseline": "choco"}, "matches no row"),
        ({"columns": "partition.alpha", "width": 0.5}, "from 1 to 100 inches"),
    ],
)
def test_invalid_grid_options_raise_value_error(skews, options, words):
    with pytest.raises(ValueError, match=words):
        compare(skews, **options)


def test_config_key_named_like_an_option_still_filters_runs(tmp_path, capsys):
    for percent in (10, 20):
        write(tmp_path / str(percent), config() | {"percent": percent}, gain=percent / 1000)
    assert command.main([str(tmp_path), "percent=20", "out=null", "format=csv"]) == 0
    assert capsys.readouterr().out.splitlines()[1].startswith("DPSGD,1,0.82,")


def test_markdown_escapes_dollar_signs_which_viewers_read_as_formulas():
    assert markdown("cost $5 and $6") == r"cost \$5 and \$6"
