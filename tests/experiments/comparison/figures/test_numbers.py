"""A figure shows true values, and users get these and each worker's values as tables."""

import csv
import json

import pytest

import experiments
from experiments.compare import compare, main
from experiments.record import writing
from experiments.record.provenance.settings import CONTENT
from tests.support.comparisons import ACCURACY, setting, write, write_method, write_point


@pytest.fixture(scope="module")
def grid(tmp_path_factory):
    folder = tmp_path_factory.mktemp("grid")
    for n, topology in ((4, "ring"), (8, "torus")):
        for lr, value in ((1, 0.2), (2, 0.4), (3, 0.3), (4, 0.1)):
            write_point(folder, lr, value * n / 4 - 0.05, value * n / 4 + 0.05, n=n, topology=topology)
    return folder


@pytest.mark.parametrize(
    ("options", "fields", "expected"),
    [
        ("n=4 tuned=optimizer.lr", "x y low high", "0 0 0 0; 10 0.4 0.35 0.45"),
        ("n=4 tuned=optimizer.lr plot=loss", "x y", "0 1; 10 0.6"),
        ("columns=n tuned=optimizer.lr", "panel y", "n = 4 0; n = 4 0.4; n = 8 0; n = 8 0.8"),
        ("x=n tuned=optimizer.lr percent=true", "axis x y", "n 4 40; n 8 80"),
        ("x=n tuned=optimizer.lr target=0.1 seed=0", "x y", "4 2.857142857; 8 1.333333333"),
        ("x=n optimizer.lr=2 target=0.4", "x runs of", "4 1 2; 8 2 2"),
        ("x=n optimizer.lr=2", "x runs of", "4 2 2; 8 2 2"),
        ("by=optimizer.lr columns=n plot=heatmap optimizer.lr=2 target=0.4", "x runs of", "4 1 2; 8 2 2"),
        ("x=topology tuned=optimizer.lr", "x y", "ring 0.4; torus 0.8"),
        ("by=optimizer.lr columns=n plot=heatmap optimizer.lr=1,2", "x y", "4 0.2; 4 0.4; 8 0.4; 8 0.8"),
        ("n=4 x=megabytes plot=pareto optimizer.lr=2,3", "x front", "0 True; 4 True; 0 False; 9 False"),
        (
            "n=4 by=optimizer.lr",
            "x y",
            "0 0; 10 0.2; 1 0.2; 0 0; 10 0.4; 2 0.4; 0 0; 10 0.3; 3 0.3; 0 0; 10 0.1; 4 0.1",
        ),
    ],
)
def test_csv_has_the_points_of_each_kind_of_figure(grid, tmp_path, options, fields, expected):
    path = tmp_path / "points.csv"
    assert main([str(grid), f"out={path}", *options.split()]) == 0
    points = csv.DictReader(path.read_text().splitlines())
    assert "; ".join(" ".join(point[field] for field in fields.split()) for point in points) == expected


def test_csv_of_a_heat_map_has_no_escapes_of_matplotlib(grid, tmp_path):
    path = tmp_path / "points.csv"
    options = ["by=optimizer.lr", "columns=n", "plot=heatmap", "names={n=4: a $, n=8: b $}"]
    assert main([str(grid), f"out={path}", *options]) == 0
    assert {point["x"] for point in csv.DictReader(path.read_text().splitlines())} == {"a $", "b $"}


def test_csv_needs_a_figure(grid, tmp_path, capsys):
    assert main([str(grid), f"out={tmp_path}/points.csv", "y=optimizer.lr"]) == 2
    assert "y has no metric" in capsys.readouterr().err


def test_load_gives_the_values_of_the_living_workers(tmp_path, caplog):
    pytest.importorskip("pandas")
    write_point(tmp_path, 1, [0.1, 0.2], 0.3)
    lines = [
        {"round": 0, "workers": [0, 1, 2], "distance": [1, 2, 3]},
        {"round": 10, "workers": [0, 2], "distance": [4, 5], "accuracy": [0.05, 0.15]},
    ]
    (tmp_path / "0/workers.jsonl").write_text("\n".join([*map(json.dumps, lines), '{"round": 20, "wor']))
    table = experiments.load(tmp_path, workers=True)
    assert table["round"].tolist() == [0, 0, 0, 10, 10, 20, 0, 10]
    assert table.worker.dropna().tolist() == [0, 1, 2, 0, 2]
    assert table["worker/distance"].dropna().tolist() == [1, 2, 3, 4, 5]
    assert table[["worker/accuracy", ACCURACY]].dropna().to_numpy().tolist() == [[0.05, 0.1], [0.15, 0.1]]
    assert table.columns[-1] == "duplicate"
    assert "1 of 2 runs have no values of single workers" in caplog.text
    assert "not in the table" not in caplog.text


def test_load_names_the_runs_that_it_leaves_out(tmp_path, caplog):
    pytest.importorskip("pandas")
    write_point(tmp_path, 1, 0.1, 0.2, 0.3)
    (tmp_path / "1/metrics.jsonl").write_text("damaged\n" * 3)
    with pytest.raises(RuntimeError), writing.Writer(tmp_path / "early", writing.make_header(setting()), planned=1):
        raise RuntimeError("no data")
    assert experiments.load(tmp_path).run.nunique() == 2
    (warning,) = [text for text in caplog.messages if text.startswith("2 of 4 runs are not in the table")]
    assert f"{tmp_path / '1'}: left out" in warning
    assert "no data" in warning


def test_workers_keep_both_distances_on_a_convex_task(here):
    pytest.importorskip("pandas")
    here("task=quadratic", "n=4", "rounds=3", "track=off", "hydra.run.dir=run")
    last = experiments.load("run", workers=True).tail(4).mean(numeric_only=True)
    assert last["worker/eval_distance"] == pytest.approx(last["eval/mean/distance"])
    assert last["worker/distance"] == pytest.approx(last["consensus/distance"])


@pytest.mark.parametrize("columns", [None, "n"])
def test_names_reorder_the_legend_and_keep_the_styles(tmp_path, columns):
    write_method(tmp_path, "A")
    write_method(tmp_path, "B", lead=0.1)

    def list_styles(names):
        lines = compare(tmp_path, names=names, columns=columns).figure.legends[0].get_lines()
        return [(line.get_color(), line.get_linestyle(), line.get_marker()) for line in lines]

    assert list_styles({"B": "first", "A": "second"}) == list_styles(None)[::-1]


@pytest.mark.parametrize("target", [None, 1e-3])
def test_zero_on_a_logarithmic_axis_has_the_lowest_tick(tmp_path, target):
    write_method(tmp_path, "A", metrics=lambda k: {"consensus/distance": 0.00026 * k**3})
    (panel,) = compare(tmp_path, y="consensus", target=target).figure.axes
    ticks = {label.get_text(): label.get_position()[1] for label in panel.get_yticklabels()}
    assert ticks.pop("0") == panel.lines[0].get_ydata()[0] < min(target or 1, *ticks.values())
    assert list(map(float, ticks)) == pytest.approx(list(ticks.values()))


def test_points_on_one_graph_are_named_by_their_weights(tmp_path):
    for graph, rule, gap in (("ring", "metropolis", 0.1), ("ring", "fdla", 0.2), ("torus", "metropolis", 0.4)):
        config = setting(topology=graph)
        config["weights"] = config["schedule"]["mixing"] = {"_target_": f"graphs.{rule}", "graph": config["topology"]}
        write(tmp_path / str(gap), config | {"spectral_gap": gap})
    (panel,) = compare(tmp_path, x="spectral_gap").figure.axes
    assert {text.get_text() for text in panel.texts} == {"ring metropolis", "ring fdla", "torus"}


@pytest.mark.parametrize("key", ["graph", "split_by"])
@pytest.mark.parametrize(
    ("seeds", "splits", "counts"),
    [("012", "abc", [3]), ("012", "aab", [2, 1]), ("0101", "aabb", [2, 2]), ("00", "ab", [1, 1])],
)
def test_node_splits_share_a_row_if_each_seed_has_its_own(tmp_path, key, seeds, splits, counts):
    for seed, split in zip(map(int, seeds), splits):
        content = {"graph": "g", "split_by": "metis", "seed": seed, key: f"part {split}"}
        write(tmp_path / f"{split}{seed}", setting(seed) | {"task": {CONTENT: content}})
    result = compare(tmp_path, figure=False)
    assert [row["runs"] for row in result.rows] == counts
    assert ("count as repetitions" in str(result)) == (counts == [3])
