"""Runs that share a seed count once in every ± and band, and a label explains the code of what it names."""

import csv
import io
import json
import re
import sys

import numpy as np
import pytest
import torch

import experiments
from experiments.comparison import html_page
from experiments.comparison.stats.statistics import Stat

DATA = torch.linspace(-1, 1, 48).reshape(12, 4), torch.arange(12) % 2
LOSS = "eval/average/loss"
QUIET = {"rounds": 2, "folder": None, "progress": False, "audit": False}


@pytest.fixture(scope="module")
def runs():
    return experiments.sweep("logreg", DATA, DATA, over={"lr": [0.1, 0.11], "seed": range(3)}, n=2, **QUIET)


@pytest.fixture(scope="module")
def by_seed(runs):
    table = experiments.load(runs)
    return table[table["round"] == 2].groupby("seed")[LOSS].mean()


def test_the_table_the_export_and_the_band_have_the_error_of_the_seeds_means(runs, by_seed):
    result = experiments.compare(runs, x="round", y=LOSS, pool="optimizer.lr")
    (row,) = csv.DictReader(io.StringIO(result.table("csv")))
    (curves,) = result.curves.values()
    errors = result.rows[0][LOSS].error, float(row[f"{LOSS} error"]), curves["round", LOSS].error[-1]
    assert errors == pytest.approx([by_seed.sem()] * 3)
    assert result.rows[0][LOSS].mean == pytest.approx(by_seed.mean())
    assert "over 3 seeds" in result.figure.get_suptitle()


def test_a_single_seed_keeps_the_spread_of_its_runs_and_says_so(runs):
    first = [run for run in runs if run.config["seed"] == 0]
    result = experiments.compare(first, x="round", y=LOSS, pool="optimizer.lr", figure=False)
    (curves,) = result.curves.values()
    half = abs(first[0][LOSS] - first[1][LOSS]) / 2
    assert (result.rows[0][LOSS].error, curves["round", LOSS].error[-1]) == pytest.approx([half, half])
    said = "have one seed, so the spread is that of the pooled runs"
    assert said in " ".join(result.notes)
    assert said not in " ".join(experiments.compare(runs, pool="optimizer.lr", figure=False).notes)


def test_the_interactive_page_has_the_band_of_the_seeds_means(runs, by_seed):
    page = html_page.page(experiments.compare(runs, y=LOSS, pool="optimizer.lr", figure=False))
    mean, _, high = json.loads(re.search(rf'"{LOSS}": ?(\[\[.*?\]\])', page)[1])
    assert high[-1] - mean[-1] == pytest.approx(by_seed.sem(), abs=2e-5)


def test_a_figure_over_a_key_has_the_error_of_the_seeds_means(runs, by_seed):
    larger = experiments.sweep("logreg", DATA, DATA, over={"lr": [0.1, 0.11]}, n=3, **QUIET)
    grid = experiments.compare([*runs, *larger], x="n", y=LOSS, pool="optimizer.lr", figure=False).grid
    for metric in (LOSS, "eval/mean/loss"):  # the table has only the first
        (panel,) = grid.make_panels([metric])
        (curves,) = panel.curves.values()
        assert curves["n", metric].error[0] == pytest.approx(by_seed.sem(), rel=0.02)


@pytest.mark.parametrize("interval", ["se", "std", "t", "bootstrap", "median"])
def test_each_interval_is_that_of_the_seeds_means(interval):
    pooled = Stat.over([1.0, 3.0, None, 5.0, 9.0, 11.0], interval, seeds=[0, 0, 1, 1, 2, 2])
    plain = Stat.over([2.0, 5.0, 10.0], interval)
    np.testing.assert_equal((pooled.mean, pooled.error, pooled.interval), (plain.mean, plain.error, plain.interval))
    assert (pooled.n, pooled.of) == (5, 6)


def test_the_only_seed_of_several_that_has_values_has_no_error():
    assert str(Stat.over([4.0, 6.0, None, None], seeds=[0, 0, 1, 1])) == "5 (2/4)"


def test_runs_that_state_no_seed_count_each():
    assert Stat.over([1.0, 3.0], seeds=["None", "None"]).error == 1


def test_one_miss_of_each_seed_leaves_the_median_cost_finite():
    assert Stat.reached([1.0, 2.0, None, 3.0, 4.0, None], "median", [0, 0, 0, 1, 1, 1]).mean == 3


def with_tanh():
    return torch.nn.Sequential(torch.nn.Linear(4, 2), torch.nn.Tanh())


def with_relu():
    return torch.nn.Sequential(torch.nn.Linear(4, 2), torch.nn.ReLU())


@pytest.mark.parametrize("models", [(with_tanh, with_relu), (lambda: with_tanh(), lambda: with_relu())])
def test_the_code_of_named_models_is_no_further_difference(models, monkeypatch):
    for function in (with_tanh, with_relu):  # in a script, each function has its own version of the code
        monkeypatch.setattr(function, "__module__", "__main__")
        monkeypatch.setattr(sys.modules["__main__"], function.__name__, function, raising=False)
    runs = experiments.sweep(train=DATA, test=DATA, over={"model": dict(zip("AB", models))}, n=2, **QUIET)
    notes = experiments.compare(runs, by="algorithm", columns="model", figure=False).notes
    assert not [note for note in notes if "also differ" in note]


def test_the_table_says_over_how_many_seeds_its_error_is(runs):
    pooled = experiments.compare(runs, pool="optimizer.lr", figure=False).table()
    assert "mean ± standard error over 3 seeds, each the mean of its runs" in pooled
    assert "mean ± standard error" in experiments.compare(runs, figure=False).table().splitlines()
