"""Figures and tables say what was measured: seeds are averaged, everything else is told apart or reported."""

import contextlib
import io
import json
import math
import os
import re
import sys
from pathlib import Path

import numpy as np
import pytest

from experiments import compare as command
from experiments.compare import Stat, compare
from experiments.comparison.stats import statistics
from experiments.comparison.tables.table import best, latex
from experiments.record import lock, records, writing
from tests.support import launch, values
from tests.support.comparisons import config, write

ROOT = Path(__file__).parents[3]
KEYS = "eval/average/accuracy,eval/mean/accuracy,eval/worst/accuracy,consensus/distance"


@pytest.fixture
def sweep(tmp_path):
    number = 0
    for algorithm, cost, gain in (("DPSGD", 1e6, 0.1), ("Choco", 2e4, 0.05), ("AllReduce", 9e5, 0.12)):
        for topology in ("ring", "torus"):
            for seed in (0, 1, 2):
                more = {"compressor": {"_target_": "gossip.TopK", "ratio": 0.01}} if algorithm == "Choco" else {}
                extra = 0.02 * (topology == "torus")
                write(tmp_path / str(number), config(seed, algorithm, topology, **more), gain=gain + extra, cost=cost)
                number += 1
    return tmp_path


def test_seeds_are_averaged_and_settings_are_told_apart(sweep):
    result = compare(sweep, x="megabytes,round", y=KEYS, by="algorithm,topology", target=0.9)
    names = [row["label"] for row in result.rows]
    assert names == [f"{a} {t}" for a in ("DPSGD", "Choco", "AllReduce") for t in ("ring", "torus")]
    first = result.rows[0]
    assert first["runs"] == 3
    assert first["eval/average/accuracy"] == Stat(pytest.approx(0.91), pytest.approx(0.01 / math.sqrt(3)), 3, 3)
    assert first["eval/worst/accuracy"].mean == pytest.approx(0.455)
    assert first["best eval/average/accuracy"].mean == pytest.approx(0.91)
    assert first["megabytes"].mean == pytest.approx(6.25)
    assert first["round to 0.9"].mean == pytest.approx(np.mean([50 * 0.9 / top for top in (0.9, 0.91, 0.92)]))
    assert result.rows[2]["megabytes to 0.9"].n == 0
    coarse, few, leader = result.notes
    assert "evaluate_every" in coarse
    assert few.startswith("fewer than 5 seeds in every row")
    assert "AllReduce torus is significantly better (95 %) than every other row" in leader
    curve = result.curves["DPSGD ring"]["round", "eval/average/accuracy"]
    assert curve.x == [0, 10, 20, 30, 40, 50]
    assert curve.y[-1] == pytest.approx(0.91)
    assert curve.error[-1] == pytest.approx(0.01 / math.sqrt(3))


@pytest.mark.parametrize(
    ("there", "names"), [(0, ["Choco TopK", "Choco Sign"]), (1, ["Choco TopK TopK", "Choco Sign Sign"])]
)
def test_label_repeats_compressor_only_if_the_algorithm_uses_another(tmp_path, there, names):
    for kind in ("TopK", "Sign"):
        own = {"_target_": f"gossip.{kind}", "ratio": 0.1}
        setting = config(algorithm="Choco", compressor=own) | {"compressor": own | {"ratio": 0.1 + there}}
        write(tmp_path / kind, setting)
    assert sorted(row["label"] for row in compare(tmp_path, by="algorithm,compressor").rows) == sorted(names)


def test_one_algorithm_on_several_graphs_has_several_colours(sweep):
    figure = compare(sweep, where={"algorithm": "Choco"}, by="algorithm,topology").figure
    assert len({line.get_color() for line in figure.axes[0].get_lines()}) == 2


def test_cost_to_target_averages_only_runs_that_reach_it(tmp_path):
    for seed in (0, 5):
        write(tmp_path / str(seed), config(seed))
    row = compare(tmp_path, x="bits", target=0.82).rows[0]
    assert str(row["round to 0.82"]) == "48.24 (1/2)"
    assert row["bits to 0.82"].mean == pytest.approx(5e7 * 0.82 / 0.85)
    sure = [{"round to 0.82": Stat.reached([rounds] * 2)} for rounds in (75.0, 100.0)]
    assert best([row, *sure], "round to 0.82") == {1}  # not the one that got there half of the time
    row = compare(tmp_path, x="bits", y="eval/average/loss", target=1.5, figure=False).rows[0]
    assert row["round to 1.5"].mean == pytest.approx((25 / 0.8 + 25 / 0.85) / 2)
    assert row["best eval/average/loss"].mean == pytest.approx(1.175)


def test_averaging_different_settings_adds_a_note(sweep):
    result = compare(sweep, by="algorithm", figure=False)
    (note, *_) = result.notes
    assert str(result).startswith(result.table())
    assert note in str(result)
    assert note.startswith("DPSGD averages runs that differ in more than the seed (topology._target_: ")
    assert "ring, torus), and the same holds for Choco, AllReduce. Add such a key to by=" in note


def test_settings_of_one_algorithm_are_never_merged(tmp_path):
    for k, (name, ratio) in enumerate((("TopK", 0.01), ("TopK", 0.1), ("Sign", None))):
        inner = {"_target_": f"gossip.{name}"} | ({"ratio": ratio} if ratio else {})
        write(tmp_path / str(k), config(0, "Choco", compressor=inner))
    write(tmp_path / "9", config(0))
    labels = [row["label"] for row in compare(tmp_path, figure=False).rows]
    assert labels == ["Choco TopK ratio=0.01", "Choco TopK ratio=0.1", "Choco Sign", "DPSGD"]
    write(tmp_path / "8", config(0, "Choco", compressor={"_target_": "gossip.RandK", "ratio": 0.5}, gamma=0.3))
    labels = [
        row["label"] for row in compare(tmp_path, where={"algorithm.compressor": "sign,randk"}, figure=False).rows
    ]
    assert labels == ["Choco Sign", "Choco RandK"]
    labels = [row["label"] for row in compare(tmp_path, by="algorithm.compressor.ratio", figure=False).rows]
    assert labels == [f"algorithm.compressor.ratio={v}" for v in ("0.01", "0.1", "None", "0.5")]


def test_a_learning_rate_in_by_is_named_once(tmp_path):
    for k, (algorithm, lr) in enumerate((a, lr) for a in ("DPSGD", "Choco") for lr in (0.1, 0.2)):
        optimizer = {"_target_": "torch.optim.SGD", "lr": lr}
        write(
            tmp_path / str(k),
            config(0, algorithm)
            | {"optimizer": optimizer, "algorithm": {"_target_": f"gossip.{algorithm}", "optimizer": optimizer}},
        )
    labels = [row["label"] for row in compare(tmp_path, by="algorithm,optimizer.lr", figure=False).rows]
    assert labels == [f"{a} optimizer.lr={lr}" for a in ("DPSGD", "Choco") for lr in (0.1, 0.2)]
    labels = [row["label"] for row in compare(tmp_path, by="algorithm,algorithm.optimizer.lr", figure=False).rows]
    assert labels == [f"{a} algorithm.optimizer.lr={lr}" for a in ("DPSGD", "Choco") for lr in (0.1, 0.2)]


def test_labels_and_filters_use_hydra_choice_names(tmp_path):
    """Several files of a group make one class; only what differs between runs of one choice is told besides."""
    clock = {"_target_": "gossip.Asynchronous", "geometric": False, "wait": True, "bound": None}
    swarm, topk = clock | {"geometric": True, "wait": False}, {"_target_": "gossip.TopK", "ratio": 0.1}
    runs = [({}, "lockstep"), (clock, "asynchronous"), (swarm, "swarm"), (swarm | {"bound": 3}, "swarm")]
    for k, (value, name) in enumerate(runs):
        setting = config(0, "Choco", compressor=topk) | {"clock": value, "compressor": topk}
        write(tmp_path / str(k), setting, choices={"clock": name, "compressor": "topk", "algorithm": "choco"})
    labels = ["lockstep", "asynchronous", "swarm", "swarm bound=3"]
    assert [row["label"] for row in compare(tmp_path, by="clock", figure=False).rows] == labels
    (row,) = compare(tmp_path, by="clock", where={"clock": "lockstep"}, figure=False).rows
    assert (row["label"], row["runs"]) == ("lockstep", 1)
    assert compare(tmp_path, by="algorithm", where={"clock": "swarm"}, figure=False).rows[0]["runs"] == 2
    with pytest.raises(ValueError, match="clock=swam. The runs have clock=lockstep, asynchronous, swarm"):
        compare(tmp_path, where={"clock": "swam"})
    (note,) = compare(tmp_path, by="algorithm", figure=False).notes
    assert "(clock: asynchronous, lockstep, swarm; clock.bound: 3, None). Add such a key" in note
    write(tmp_path / "9", config(0, "Choco", compressor={"_target_": "gossip.Sign"}) | {"clock": {}})
    labels = [row["label"] for row in compare(tmp_path, by="algorithm.compressor", figure=False).rows]
    assert labels == ["topk", "Sign"]  # of a record that does not tell, the class
    assert compare(tmp_path, where={"clock": "lockstep"}, figure=False).rows[0]["runs"] == 1


def test_runs_are_selected_by_config(sweep):
    rows = compare(sweep, where={"topology": "torus", "seed": "0,2"}, figure=False).rows
    assert [r["runs"] for r in rows] == [2, 2, 2]
    with pytest.raises(ValueError, match="No run has topology=star. The runs have topology=ring, torus"):
        compare(sweep, where={"topology": "star"})
    with pytest.raises(ValueError, match="'tagret' is neither an option nor a config key. Did you mean target"):
        compare(sweep, where={"tagret": "0.9"})


def test_incomplete_runs_are_named_and_left_out(tmp_path):
    write(tmp_path / "a", config(0))
    write(tmp_path / "b", config(1), stop=10)
    write(tmp_path / "c", config(0, "Choco"), stop=20)
    writing.write_status(tmp_path / "d", {"status": "incompatible", "reason": "row 3 of W(0) sums to 1.2, not 1"})
    with lock.hold(tmp_path / "b"):  # as its process does
        result = compare(tmp_path)
    assert [(r["label"], r["runs"]) for r in result.rows] == [("DPSGD", 1), ("Choco (round 20/50)", 1)]
    text = "\n".join(result.notes)
    assert f"{tmp_path / 'd'}: incompatible, left out: row 3 of W(0) sums to 1.2, not 1" in text
    assert f"DPSGD: {tmp_path / 'b'} is running, round 10/50, left out" in text
    assert f"Choco: {tmp_path / 'c'} was killed, round 20/50, shown at its last evaluation" in text
    assert result.figure is not None
    assert "2 incomplete" in result.figure.get_suptitle()


def test_a_metric_that_no_finished_run_has_is_an_error_and_one_that_a_group_lacks_is_a_note(tmp_path):
    write(tmp_path / "a", config(0))
    write(tmp_path / "b", config(1), stop=20, **{"idle/mean": 0.5})
    with pytest.raises(ValueError, match="No finished run has 'idle/mean'. Only runs that are running have it"):
        compare(tmp_path, y="idle/mean")
    write(tmp_path / "d", config(0, "SGP"), stop=20, **{"idle/worst": 0.5})  # alone under its name
    with pytest.raises(ValueError, match="No finished run has 'idle/worst'. Only runs that are running have it"):
        compare(tmp_path, y="idle/worst")
    write(tmp_path / "c", config(0, "Choco"), **{"idle/mean": 0.5})
    assert "DPSGD, SGP (round 20/50) have no idle/mean over round" in compare(tmp_path, y="idle/mean").notes


def test_duplicate_run_is_not_counted_as_another_seed(tmp_path):
    for name, gain in (("a", 0.0), ("b", 1e-5)):
        write(tmp_path / name, config(0), gain=gain)
        lines = (tmp_path / name / records.METRICS).read_text().splitlines()
        head = json.loads(lines[0]) | {"started": f"2026-01-0{1 + (name == 'b')}"}
        (tmp_path / name / records.METRICS).write_text("\n".join([json.dumps(head), *lines[1:]]) + "\n")
        writing.write_status(tmp_path / name, {"status": "done", "done": 50, "planned": 50})
    result = compare(tmp_path, figure=False)
    assert result.rows[0]["runs"] == 1
    assert result.rows[0]["eval/average/accuracy"].mean == pytest.approx(0.80001)
    assert result.notes == [f"{tmp_path / 'b'}: 1 older run with the same config and seed left out"]


def test_formulas_links_and_terminal_codes_in_labels_are_escaped(tmp_path, capsys):
    folder = tmp_path / "\x1b[31m<b>"
    for k, name in enumerate(("=cmd()", "x;=cmd()", "<script>", "[a](javascript:b)", "\x1b[2J", "https://a.b")):
        write(folder / str(k), config(0, name))
    shown = {}
    for form in ("csv", "markdown", "text"):
        assert command.main([str(folder), f"format={form}", f"out={folder}/a.svg"]) == 0
        said = capsys.readouterr()
        shown[form] = said.out + said.err
        assert "\x1b" not in shown[form]
    assert "'=cmd()" in shown["csv"]
    assert ";'=cmd()" in shown["csv"]
    assert not [part for part in ("<script>", "<b>", "[a](", "https://") if part in shown["markdown"]]


def test_a_broken_record_does_not_hide_the_others(tmp_path):
    write(tmp_path / "a", config(0))
    broken = write(tmp_path / "b", config(1)) / records.METRICS
    broken.write_text(broken.read_text().replace('"round": 20', '"round" 20'))
    result = compare(tmp_path, figure=False)
    assert result.rows[0]["runs"] == 1
    assert "line 4 is malformed" in result.notes[0]


def test_unknown_keys_and_missing_runs_raise_with_suggestions(sweep):
    with pytest.raises(
        ValueError, match=r"No run has 'eval/averge/accuracy'. Did you mean eval/average/accuracy.*consensus/distance"
    ):
        compare(sweep, y="eval/averge/accuracy")
    with pytest.raises(ValueError, match=r"No run has 'byts'. Did you mean bits"):
        compare(sweep, x="byts")
    with pytest.raises(ValueError, match=r"No run has 'simulated'. It needs runs with a cost model"):
        compare(sweep, x="simulated")
    with pytest.raises(
        ValueError, match=r"no run's config has the key 'algoritm'. Did you mean algorithm.* Keys: n, seed"
    ):
        compare(sweep, by="algoritm")
    with pytest.raises(ValueError, match="no runs in .*metrics.jsonl"):
        compare(
            sweep.parent / "test_compare_empty" if (sweep.parent / "test_compare_empty").mkdir() else ROOT / "graphs"
        )
    with pytest.raises(ValueError, match="does not exist. Pass a folder"):
        compare(sweep / "none")


def test_eval_name_is_short_for_the_average_model(sweep):
    assert "eval/average/accuracy" in compare(sweep, y="eval/accuracy", figure=False).rows[0]


def test_symlinked_runs_are_found_once(sweep, tmp_path_factory):
    home = tmp_path_factory.mktemp("runs")
    (home / "latest").symlink_to(sweep)
    (home / "today").symlink_to(sweep)
    assert len(command.find([home / "latest", home / "today"])[0]) == 18


def test_tables_in_text_markdown_and_csv(sweep):
    result = compare(sweep, x="megabytes", y=KEYS, by="algorithm,topology", target=0.9, figure=False)
    text = result.table().splitlines()
    assert len({len(line) for line in text if "─" in line}) == 1
    assert text[3].split()[:5] == ["DPSGD", "ring", "3", "0.9100", "±"]
    assert max(map(len, text)) < 170
    markdown = result.table("markdown").splitlines()
    assert markdown[0].startswith("| algorithm,topology | runs | eval/average/accuracy |")
    assert {line.count("|") for line in markdown} == {markdown[0].count("|")}
    csv = result.table("csv").splitlines()
    assert csv[0].startswith("label,runs,eval/average/accuracy,eval/average/accuracy error,eval/average/accuracy n,")
    assert csv[1].split(",")[:2] == ["DPSGD ring", "3"]
    assert float(csv[1].split(",")[2]) == pytest.approx(0.91)
    with pytest.raises(ValueError, match="format=html"):
        result.table("html")


def test_curves_of_unequal_seconds_average_both_axes(tmp_path):
    for seed in (0, 1):
        write(tmp_path / str(seed), config(seed))
    curve = compare(tmp_path, x="seconds", figure=False).curves["DPSGD"]["seconds", "eval/average/accuracy"]
    assert curve.x == [0, 15, 30, 45, 60, 75]


def panels(result):
    assert result.figure is not None
    return [axes for axes in result.figure.axes if axes.get_xlabel()]


def test_axes_are_logarithmic_where_it_helps_and_zeros_are_marked(sweep):
    result = compare(sweep, x="megabytes,round", y="eval/average/accuracy,consensus/distance", by="algorithm")
    accuracy_mb, accuracy_round, consensus_mb, _ = panels(result)
    assert (accuracy_mb.get_xscale(), accuracy_round.get_xscale()) == ("log", "linear")
    assert (accuracy_mb.get_yscale(), consensus_mb.get_yscale()) == ("linear", "log")
    assert "x = 0 omitted" in accuracy_mb.get_xlabel()
    assert "zeros at the lower edge" in consensus_mb.get_xlabel()
    assert all(v > 0 for line in consensus_mb.lines for v in line.get_ydata())
    linear = panels(compare(sweep, x="megabytes", y="consensus/distance", xscale="linear", yscale="linear"))[0]
    assert (linear.get_xscale(), linear.get_yscale()) == ("linear", "linear")
    with pytest.raises(ValueError, match="scale 'cubic'"):
        compare(sweep, xscale="cubic")


def test_zero_and_diverged_curves_can_be_drawn(tmp_path):
    write(tmp_path / "a", config(0), **{"consensus/distance": 0.0})
    write(tmp_path / "b", config(0, "Choco"), **{"consensus/distance": math.nan, "eval/average/loss": math.inf})
    result = compare(tmp_path, y="consensus/distance,eval/average/loss", yscale="log")
    assert panels(result)[0].get_yscale() == "linear"
    assert str(result.rows[1]["consensus/distance"]) == "nan"
    assert str(result.rows[1]["best consensus/distance"]) == "–"
    result.figure.savefig(tmp_path / "x.png")


def test_y_axis_includes_an_unreached_target(tmp_path):
    write(tmp_path, config())
    (panel,) = panels(compare(tmp_path, target=3.0))
    assert panel.get_ylim()[1] >= 3


def test_curves_differ_in_color_and_dash(tmp_path):
    for k in range(12):
        write(tmp_path / str(k), config(0, name=f"name {k}"), gain=-0.01 * k)
    (panel,) = panels(compare(tmp_path, by="algorithm.name"))
    assert len({(line.get_color(), str(line._dash_pattern)) for line in panel.lines}) == 12


def test_a_metric_may_have_a_comma_in_its_name(tmp_path):
    record = writing.Writer(tmp_path, writing.make_header(config()), planned=1)
    record.log({"round": 1, "eval/average/hits, %": 50.0})
    record.finish()
    assert "eval/average/hits, %" in compare(tmp_path, figure=False).rows[0]


def test_equal_curves_are_one_line_with_both_names(tmp_path):
    for k in range(3):
        write(tmp_path / str(k), config(0, name=f"name {k}"), gain=0.1 * (k == 2))
    figure = compare(tmp_path, by="algorithm.name").figure
    assert [text.get_text() for text in figure.legends[0].get_texts()] == ["name 0 = name 1", "name 2"]
    assert len(figure.axes[0].lines) == 2


def test_numeric_key_gets_colour_scale_and_sensitivity_panel(tmp_path):
    for k in range(5):
        for seed in (0, 1):
            write(tmp_path / f"{k}-{seed}", config(seed, gamma=10.0**-k), gain=-0.1 * k)
    curves, ends, *_ = panels(compare(tmp_path, by="algorithm.gamma"))
    assert len({line.get_color() for line in curves.lines}) == 5
    assert not curves.get_legend()
    assert ends.get_xscale() == "log"
    assert ends.lines[0].get_xdata() == pytest.approx([1e-4, 1e-3, 1e-2, 0.1, 1])
    assert ends.lines[0].get_ydata() == pytest.approx([0.405, 0.505, 0.605, 0.705, 0.805])


def test_legend_lists_only_best_and_worst_of_many_curves(tmp_path):
    for k in range(14):
        write(tmp_path / str(k), config(0, name=f"name {k:02}"), gain=-0.01 * k)
    result = compare(tmp_path, by="algorithm.name")
    (legend,) = result.figure.legends
    names = [text.get_text() for text in legend.get_texts()]
    assert names == [f"name {k:02}" for k in (0, 1, 2, 3, 4, 5, 11, 12, 13)]
    assert result.notes[1:] == [
        "the figure labels only the best 6 and the worst 3 of 14 curves by eval/average/accuracy, the others are grey"
    ]


def test_at_reads_the_last_evaluation_within_the_budget(sweep):
    result = compare(sweep, x="megabytes", where={"topology": "ring"}, at=("megabytes", 4), figure=False)
    has = {row["label"]: row["eval/average/accuracy at 4 megabytes"].mean for row in result.rows}
    assert has == pytest.approx({"DPSGD": 0.91 * 3 / 5, "Choco": 0.86, "AllReduce": 0.93 * 3 / 5})
    assert result.rows[0]["megabytes"].mean == pytest.approx(3.75)
    spent = next(row["megabytes"].mean for row in result.rows if row["label"] == "Choco")
    assert f"Choco ended at {spent:.4g} megabytes, short of the budget of 4" in result.notes
    assert not any(note.startswith("DPSGD ended") for note in result.notes)


def test_cost_to_target_is_missing_for_an_unrecorded_axis(tmp_path):
    write(tmp_path / "0", config(0))
    write(tmp_path / "1", config(0, "Choco"), simulated=5.0)
    rows = compare(tmp_path, x="simulated", target=0.4, figure=False).rows
    assert [str(row["simulated to 0.4"]) for row in rows] == ["–", "5"]


def test_a_target_that_is_reached_beyond_the_budget_is_not_reached(sweep):
    """DPSGD on the ring has 0.9 · k / 50 or more after k rounds, which cost 0.125 MB each."""
    options: dict = {
        "x": "megabytes",
        "where": {"topology": "ring"},
        "target": 0.7,
        "baseline": "choco",
        "figure": False,
    }
    within, beyond = (compare(sweep, at=("megabytes", budget), **options).rows[0] for budget in (5, 4))
    assert (within["label"], within["megabytes to 0.7"].mean) == ("DPSGD", pytest.approx(6.25 * 0.7 / 0.91, rel=1e-3))
    assert str(beyond["megabytes to 0.7"]) == "never"
    assert beyond["speed-up in megabytes"].n == 0


def test_filters_match_any_number_notation_and_report_unmatched_values(tmp_path):
    for k, alpha in enumerate((0.001, 1000000, None, 0.12345678)):
        write(tmp_path / str(k), config(alpha=alpha))
    found = compare(
        tmp_path, by="algorithm.alpha", where={"algorithm.alpha": "1e-3,1e6,null,0.12345678,3"}, figure=False
    )
    assert len(found.rows) == 4
    assert "no run has algorithm.alpha=3" in found.notes
    assert len(compare(tmp_path, where={"algorithm.alpha": 0.001}, figure=False).rows) == 1
    write(tmp_path / "list", config(alpha=[64, 32]))
    assert len(compare(tmp_path, where={"algorithm.alpha": "[64,32]"}, figure=False).rows) == 1


def test_baseline_verdict_is_better_only_if_significant(tmp_path):
    """Seeds move all settings alike, so paired differences are certain where the means' own intervals overlap."""
    for seed in range(4):
        write(tmp_path / f"a{seed}", config(seed, "DPSGD"))
        write(tmp_path / f"b{seed}", config(seed, "Choco"), gain=0.004 + 0.001 * (seed % 2), cost=2.5e5)
        write(tmp_path / f"c{seed}", config(seed, "SGP"), gain=0.01 * (-1) ** seed)
    result = compare(tmp_path, x="megabytes", baseline="dpsgd", target=0.45, figure=False)
    rows = {row["label"]: row for row in result.rows}
    assert rows["Choco"]["difference"].mean == pytest.approx(0.0045)
    error = 3.182446 * math.sqrt(0.001**2 / 3) / 2  # t(3) at 97.5 %, s = 0.001 / √3
    assert rows["Choco"]["difference"].error == pytest.approx(error, rel=1e-4)
    assert rows["Choco"]["speed-up in megabytes"].mean == pytest.approx(4 * 0.8195 / 0.815, rel=1e-4)
    assert any(note.endswith("better: Choco; not significant: SGP") for note in result.notes)
    with pytest.raises(ValueError, match="baseline=ring matches no row of the table. The rows are: DPSGD, Choco, SGP"):
        compare(tmp_path, baseline="ring", figure=False)


def test_pareto_plot_describes_its_front_in_a_note(sweep):
    result = compare(sweep, x="megabytes", by="algorithm", where={"topology": "ring"}, plot="pareto")
    note = result.notes[-1]
    assert note.startswith("Pareto front of eval/average/accuracy over megabytes: AllReduce or Choco or DPSGD from 0,")
    assert note.endswith("from 0, Choco from 0.025, AllReduce from 5.62")


@pytest.mark.parametrize("interval", ["se", "t", "bootstrap"])
def test_equal_values_have_no_interval(interval):
    for m in (3, 6, 7, 11):  # whose sums round
        for value in (0.1, 0.7, 0.9):
            assert [float(part[0]) for part in statistics.spread(np.full((m, 1), value), interval)] == [value] * 3


def test_median_interval_matches_normal_approximation_for_many_runs():
    centre, low, high = (float(part[0]) for part in statistics.spread(np.arange(1201.0)[:, None], "median"))
    assert centre == 600
    assert (high - low) / 2 == pytest.approx(1.96 * 1201**0.5 / 2, abs=1)  # the binomial is about normal


def test_extreme_ratios_do_not_overflow():
    for a, b in ((1e-300, 1e300), (1e300, 1e-300)):
        assert statistics.ratio({0: a, 1: 1.0}, {0: b, 1: 1.0}).n == 2


def test_infinite_config_value_disables_colour_scale(tmp_path):
    for k, alpha in enumerate((0.1, 1.0, 10.0, math.inf)):
        write(tmp_path / str(k), config(alpha=alpha))
    assert compare(tmp_path, by="algorithm.alpha").look.scale is None


def test_command_accepts_at_null_and_long_filter_lists(sweep, capsys):
    seeds = ",".join(map(str, range(100)))  # longer than a file's name may be
    assert command.main([str(sweep), "at=null", "out=null", f"seed={seeds}"]) == 0
    assert "DPSGD" in capsys.readouterr().out


def test_latex_has_bold_bests_and_escaped_names(tmp_path):
    for seed in (-1, 0, 1):
        write(tmp_path / f"a{seed}", config(seed, "Top_K"))
        write(tmp_path / f"b{seed}", config(seed, "50%"), gain=0.1)
    assert latex("[1] *") == "{[}1] {*}"  # a row's first letter is no option of the line break before it
    text = compare(tmp_path, figure=False).table("latex")
    assert r"Top\_K & 3 & $0.8000 \pm 0.0058$" in text
    assert r"50\% & 3 & $\mathbf{0.9000} \pm 0.0058$" in text
    assert text.count(r"\\") == 5
    assert "& accuracy of the averaged model &" in text
    assert [word for word in ("toprule", "midrule", "bottomrule") if word not in text] == []


@pytest.mark.parametrize(
    ("interval", "meaning"),
    [("se", "standard error"), ("t", "interval (t)"), ("bootstrap", "(bootstrap)"), ("median", "median")],
)
def test_every_format_says_what_its_uncertainty_is(sweep, interval, meaning):
    result = compare(sweep, interval=interval, figure=False)
    for text in (*map(result.table, ("text", "markdown", "latex", "csv")), result._repr_html_()):
        assert meaning in re.sub(r"(?m)^%.*", "", text).replace(" of the mean", "")  # a comment of LaTeX is not printed
        assert ("standard error" in text) == (interval == "se")


def test_baseline_difference_uses_brackets_instead_of_plus_minus(tmp_path):
    for seed in range(3):
        write(tmp_path / f"a{seed}", config(seed, "DPSGD"))
        write(tmp_path / f"b{seed}", config(seed, "Choco"), gain=0.01 * seed)
    result = compare(tmp_path, baseline="dpsgd", figure=False)
    assert str(result.rows[1]["difference"]) == "0.010 [-0.015, 0.035]"  # 0.01 ± 4.303 · 0.01 / √3
    *_, choco, _, first, second, _ = result.table("latex").splitlines()
    assert choco.count(r"\pm") == 1
    assert first == r"\multicolumn{5}{l}{\footnotesize mean $\pm$ standard error} \\"
    assert r"against the baseline: mean {[}95 \% confidence interval (t)]" in second


def test_the_best_evaluation_is_shown_only_if_it_is_asked_for(sweep, capsys):
    result = compare(sweep, figure=False)
    assert [form for form in ("text", "markdown", "latex", "csv") if "best" in result.table(form)] == []
    assert command.main([str(sweep), "best=true", "out=null"]) == 0
    said = capsys.readouterr().out
    assert "best accuracy" in said
    assert "note: best eval/average/accuracy is optimistic" in said
    assert command.main([str(sweep), "best=1"]) == 2


def test_a_notebook_gets_a_table_and_a_picture(sweep):
    import experiments

    page = experiments.compare(sweep, where={"topology": "ring"})._repr_html_()
    assert page.count("<tr>") == 4
    assert '<img src="data:image/png;base64,' in page


def test_with_two_keys_colour_is_the_first_and_dash_the_second(sweep):
    (panel,) = panels(compare(sweep, by="algorithm,topology"))
    assert len({line.get_color() for line in panel.lines}) == 3
    assert len({line.get_linestyle() for line in panel.lines}) == 2


def drawn(rank, size, store, *words):
    for name in ("DISPLAY", "MPLBACKEND"):
        os.environ.pop(name, None)
    with contextlib.redirect_stdout(io.StringIO()) as said:
        status = command.main(list(words))
    return status, said.getvalue(), "matplotlib.pyplot" in sys.modules


def test_the_command_prints_the_table_and_writes_the_figure_without_a_display(sweep, tmp_path):
    words = ("x=bits,round", f"y={KEYS}", "by=algorithm", "topology=ring", "target=0.9")
    ((status, said, shows),) = values(launch(drawn, 1, tmp_path, str(sweep), *words))
    assert (status, shows) == (0, False)
    assert f"figure: {sweep / 'compare.png'}" in said
    assert (sweep / "compare.png").read_bytes()[:4] == b"\x89PNG"


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["x=bits"], "Expected at least one folder"),
        (["{}", "target=high"], "target must be a finite number, got 'high'"),
        (["{}", "out=figure.gif"], "out must end in .png, .svg or .pdf, got 'figure.gif'"),
        (["{}", "format=html"], "format=html is not one of text"),
        (["{}", "at=megabytes:much"], "at must be a finite number, got 'much'"),
        (["{}", "interval=sd"], "interval=sd is not one of se, t"),
        (["{}", "--verbose"], "Unknown option --verbose"),
        (["{}/none"], "does not exist"),
        (["{}", "seed=0", "seed=1"], "seed= is given twice. Separate several values by commas: seed=0,1"),
        (["{}", "y="], "y= is empty"),
        (["{}", "x=,"], "x=, is empty"),
        (["{}", "target=nan"], "target must be a finite number, got 'nan'"),
        (["{}", "topology=ring", "width=1e300"], "width must be from 1 to 100 inches"),
        (["{}", "topology=ring", "out=/dev/null/figure.png"], "The figure cannot be written"),
    ],
)
def test_invalid_arguments_print_a_one_line_error(sweep, capsys, arguments, words):
    assert command.main([a.format(sweep) for a in arguments]) == 2
    error = capsys.readouterr().err
    assert error.startswith("error: ")
    assert words in error
    assert error.count("\n") == 1


def test_empty_key_list_raises(sweep):
    for name in ("x", "y", "by", "plot"):
        with pytest.raises(ValueError, match=rf"{name} must name at least one key, got \[\]"):
            compare(sweep, **{name: []})


def test_help_listing_and_vector_figures(sweep, capsys):
    assert command.main(["--help"]) == 0
    assert "key=value" in capsys.readouterr().out
    assert command.main([]) == 2
    capsys.readouterr()
    assert command.main([str(sweep), "--list"]) == 0
    out = capsys.readouterr().out
    assert out.startswith("18 runs\naxes:    round, bits, megabytes, seconds\nmetrics: eval/average/accuracy")
    assert "seed (3 values)" in out
    for ending in ("svg", "pdf"):
        assert command.main([str(sweep), "topology=ring", f"out={sweep}/figures/a.{ending}", "format=markdown"]) == 0
        assert (sweep / "figures" / f"a.{ending}").stat().st_size > 1000
    capsys.readouterr()
    assert command.main([str(sweep), "topology=ring", "out=null", "format=csv"]) == 0
    assert "figure:" not in capsys.readouterr().out


def test_dataframe_has_all_evaluations_and_parquet_has_final_values(sweep, capsys):
    import experiments

    table = experiments.load(sweep)
    assert len(table) == 18 * 6
    last = table.groupby("run", observed=True).tail(1)
    has = last[last.algorithm == "DPSGD"].groupby("topology", observed=True)["eval/average/accuracy"].mean()
    assert dict(has) == pytest.approx({"ring": 0.91, "torus": 0.93})
    assert set(table.seed) == {0, 1, 2}
    assert command.main([str(sweep), "topology=ring", "out=null", "format=parquet"]) == 0
    import pandas

    kept = pandas.read_parquet(sweep / "compare.parquet")
    assert kept["eval/average/accuracy"].tolist() == pytest.approx([0.91, 0.86, 0.93])
    result = compare(sweep, where={"topology": "ring"}, figure=False)
    assert result.table("parquet") == (sweep / "compare.parquet").read_bytes()


def test_missing_pandas_error_names_the_extra_to_install(sweep, monkeypatch, capsys):
    import experiments

    monkeypatch.setitem(sys.modules, "pandas", None)
    with pytest.raises(ImportError, match=r"pandas is not installed.*pip install '\.\[lab\]'"):
        experiments.load(sweep)
    assert command.main([str(sweep), "topology=ring", "out=null", "format=parquet"]) == 2
    assert capsys.readouterr().err.startswith("error: pandas is not installed.")


def test_html_page_supports_numeric_key_with_out_null(tmp_path):
    for k in range(14):
        write(tmp_path / str(k), config(0, gamma=0.1 * k))
    assert command.main([str(tmp_path), "by=algorithm.gamma", "out=null", f"html={tmp_path}/a/page.html"]) == 0
    text = (tmp_path / "a" / "page.html").read_text()
    assert text.count('class="swatch"') == 14
    assert "show all curves" in text


def test_by_default_only_seeds_are_averaged(sweep):
    result = compare(sweep, figure=False)
    assert result.by == "algorithm,topology"
    assert result.table() == compare(sweep, by="algorithm,topology", figure=False).table()


@pytest.mark.parametrize(
    ("one", "other", "by"),
    [
        ("n=4", "n=8", "algorithm,n"),
        ("batch=8", "batch=16", "algorithm,batch"),
        ("weights=metropolis", "weights=max_degree", "algorithm,weights"),
        ("partition.alpha=0.1", "partition.alpha=1.0", "algorithm,partition"),
        ("optimizer.lr=0.1", "optimizer.lr=0.2", "algorithm"),
    ],
)
def test_default_by_uses_an_option_rather_than_its_copies(tmp_path, one, other, by):
    from tests.support import configs

    for k, option in enumerate((one, one, other, other)):
        write(tmp_path / str(k), configs.config(option, f"seed={k % 2}"))
    result = compare(tmp_path, figure=False)
    assert (result.by, [row["runs"] for row in result.rows]) == (by, [2, 2])
