"""Lists the points of a comparison's figure, for `out=FILE.csv`."""

import contextlib
import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from experiments.comparison.curves import Curve
from experiments.comparison.figures.figure import Look
from experiments.comparison.figures.grid import Grid
from experiments.comparison.figures.heatmap import _name_ticks, _read_cell
from experiments.comparison.figures.panels import Panel

_COUNTS = ("runs", "of")


class Plotted(NamedTuple):
    """The axes of a figure, and whether it shows the cells of the table rather than curves."""

    xs: Sequence[str] = ()
    ys: Sequence[str] = ()
    shows_cells: bool = False
    is_heatmap: bool = False


class _Point(NamedTuple):
    label: str
    axis: str
    metric: str
    x: float | str
    y: float
    low: float = math.nan
    high: float = math.nan
    panel: str = ""


def list_points(
    plotted: Plotted, curves: Mapping[str, Mapping[tuple[str, str], Curve]], look: Look, grid: Grid | None
) -> list[Sequence[Any]]:
    """Return a header and a line for each point. Long curves have all their points, and zeros stay zeros.

    If the points are cells of the table, two last columns say how many `runs` have given a value, and `of` how many.
    """
    if not plotted.ys:
        raise ValueError(
            "out=FILE.csv gets the points of the figure, but y has no metric. format=csv prints the table."
        )
    if grid is not None and plotted.is_heatmap:
        return [(*_Point._fields, *_COUNTS), *_list_cells(grid, plotted)]
    panels = grid.make_panels(plotted.ys) if grid else [Panel((), curves, look.fronts)]
    categories = grid.axis.ticks if grid and grid.axis and not grid.axis.numeric else {}
    columns = {}
    if grid and grid.axis:
        columns = {(tuple(outer), grid.positions[last]): rows for (*outer, last), rows in grid.columns.items()}
    header = (*_Point._fields, "front") if look.pareto else _Point._fields
    lines: list[Sequence[Any]] = [(*header, *_COUNTS) if columns else header]
    for panel in panels:
        front = {(each.label, *axes, each.x, each.y) for axes, points in panel.fronts.items() for each in points}
        for point in _list_curves(panel, plotted, look):
            if math.isfinite(point.y):
                x = float(point.x)
                point = point._replace(x=categories.get(x, point.x))
                line = (*point, point[:5] in front) if look.pareto else point
                if grid and columns:
                    stat = grid.summarize_cell(columns[panel.headings, x], point.label, point.metric)
                    line = (*line, stat.n, stat.of)
                lines.append(line)
    return lines


def _list_curves(panel: Panel, plotted: Plotted, look: Look) -> Iterator[_Point]:
    xs = plotted.xs
    for label, curves in panel.curves.items():
        for metric in plotted.ys:
            for axis in xs:
                for x, y, low, high in zip(*curves[axis, metric]):
                    yield _Point(label, axis, metric, x, y, low, high, ", ".join(panel.headings))
            if look.scale is not None and (curve := curves[xs[0], metric]).y:  # the sensitivity plot
                key, values = look.scale
                yield _Point(label, key, metric, values[label], curve.y[-1], curve.low[-1], curve.high[-1])


def _list_cells(grid: Grid, plotted: Plotted) -> Iterator[Sequence[Any]]:
    ticks = _name_ticks([headings[-1] for headings in grid.columns])
    for (*outer, heading), rows in grid.cells.items():
        x: float | str = ticks[heading]
        with contextlib.suppress(ValueError):
            x = float(x)
        for label, row in rows.items():
            if not math.isnan(value := _read_cell(row, plotted.ys[0])):
                point = _Point(label, plotted.xs[0], plotted.ys[0], x, value, panel=", ".join(outer))
                yield *point, row[point.metric].n, row[point.metric].of
