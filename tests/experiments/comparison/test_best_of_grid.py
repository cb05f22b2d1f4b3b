"""`tuned=` keeps the best point of each grid, and says why its result may mislead."""

import io
from types import SimpleNamespace

import pytest

from experiments import compare as command
from experiments.compare import compare
from experiments.comparison.html_page import page
from experiments.record import records, writing
from tests.support.comparisons import ACCURACY, RATE, tuned, write_point


def choose(folder, **options):
    """Return the rate that the only row has got, and all notes."""
    result = compare(folder, tuned=RATE, figure=False, **options)
    (row,) = result.rows
    return row[RATE].mean, "\n".join(result.notes)


@pytest.fixture(scope="module")
def grid(tmp_path_factory):
    folder = tmp_path_factory.mktemp("grid")
    for n, best in ((4, 0.25), (8, 0.375)):
        for lr in (0.125, 0.25, 0.375, 0.5):
            top = 0.9 - abs(lr - best)
            write_point(folder, lr, top, top + 0.02, n=n)
            for gamma in (0.5, 1):
                write_point(folder, lr, top * gamma - 0.1, top * gamma - 0.081, n=n, algorithm="Choco", gamma=gamma)
    return folder


def test_each_cell_has_its_best_point_and_a_method_keeps_one_row(grid):
    result = compare(grid, x="n", tuned=[RATE, "algorithm.gamma"])
    assert [(row["label"], row[RATE].mean, str(row["algorithm.gamma"])) for row in result.rows] == [
        ("DPSGD, n = 4", 0.25, "–"),
        ("DPSGD, n = 8", 0.375, "–"),
        ("Choco, n = 4", 0.25, "1"),
        ("Choco, n = 8", 0.375, "1"),
    ]
    assert result.rows[0][ACCURACY].mean == pytest.approx(0.91)
    assert result.members["DPSGD, n = 8"][0].config["optimizer"]["lr"] == 0.375
    assert len(result.figure.axes) == 1
    notes = "\n".join(result.notes)
    assert "DPSGD is significantly better" in notes
    assert "only 4 configurations, while another row is the best of 8" in notes
    assert "of the grid" not in notes
    assert "also differ" not in notes


@pytest.mark.parametrize("columns", [None, "n"])
def test_every_format_has_the_chosen_values_and_the_caveat(grid, columns):
    result = compare(grid, tuned=f"{RATE},algorithm.gamma", columns=columns, figure=False)
    parquet = pytest.importorskip("pandas").read_parquet(io.BytesIO(result.table("parquet"))).to_csv()
    html = page(result).partition("<script")[0]
    for text in (str(result), *map(result.table, ("markdown", "latex", "csv")), parquet, html):
        assert "0.375" in text
        assert "optimistic" in text


def test_wandb_runs_are_tuned_like_local_ones(grid, monkeypatch):
    def serve(run):
        state = {"id": run.folder.name, "config": run.header["config"], "state": "finished", "created_at": "2026-01-01"}
        return SimpleNamespace(**state, scan_history=lambda use_cache: iter(run.rows))

    served = [serve(records.read(path)) for path in sorted(records.find(grid), key=lambda path: int(path.name))]
    monkeypatch.setattr("wandb.Api", lambda timeout: SimpleNamespace(runs=lambda path, lazy: served))
    printed = {str(grid): [], "wandb:us/grid": []}
    for source, lines in printed.items():
        assert command.main([source, f"tuned={RATE},algorithm.gamma", "out=null"], lines.append) == 0
    assert printed[str(grid)] == printed["wandb:us/grid"]


def test_the_mean_or_the_median_over_the_seeds_chooses(tmp_path):
    write_point(tmp_path, 1, 0.7, 0.7, 0.7)
    write_point(tmp_path, 2, 0.9, 0.9, 0.1)
    assert [choose(tmp_path, y=y)[0] for y in ("accuracy", "loss", RATE)] == [1, 1, 1]
    assert "lowest of the grid" in choose(tmp_path)[1]
    assert "highest of the grid" in choose(tmp_path, interval="median")[1]


def test_validation_chooses_and_the_test_value_is_reported(tmp_path):
    write_point(tmp_path, 1, 0.9, validation=0.5)
    write_point(tmp_path, 2, 0.7, validation=0.6)
    result = compare(tmp_path, tuned=RATE, percent=True, figure=False)
    assert result.rows[0][ACCURACY].mean == pytest.approx(70)
    assert "by the validation accuracy" in str(result)


def test_at_last_and_the_first_axis_are_respected(tmp_path):
    write_point(tmp_path, 1, [0.3, 0.6, 0.9])
    write_point(tmp_path, 2, [0.8, 0.8, 0.8])
    assert choose(tmp_path)[0] == 1
    assert choose(tmp_path, last=2)[0] == choose(tmp_path, at=("round", 20))[0] == 2
    assert choose(tmp_path, target=0.6, percent=True)[0] == 2
    assert choose(tmp_path, target=0.6, x="megabytes,round")[0] == 1


def test_a_point_with_a_diverged_run_loses(tmp_path):
    write_point(tmp_path, 8, 0.9, 0.9, diverged=[0, 1])
    write_point(tmp_path, 4, 0.9, diverged=[0])
    assert "not tuned" in choose(tmp_path)[1]
    write_point(tmp_path, 2, 0.9, 0.9, diverged=[1])
    assert choose(tmp_path)[0] == 2
    write_point(tmp_path, 1, 0.2, 0.2)
    assert choose(tmp_path)[0] == 1


def test_a_miss_costs_infinity(tmp_path):
    write_point(tmp_path, 1, [0.1, 0.6], [0.1, 0.6])
    write_point(tmp_path, 2, [0.9, 0.9], [0.4, 0.4])
    rate, notes = choose(tmp_path, target=0.5)
    assert rate == 1
    assert "touch" not in notes
    rate, notes = choose(tmp_path, target=0.95)
    assert rate == 2
    assert "the final value has chosen" in notes
    write_point(tmp_path, 4, [0.9, 0.1], [0.9, 0.1])
    assert "only touch the target" in choose(tmp_path, target=0.5)[1]


def test_an_incomplete_grid_chooses_on_the_shared_seeds(tmp_path):
    write_point(tmp_path, 1, 0.7)
    write_point(tmp_path, 2, 0.8, 0.2)
    rate, notes = choose(tmp_path)
    assert rate == 2
    assert "only 1 of 2 seeds" in notes


def test_what_follows_from_a_tuned_key_does_not_split_the_grid(tmp_path):
    for batch, accuracy in ((1, 0.5), (2, 0.7), (4, 0.6)):
        length = {"epochs": 1, "rounds": 8 // batch, "local_steps": 1, "scheduler": {"T_max": 8 // batch}}
        write_point(tmp_path, 1, accuracy, batch=1, more={"batch": batch, "task": {"batch": batch}, **length})
    assert [row["batch"].mean for row in compare(tmp_path, tuned="batch", figure=False).rows] == [2]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"tuned": "seed"}, "luckiest"),
        ({"tuned": "optimizer"}, "config group"),
        ({"tuned": "learning_rate"}, "Did you mean optimizer.lr"),
        ({"tuned": "partition.alpha"}, "nothing to choose"),
        ({"tuned": RATE, "x": RATE}, "cannot name"),
        ({"tuned": RATE, "columns": RATE}, "cannot name"),
        ({"tuned": RATE, "by": f"algorithm.{RATE}"}, "cannot name"),
    ],
)
def test_keys_that_cannot_be_tuned_are_refused(grid, options, message):
    with pytest.raises(ValueError, match=message):
        compare(grid, **options)


def test_a_failure_before_the_first_evaluation_counts_until_the_seed_is_run_again(tmp_path):
    write_point(tmp_path, 0.1, 0.7, 0.7)
    write_point(tmp_path, 0.2, 0.9)
    header = writing.make_header(tuned(0.2, seed=1), choices={})
    writing.Writer(tmp_path / "early", header, planned=10).finish("failed")
    assert choose(tmp_path)[0] == 0.1
    assert choose(tmp_path, where={"seed": 0})[0] == 0.2
    write_point(tmp_path, 0.2, 0.9, 0.9)
    assert choose(tmp_path)[0] == 0.2


def test_the_legend_explains_a_column_without_asterisks(tmp_path):
    for n, accuracy in ((4, 0.5), (8, 0.9)):
        write_point(tmp_path, 1, 0.5, 0.51, 0.52, n=n)
        write_point(tmp_path, 2, accuracy, accuracy + 0.02, accuracy + 0.01, n=n)
    options = {"x": "megabytes", "by": RATE, "columns": "n", "figure": False}
    assert "a column has no *" in compare(tmp_path, **options).table()
    assert "a column has no *" not in compare(tmp_path, where={"n": 4}, **options).table()


def test_a_missing_training_loss_names_the_option_that_records_it(grid):
    with pytest.raises(ValueError, match="evaluate_train=true"):
        choose(grid, y="train_loss")
