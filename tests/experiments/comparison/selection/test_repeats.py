"""No run is left out in silence if its results differ from those of the run that replaces it."""

import pytest

import experiments
from experiments.comparison.tables.standings import read_scores
from tests.support.comparisons import ACCURACY, config, setting, write, write_point

COMMAND = {"launch": {"kind": "here"}}


def write_twice(folder, gains=(0.0, 0.1), more=None, **options):
    for index, gain in enumerate(gains):
        for seed in range(2):
            write(folder / f"{index}{seed}", config(seed) | (more or {}), gain=gain, **options)


def compare(runs, **options):
    result = experiments.compare(runs, figure=False, **options)
    return {row["label"]: round(row[ACCURACY].mean, 3) for row in result.rows}, " ".join(result.notes)


@pytest.mark.parametrize("by", [None, "algorithm", "algorithm,rerun"])
def test_older_runs_with_other_results_get_a_row(tmp_path, by):
    write_twice(tmp_path, (0.0, 0.1, 0.0, 0.1))
    rows, notes = compare(tmp_path, by=by)
    assert rows == {"DPSGD older 1": 0.805, "DPSGD": 0.905}
    assert "accuracy 0.8 against 0.9" in notes


@pytest.mark.parametrize(("gain", "count"), [(1e-5, 1), (1e-3, 2)])
def test_rounding_is_no_difference(tmp_path, gain, count):
    write_twice(tmp_path, (0.0, gain))
    assert len(compare(tmp_path)[0]) == count


@pytest.mark.parametrize(("key", "count"), [("step_time", 1), ("seconds_waited", 1), ("sentiment", 2)])
def test_timings_are_no_difference(tmp_path, key, count):
    for index in range(2):
        write(tmp_path / str(index), config(), **{f"train/{key}": index})
    assert len(compare(tmp_path)[0]) == count


@pytest.mark.parametrize("more", [COMMAND, {"device": "cuda"}, {"clock": {"kind": "live"}}])
def test_run_that_may_not_repeat_is_left_out_with_both_numbers(tmp_path, more):
    write_twice(tmp_path, more=more)
    rows, notes = compare(tmp_path)
    assert rows == {"DPSGD": 0.905}
    assert "accuracy 0.8 against 0.9" in notes


def test_run_that_diverged_before_its_first_difference_is_kept(tmp_path):
    write_point(tmp_path, 0.1, [0.5, 0.6])
    write_point(tmp_path, 0.1, [0.5], diverged=[0])
    assert "diverged against done" in compare(tmp_path)[1]


def test_load_tells_the_runs_apart(tmp_path, caplog):
    write_twice(tmp_path, (0.1, 0.0, 0.1))
    last = experiments.load(tmp_path).groupby("run", observed=True).tail(1)
    assert list(last["duplicate"]) == [True] * 2 + [False] * 4
    assert list(last["rerun"])[2:] == ["older 1", "older 1", "", ""]
    assert "0.8 against 0.9" in caplog.text


@pytest.mark.parametrize("gain", [0.0, 0.1])
def test_standings_warn_of_other_results(tmp_path, caplog, gain):
    write_twice(tmp_path, (0.0, gain))
    assert read_scores({"a": tmp_path}, [ACCURACY])["a"][ACCURACY]["0"] == pytest.approx(0.8 + gain)
    assert ("0.8 against 0.9" in caplog.text) == bool(gain)


def test_users_key_rerun_keeps_its_meaning(tmp_path):
    for index in range(2):
        write(tmp_path / str(index), config(index) | {"rerun": index})
    assert list(compare(tmp_path, by="algorithm")[0]) == ["DPSGD"]
    write(tmp_path / "2", config(0) | {"rerun": 0}, gain=0.1)
    assert {"rerun", "_rerun"} <= set(experiments.load(tmp_path))


def test_label_omits_an_option_that_the_method_lacks(tmp_path):
    for method, degree in [("DPSGD", 6), ("DPSGD", 8), ("FedAvg", 6), ("FedAvg", 8)]:
        made = setting(algorithm=method)
        made["topology"]["degree"] = degree
        write(tmp_path / f"{method}{degree}", made)
    rows, _ = compare(tmp_path, by="algorithm,topology.degree")
    assert list(rows) == ["DPSGD topology.degree=6", "DPSGD topology.degree=8", "FedAvg"]
