"""What tuning found: a table with the best values, and how much the metric depends on them."""

import math
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from experiments.comparison.styles import assign_styles
from experiments.record.keys import title
from experiments.tuning.halving import Trial, words

if TYPE_CHECKING:
    from matplotlib.figure import Figure


def edges(trials: Sequence[Trial]) -> list[str]:
    """The tuned options whose best value is the lowest or the highest that was tried, of three or more.

    >>> [*map(edges, ([Trial((), {"lr": lr}, 9, 0.5) for lr in order] for order in ((1, 2, 3), (2, 1, 3))))]
    [['lr'], []]
    """
    found = []
    for key, best in trials[0].point.items():
        values = sorted({t.point[key] for t in trials if _numeric(t.point[key])})
        if len(values) > 2 and best in (values[0], values[-1]):
            found.append(key)
    return found


def table(found: Mapping[str, Sequence[Trial]], metric: str) -> str:
    """A line for each method: the best point, its metric, and where a wider range may be better."""
    width = max(map(len, found))
    lines = [f"{'':{width}}  {metric}"]
    for name, trials in found.items():
        if math.isnan(trials[0].value):
            lines.append(f"{name:{width}}  no trial stayed finite: try smaller values")
            continue
        note = f"   {', '.join(at)}: on the edge of what was tried, widen it" if (at := edges(trials)) else ""
        lines.append(f"{name:{width}}  {trials[0].value:.4g}  {' '.join(words(trials[0].point))}{note}")
    return "\n".join(lines)


def figure(found: Mapping[str, Sequence[Trial]], metric: str) -> "Figure":
    """The metric over each numeric option, a colour for each method; large dots ran longest."""
    from matplotlib.backends.backend_agg import FigureCanvasAgg
    from matplotlib.figure import Figure

    every = [trial for trials in found.values() for trial in trials]
    tried = {key: [t.point[key] for t in every if key in t.point] for key in {k: 0 for t in every for k in t.point}}
    keys = [key for key, values in tried.items() if all(map(_numeric, values))] or list(tried)
    drawn = Figure(figsize=(1 + 4.5 * len(keys), 3.6), layout="constrained")
    FigureCanvasAgg(drawn)
    longest, styles = max(trial.rounds for trial in every), assign_styles(list(found))
    for panel, key in zip(drawn.subplots(1, len(keys), squeeze=False, sharey=True)[0], keys):
        numbers = all(map(_numeric, tried[key]))
        for name, trials in found.items():
            colour, dash = styles[name]
            for rounds in sorted({trial.rounds for trial in trials}):
                shown = sorted(
                    (t.point[key] if numbers else str(t.point[key]), t.value)
                    for t in trials
                    if key in t.point and t.rounds == rounds and math.isfinite(t.value)
                )
                if shown:
                    last = rounds == longest
                    look = {"label": name, "markersize": 6} if last else {"markersize": 3, "alpha": 0.4}
                    panel.plot(*zip(*shown), marker="o", color=colour, linestyle=dash, **look)
        values = tried[key] if numbers else []
        if values and min(values) > 0 and max(values) > 20 * min(values):
            panel.set_xscale("log")
        panel.set_xlabel(key)
        panel.grid(True, color="0.9", linewidth=0.6)
    drawn.axes[0].set_ylabel(title(metric))
    fullest = max(reversed(drawn.axes), key=lambda panel: len(panel.get_legend_handles_labels()[0]))
    if fullest.get_legend_handles_labels()[0]:  # none where all trials diverged
        fullest.legend(frameon=False, fontsize="small")
    return drawn


def _numeric(value: Any) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool)
