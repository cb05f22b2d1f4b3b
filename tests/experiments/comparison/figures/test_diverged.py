"""The runs that have not diverged decide the scale and the limits of every figure."""

import io
import re

import pytest
import torch
from matplotlib.figure import Figure

import experiments
from experiments.comparison.html_page import page
from tests.support.comparisons import open_in_browser

pytestmark = pytest.mark.integration
FIGURES = [
    {},
    {"x": "lr"},
    {"columns": "lr"},
    {"panels": "row"},
    {"x": "round,megabytes"},
    {"plot": "pareto"},
    {"by": "lr"},
]


@pytest.fixture(scope="module")
def runs():
    x = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))
    data = (x, x.sum(1))
    options = {"n": 2, "rounds": 20, "evaluate_every": 5, "folder": None, "progress": False}
    return [experiments.run("logreg", data, data, lr=lr, **options) for lr in (0.003, 0.01, 0.03, 0.05, 0.1, 10.0)]


def assert_same_axis(ax, expected):
    assert ax.get_yscale() == expected.get_yscale()
    assert ax.get_ylim() == pytest.approx(expected.get_ylim())


@pytest.mark.parametrize("y", ["r2", "loss"])
@pytest.mark.parametrize("options", FIGURES, ids=str)
def test_a_diverged_run_leaves_the_y_axis_as_it_is(runs, options, y):
    stable, whole = (experiments.compare(some, y=f"eval/average/{y}", **options) for some in (runs[:-1], runs))
    assert_same_axis(whole.figure.axes[0], stable.figure.axes[0])


@pytest.mark.parametrize("x", ["round", "lr"])
def test_own_axes_still_follow_earlier_and_later_plots(runs, x):
    figure = Figure()
    stable, whole = figure.subplots(2)
    for ax, some in (stable, runs[:-1]), (whole, runs):
        ax.plot([1, 2], [3, 3])
        experiments.compare(some, x=x, ax=ax)
        ax.plot([1, 2], [-5, -5])
    figure.savefig(io.BytesIO(), format="pdf")
    assert_same_axis(whole, stable)


@pytest.mark.parametrize(("y", "edge"), [("r2", 0.0), ("loss", 1.0)])
def test_a_diverged_point_is_crossed_at_the_worse_edge(runs, y, edge):
    ax = experiments.compare(runs, x="lr", y=f"eval/average/{y}").figure.axes[0]
    assert ax.collections[-1].get_offsets().tolist() == [[10.0, edge]]


def test_a_diverged_run_alone_is_shown_whole(runs):
    assert experiments.compare(runs[-1:]).figure.axes[0].get_ylim()[0] < -1e6


@pytest.mark.parametrize("x", ["round", "lr"])
def test_the_page_scales_to_the_other_runs(runs, x, tmp_path):
    drawn = open_in_browser(page(experiments.compare(runs, x=x, figure=False)), tmp_path).partition('id="workers"')[0]
    ticks = re.findall(r'class="ytick".*?data-unformatted="(.*?)"', drawn)
    assert len(ticks) > 2
    assert all(abs(float(tick.replace("−", "-"))) < 2 for tick in ticks)
