"""`compare` and `run.plot` draw on a user's axes, and combine there as matplotlib's own plots do."""

import io

import pytest
from matplotlib.figure import Figure

import experiments
from tests.support.python_runs import run_tiny

pytestmark = pytest.mark.integration
LOSS = "eval/average/loss"


@pytest.fixture(scope="module")
def runs(tmp_path_factory):
    folder = tmp_path_factory.mktemp("runs")
    options = {"ring": {"rounds": 2}, "star": {"rounds": 40, "lr": 1.0, "evaluate_every": 20}}
    return {
        graph: [run_tiny(folder, graph=graph, n=4, seed=seed, **options[graph]) for seed in (0, 1)] for graph in options
    }


@pytest.fixture
def ax():
    return Figure().subplots()


def read_legend(ax):
    return [text.get_text() for text in ax.get_legend().get_texts()]


def is_visible(ax, line):
    (left, right), (bottom, top) = ax.get_xlim(), ax.get_ylim()
    return all(left <= x <= right and bottom <= y <= top for x, y in line.get_xydata())


def test_successive_plots_take_the_next_colours_and_stay_visible(runs, ax):
    ax.set_prop_cycle(color=["red", "green", "blue", "cyan", "pink"])
    ax.plot([0, 1], [0.5, 0.5], label="bound")
    assert runs["ring"][0].plot(y="loss", ax=ax) is ax.figure
    experiments.compare(runs["ring"], y="loss", ax=ax, target=0.6, names={"dpsgd": "D-PSGD"})
    runs["star"][0].plot(y="loss", ax=ax, label="_mine $")
    ax.plot([0, 100], [3, 3], label="later")
    lines, _ = ax.get_legend_handles_labels()
    assert [line.get_color() for line in lines] == ["red", "green", "blue", "cyan", "pink"]
    assert all(is_visible(ax, line) for line in lines)
    assert lines[3].get_ydata()[-1] == runs["star"][0][LOSS]
    assert read_legend(ax) == ["bound", "dpsgd ring", "D-PSGD", "\N{ZERO WIDTH SPACE}_mine \\$"]
    ax.figure.savefig(io.BytesIO())


@pytest.mark.parametrize("x", ["round", "graph"])
def test_legend_of_the_user_names_the_curves_in_their_order(runs, ax, x):
    experiments.compare({"a": runs["ring"], "b": runs["star"]}, x=x, y="loss", by="name", ax=ax)
    curves, texts = ax.get_legend_handles_labels()
    assert texts == ["a", "b"]
    assert curves[1].get_ydata()[-1] == pytest.approx(sum(run[LOSS] for run in runs["star"]) / 2)
    handles = ax.legend(["first", "second"]).legend_handles
    assert [handle.get_color() for handle in handles] == [curve.get_color() for curve in curves]


@pytest.mark.parametrize("x", ["round", "graph"])
def test_legend_of_the_user_skips_the_intervals_of_earlier_calls(runs, ax, x):
    for y in ("loss", "eval/worst/loss"):
        experiments.compare([*runs["ring"], *runs["star"]], x=x, y=y, by="algorithm", ax=ax)
    curves, _ = ax.get_legend_handles_labels()
    handles = ax.legend([f"curve {k}" for k in range(len(curves))]).legend_handles
    assert [handle.get_color() for handle in handles] == [curve.get_color() for curve in curves]


def test_settings_of_the_axes_stay(runs, ax):
    ax.set(title="mine", xlabel="steps", ylabel="error", yscale="log", xlim=(0, 7))
    experiments.compare(runs["star"], y="loss", ax=ax, target=0.01)
    assert (ax.get_title(), ax.get_xlabel(), ax.get_ylabel()) == ("mine", "steps", "error")
    assert (ax.get_yscale(), ax.get_xlim(), ax.figure.get_suptitle()) == ("log", (0, 7), "")
    assert ax.spines["top"].get_visible()
    assert ax.get_ylim()[0] <= 0.01


def test_y_axis_names_each_metric_that_it_shows(runs, ax):
    for y in ("loss", "accuracy", "loss"):
        runs["ring"][0].plot(y=y, ax=ax)
    assert ax.get_ylabel().count("loss") == ax.get_ylabel().count("accuracy") == 1


def test_categories_of_successive_plots_keep_their_places(runs, ax):
    for names in ("ab", "cb"):
        experiments.compare(dict(zip(names, runs.values())), x="name", y="loss", by="n", ax=ax)
    ax.figure.savefig(io.BytesIO())
    assert [text.get_text() for text in ax.get_xticklabels()] == ["a", "b", "c"]
    assert [list(line.get_xdata()) for line in ax.get_legend_handles_labels()[0]] == [[0, 1], [2, 1]]


@pytest.mark.parametrize("options", [{"y": "loss,accuracy"}, {"columns": "graph"}, {"width": 3}, {"figure": False}])
def test_figure_that_does_not_fit_one_panel_is_refused_before_drawing(runs, ax, options):
    with pytest.raises(ValueError, match="ax="):
        experiments.compare([*runs["ring"], *runs["star"]], ax=ax, **options)
    assert not ax.has_data()


def test_array_of_axes_is_refused(runs):
    with pytest.raises(ValueError, match=r"axes\[0\]"):
        runs["ring"][0].plot(ax=Figure().subplots(2))
