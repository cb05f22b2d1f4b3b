"""The figure of `gossip-sgd consensus` shows only true values, and its labels can be read."""

from itertools import pairwise
from types import SimpleNamespace

import numpy as np
import pytest
from matplotlib.figure import Figure

from experiments._consensus_report import save_figure
from experiments._consensus_rows import Row


def draw(monkeypatch, tmp_path, last, price=40.0):
    figures = []
    monkeypatch.setattr(Figure, "savefig", lambda figure, *args, **options: figures.append(figure))
    curve = np.array([*0.7 ** np.arange(9), last])
    row = Row("graph", "method", SimpleNamespace(exact=True), curve, 9, curve, 9, price * np.arange(10), [])
    save_figure([row], 1e-3, tmp_path / "figure.png")
    figures[0].draw_without_rendering()
    return figures[0]


@pytest.mark.parametrize(("last", "shown"), [(0.0, []), (1e-9, []), (4e-4, [4e-4])])
def test_marker_has_its_true_value_or_is_an_arrow(monkeypatch, tmp_path, last, shown):
    figure = draw(monkeypatch, tmp_path, last)
    _, markers, *arrows = figure.axes[0].lines
    assert [y for x, y in markers.get_xydata() if x == 9] == shown
    assert len(arrows) == 1 - len(shown)
    assert ("below the scale" in figure.legends[0].get_title().get_text()) == bool(arrows)


@pytest.mark.parametrize("price", [40.0, 190.0, 1e11])
def test_labels_of_megabytes_do_not_overlap(monkeypatch, tmp_path, price):
    panel = draw(monkeypatch, tmp_path, 0.0, price).axes[1]
    boxes = [label.get_window_extent() for label in panel.get_xticklabels()]
    assert all(left.x1 < right.x0 for left, right in pairwise(boxes))
