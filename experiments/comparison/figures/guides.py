"""Adds aids for reading to finished panels: the labels of logarithmic axes, reference slopes, and the names of points."""

import math
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.axis import Axis

_STEPS = ((1,), (1, 3), (1, 2, 5), (1, 1.5, 2, 3, 5, 7), (1, 1.2, 1.5, 2, 2.5, 3, 4, 5, 6, 8))  # ticks in a decade
_BARE_END = 0.2  # the largest share of an axis that may lie beyond its outermost label
_TICK_DISTANCE = 0.08  # the share of an axis that separates the label of zero from the next
_DIRECTIONS = ((0, 1), (0, -1), (1, 1), (-1, -1), (1, -1), (-1, 1), (1, 0), (-1, 0))


def label_log_axes(panel: "Axes") -> None:
    """Give each logarithmic axis the fewest round labels that cover its range, unless its ticks were set by hand."""
    _label_log_axis(panel.xaxis)
    _label_log_axis(panel.yaxis)


def _label_log_axis(axis: "Axis") -> None:
    from matplotlib import ticker

    if not isinstance(axis.get_major_locator(), ticker.LogLocator):
        return
    low, high = np.log10(sorted(axis.get_view_interval()))
    if high - low > 7:  # matplotlib labels every few decades
        return
    decades = np.arange(math.floor(low), math.ceil(high) + 1)
    for steps in _STEPS:
        ticks = [tick for tick in np.add.outer(decades, np.log10(steps)).flat if low <= tick <= high]
        if len(ticks) >= 3 and max(ticks[0] - low, high - ticks[-1]) <= _BARE_END * (high - low):
            axis.set_major_locator(ticker.LogLocator(subs=steps, numticks=99))
            break
    else:
        axis.set_major_locator(ticker.MaxNLocator(5))
        axis.set_minor_locator(ticker.NullLocator())
    axis.set_minor_formatter(ticker.NullFormatter())
    if low > -4 and high < 5:
        axis.set_major_formatter("{x:g}")
    else:
        axis.set_major_formatter(ticker.LogFormatterSciNotation(minor_thresholds=(math.inf, math.inf)))


def label_zero(panel: "Axes", floor: float, text: str) -> None:
    """Give the place of zeros on a logarithmic y-axis its own tick, and remove the ticks near and below it."""
    _label_log_axis(panel.yaxis)
    top = panel.get_ylim()[1]
    lowest = floor ** (1 - _TICK_DISTANCE) * top**_TICK_DISTANCE
    ticks = [tick for tick in panel.get_yticks() if lowest < tick <= top]
    panel.set_yticks([floor, *ticks], [text, *panel.yaxis.get_major_formatter().format_ticks(ticks)])
    panel.set_yticks([], minor=True)


def draw_slopes(
    panels: Sequence["Axes"], slopes: Sequence[float], at_start: bool, skipped: int = 0
) -> list[tuple[Any, str]]:
    """Draw y ∝ x^slope through the start, or above the end, of each panel's first curve. Returns entries for the legend.

    The first `skipped` lines of a panel were there before, and do not count.
    """
    entries = {}
    for panel in panels if slopes else ():
        curves = [
            np.asarray(line.get_xydata()) for line in panel.lines[skipped:] if line.get_transform() is panel.transData
        ]
        points = next((curve[shown] for curve in curves if (shown := (curve > 0).all(1)).any()), None)
        if panel.get_xscale() != "log":
            raise ValueError(
                "slope= needs logarithmic axes, so x must have positive numbers. Select such values, as in n=2,4,8."
            )
        if points is None:
            continue
        x, y = points[0 if at_start else -1]
        if not at_start:  # a curve of that slope would hide the line
            bottom, top = panel.get_ylim()
            y *= (top / bottom) ** 0.1
        ends = np.array(panel.get_xlim())
        panel.set(xlim=ends, ylim=panel.get_ylim())  # the data alone decide the limits
        for index, slope in enumerate(slopes):
            dashes = (0, (5, 2.5, *[1, 2.5] * index))
            (line,) = panel.plot(ends, y * (ends / x) ** slope, color="0.5", linewidth=0.9, linestyle=dashes)
            entries[slope] = line, f"slope {slope:.3g}".replace("-", "−")
    return list(entries.values())


def name_points(panel: "Axes", names: Mapping[float, str]) -> None:
    """Write the name for each x beside its highest marker, where it covers the least. The panel must have its final size."""
    from matplotlib import rcParams
    from matplotlib.collections import LineCollection

    drawn = [line for line in panel.lines if line.get_linestyle() != "None"]
    lines = [line.get_transform().transform_path(line.get_path()) for line in drawn]
    bars = [path for each in panel.collections if isinstance(each, LineCollection) for path in each.get_paths()]
    lines += [panel.transData.transform_path(bar) for bar in bars]
    curves = [line for line in drawn if line.get_marker() != "None"]
    points = [(x, y) for curve in curves for x, y in np.asarray(curve.get_xydata()) if math.isfinite(y)]
    taken = []
    for position, name in names.items():
        point = max((point for point in points if point[0] == position), default=None)
        if point is None:
            continue
        text = panel.annotate(name, point, (0, 0), textcoords="offset points", fontsize=0.8 * rcParams["font.size"])
        text.set_in_layout(False)
        choices = []
        for right, up in _DIRECTIONS:
            distance = 2.5 if right and up else 4.5
            place = {
                "position": (distance * right, distance * up),
                "horizontalalignment": ("right", "center", "left")[right + 1],
                "verticalalignment": ("top", "center", "bottom")[up + 1],
            }
            text.set(**place)
            box = text.get_window_extent()
            sticks_out = panel.bbox.padded(0.02 * panel.figure.dpi).count_contains(box.corners()) < 4
            crossed = sum(line.intersects_bbox(box, filled=False) for line in lines)
            choices.append(((box.count_overlaps(taken), sticks_out, crossed), place))
        text.set(**min(choices, key=lambda choice: choice[0])[1])
        taken.append(text.get_window_extent())
