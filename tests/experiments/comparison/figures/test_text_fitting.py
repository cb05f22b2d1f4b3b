"""In a figure for one column of a paper, every text is whole and inside, and the panels keep their height."""

from itertools import combinations

import pytest

from experiments.compare import compare
from tests.support.comparisons import ACCURACY, write_cell, write_skews

pytestmark = pytest.mark.integration

LONG = "a method whose name is so long that it does not fit into one line of a column of a paper"


@pytest.fixture(scope="module")
def skews(tmp_path_factory):
    return write_skews(tmp_path_factory.mktemp("skews"))


def check_fit(figure):
    figure.draw_without_rendering()
    labels = [text for axes in figure.axes for text in (axes.title, axes.xaxis.label, axes.yaxis.label)]
    texts = [text for text in [*labels, *figure.texts] if text.get_text()]
    boxes = [(artist, artist.get_window_extent()) for artist in [*texts, *figure.legends]]
    assert figure.get_figwidth() == 3.3
    for artist, box in boxes:
        assert figure.bbox.contains(box.x0, box.y0), artist
        assert figure.bbox.contains(box.x1, box.y1), artist
    boxes += [(axes, axes.get_window_extent()) for axes in figure.axes]
    assert not [(a, b) for (a, one), (b, other) in combinations(boxes, 2) if one.overlaps(other)]
    assert min(axes.get_window_extent().height for axes in figure.axes) > 1.1 * figure.dpi


@pytest.mark.parametrize(
    "options",
    [
        {"by": "algorithm,partition.alpha"},
        {"x": "megabytes,round", "target": 0.5, "xscale": "log"},
        {"columns": "partition.alpha", "x": "megabytes", "y": [ACCURACY, "consensus/distance"], "target": 0.5},
        {
            "columns": "partition.alpha",
            "names": {"dpsgd": LONG, ACCURACY: LONG[:60], "partition.alpha": "skew of data"},
        },
        {"x": "partition.alpha", "y": "eval/worst/accuracy", "percent": True},
    ],
    ids=["nine curves", "two axes", "two metrics", "long names", "key"],
)
def test_narrow_figure_has_no_clipped_or_overlapping_text(skews, options):
    check_fit(compare(skews, width=3.3, **options).figure)


def test_a_shared_label_leaves_no_gap_between_the_panels(skews):
    figure = compare(skews, columns="partition.alpha", x="megabytes", target=0.5, width=3.3).figure
    figure.draw_without_rendering()
    assert [bool(axes.get_xlabel()) for axes in figure.axes] == [False, True, False]
    first, second, _ = (axes.get_window_extent() for axes in figure.axes)
    assert second.x0 - first.x1 < first.width / 3


def test_colour_scale_fits_in_a_narrow_figure(tmp_path):
    for algorithm in ("DPSGD", "Tracking"):
        for n in (4, 8, 16, 32):
            write_cell(tmp_path, n / 1000, seeds=[0], algorithm=algorithm, n=n)
    check_fit(compare(tmp_path, by="algorithm,n", width=3.3).figure)


def test_the_height_of_the_axes_does_not_depend_on_the_legend(skews):
    figures = [compare(skews, width=3.3, where=where).figure for where in ({}, {"partition.alpha": 1})]
    for figure in figures:
        figure.draw_without_rendering()
    nine, three = (figure.axes[0].get_window_extent().height for figure in figures)
    assert nine == pytest.approx(three, rel=0.03)
