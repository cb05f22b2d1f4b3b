"""Keeps diverged runs from deciding the limits of a y-axis. Their curves are still drawn, and leave the panel."""

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING

from experiments.record.records import Run

if TYPE_CHECKING:
    from matplotlib.axes import Axes


def list_diverged(members: Mapping[str, Sequence[Run]]) -> list[str]:
    """Return the labels whose curves include a diverged run."""
    return [label for label, runs in members.items() if any(run.diverged for run in runs)]


class YRange:
    """The range of the data that some panels held before a drawing."""

    def __init__(self, panels: Iterable["Axes"]) -> None:
        self._former = {panel: tuple(panel.dataLim.intervaly) for panel in panels}

    def extend_only_to(self, values: Iterable[float]) -> None:
        """Scale the panels as if only these values had been drawn since. Later plots can still widen them."""
        finite = list(filter(math.isfinite, values))
        for panel, (low, high) in self._former.items():
            panel.dataLim.intervaly = min([low, *finite]), max([high, *finite])
        for panel in self._former:
            panel.autoscale_view(scalex=False)


def cross_at_edge(panel: "Axes", points: Iterable[tuple[float, float]], grows: bool) -> None:
    """Draw a cross on the upper or lower edge for each point beyond it. NaN is on the lower one if higher values are better."""
    for x, y in points:
        bottom, top = panel.get_ylim()
        if math.isnan(y):
            y = -math.inf if grows else math.inf
        height = (y - bottom) / (top - bottom)
        if height < 0 or height > 1:
            place = panel.get_xaxis_transform()
            panel.scatter(
                x, float(height > 1), marker="x", color="black", s=40, transform=place, clip_on=False, zorder=5
            )
