"""Fits the texts of a figure to its width. The figure grows in height, so that no label is cut off and no panel is squeezed."""

import textwrap
import warnings
from collections.abc import Sequence
from itertools import pairwise
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.text import Text

_ASPECT = 0.66  # a panel's height divided by its width
_MIN_PANEL_HEIGHT = 1.15  # in inches
_MARGIN = 0.06  # inches between a text and the edge of the figure
_PASSES = 3  # wrapping a label narrows the panels, which can force other labels to wrap


def fit(figure: Any, rows: Sequence[Sequence[Any]], entries: Sequence[tuple[Any, str]]) -> None:
    """Add a legend below the panels, wrap all labels to the available space, and set the figure's height.

    Args:
        rows: the panels, row by row.
        entries: the lines and the texts of the legend.
    """
    from matplotlib import rcParams

    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Glyph")  # a character that the font does not have
        warnings.filterwarnings("ignore", "constrained_layout not applied")  # expected until the labels are wrapped
        width = figure.get_figwidth()
        for axes in figure.axes:  # saving the figure recreates the ticks, outside of the current style context
            axes.tick_params(which="both", labelsize=rcParams["legend.fontsize"], pad=2)
        figure.get_layout_engine().set(w_pad=0.03, h_pad=0.03, wspace=0.03)
        legend_height = _add_legend(figure, entries, width - 2 * _MARGIN) if entries else 0.0
        for title in figure.texts:
            _wrap_label(title, title.get_text(), width - 2 * _MARGIN)
        labels = [text for axes in figure.axes for text in (axes.title, axes.xaxis.label, axes.yaxis.label)]
        texts = {label: " ".join(label.get_text().split()) for label in labels}
        guess = max(_MIN_PANEL_HEIGHT, _ASPECT * width / len(rows[0]))
        figure.set_figheight(min(100.0, len(rows) * (guess + 1.5) + legend_height))
        for _ in range(_PASSES):
            figure.get_layout_engine().execute(figure)
            height = max(_MIN_PANEL_HEIGHT, _ASPECT * _measure(rows[0][0])[0])
            for row in rows:
                _fit_row(row, texts, width)
            for axes in figure.axes:
                _wrap_label(axes.yaxis.label, texts[axes.yaxis.label], height + 0.1)
            figure.get_layout_engine().execute(figure)
            missing_height = sum(height - _measure(row[0])[1] for row in rows)
            figure.set_figheight(min(100.0, max(1.0, figure.get_figheight() + missing_height)))


def _measure(artist: Any) -> tuple[float, float]:
    """Return the width and the height of a text, a legend or a panel, in inches."""
    box = artist.get_window_extent()
    return box.width / artist.figure.dpi, box.height / artist.figure.dpi


def _wrap_label(label: "Text", text: str, room: float) -> None:
    """Set the label's text, wrapped into as few lines as possible of at most `room` inches each."""
    along = 1 if label.get_rotation() == 90 else 0
    label.set_text(text)
    plain = text.replace(r"\$", "$")
    longest_word = max(map(len, plain.split()), default=0)
    letters = len(plain)
    while letters > 3 and (length := _measure(label)[along]) > room:
        longest_line = max(map(len, label.get_text().split("\n")))
        shorter = min(letters - 1, int(longest_line * room / length) + 2)
        if shorter < longest_word < letters:  # split a word only as a last resort
            letters = longest_word
        else:
            letters = max(3, shorter)
        label.set_text(textwrap.fill(plain, letters).replace("$", r"\$"))


def _add_legend(figure: Any, entries: Sequence[tuple[Any, str]], room: float) -> float:
    """Add a legend with as few rows as possible within a width of `room` inches, and return its height in inches."""
    count = len(entries)
    style = {"frameon": False, "handlelength": 2.4, "handletextpad": 0.5, "columnspacing": 1.2, "labelspacing": 0.3}
    style |= {"borderpad": 0.1, "borderaxespad": 0.2}
    for columns in sorted({-(-count // lines) for lines in range(1, count + 1)}, reverse=True):
        legend = figure.legend(*zip(*entries), loc="outside lower center", ncols=columns, **style)
        if columns == 1 or _measure(legend)[0] <= room:
            break
        legend.remove()
    (legend,) = figure.legends
    if (excess := _measure(legend)[0] - room) > 0:
        longest = max(_measure(text)[0] for text in legend.get_texts())
        for text in legend.get_texts():
            _wrap_label(text, text.get_text(), longest - excess)
    return _measure(legend)[1]


def _fit_row(row: Sequence["Axes"], texts: dict["Text", str], figure_width: float) -> None:
    """Fit the titles, the ticks and the labels of the x-axes to their panels. A long label that all share is written once."""
    room = _measure(row[0])[0]
    for panel in row:
        _wrap_label(panel.title, texts[panel.title], room + 0.04)
        _separate_ticks(panel)
        _wrap_label(panel.xaxis.label, texts[panel.xaxis.label], room + 0.04)
    middle = row[(len(row) - 1) // 2].xaxis.label
    if len(row) > 1 and "\n" in middle.get_text() and len({texts[panel.xaxis.label] for panel in row}) == 1:
        for panel in row:
            panel.xaxis.label.set_text("")
        middle.set_x(0.5 if len(row) % 2 else 1.0)  # a label outside of its panel would push the next panel away
        _wrap_label(middle, texts[middle], (row[-1].get_position().x1 - row[0].get_position().x0) * figure_width - 0.1)


def _separate_ticks(panel: "Axes") -> None:
    """Keep the x-axis tick labels from overlapping: first hide the minor ones, then use fewer ticks, then rotate them."""
    from matplotlib.ticker import AutoLocator, LogLocator, MaxNLocator, NullFormatter

    axis = panel.xaxis
    if _ticks_touch(panel):
        axis.set_minor_formatter(NullFormatter())
    if _ticks_touch(panel):
        if isinstance(axis.get_major_locator(), AutoLocator):
            axis.set_major_locator(MaxNLocator(2, steps=[1, 2, 2.5, 5, 10]))
        elif isinstance(axis.get_major_locator(), LogLocator):
            _thin_log_ticks(panel)
    if _ticks_touch(panel):
        panel.tick_params(axis="x", labelrotation=90)


def _thin_log_ticks(panel: "Axes") -> None:
    """Label only the powers of ten, or else every second tick, or else the two outermost."""
    low, high = panel.get_xlim()
    ticks = [tick for tick in panel.get_xticks() if low <= tick <= high]
    powers = [tick for tick in ticks if f"{tick:.1e}".startswith("1.0")]
    for fewer in (powers, ticks[::2], ticks[:1] + ticks[-1:]):
        if len(fewer) > 1 and _ticks_touch(panel):
            panel.set_xticks(fewer)


def _ticks_touch(panel: "Axes") -> bool:
    low, high = sorted(panel.get_xlim())
    labels = panel.get_xticklabels(which="both")
    shown = [label for label in labels if label.get_text() and low <= label.get_position()[0] <= high]
    boxes = sorted((label.get_window_extent() for label in shown), key=lambda box: box.x0)
    return any(right.x0 - left.x1 < 0.03 * panel.figure.dpi for left, right in pairwise(boxes))
