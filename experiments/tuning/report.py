"""Reports the results of tuning: a table of the best values, and a figure of the metric against each option."""

import math
from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from experiments.comparison.figures.styles import assign_markers, assign_styles
from experiments.record.evaluation.keys import format_title
from experiments.tuning.halving import Trial, words
from experiments.tuning.ranges import Values, is_number, value_at
from gossip.utils.caveat import Caveat

if TYPE_CHECKING:
    from matplotlib.figure import Figure

NEAR = 0.1  # the fraction of a range that counts as its end
COLUMNS = 3  # panels per row of the figure


def edges(trials: Sequence[Trial]) -> list[str]:
    """Return the options whose best value is the lowest or highest one tried, if at least three values were tried.

    >>> [*map(edges, ([Trial((), {"lr": lr}, 9, 0.5) for lr in order] for order in ((1, 2, 3), (2, 1, 3))))]
    [['lr'], []]
    """
    keys = []
    for key, best in trials[0].point.items():
        values = sorted({t.point[key] for t in trials if is_number(t.point.get(key))})
        if len(values) > 2 and best in (values[0], values[-1]):
            keys.append(key)
    return keys


def is_highest(trials: Sequence[Trial], key: str) -> bool:
    """Return whether the best value of a numeric option is the highest one tried."""
    return all(t.point[key] <= trials[0].point[key] for t in trials if is_number(t.point.get(key)))


def advise(trials: Sequence[Trial], space: Mapping[str, Values], ignored: Collection[str] = ()) -> list[str]:
    """Advise a wider range or more trials for each option whose best value is the lowest or highest one tried.

    A wider range helps only if the value is near the range's end, too. Otherwise the trials have not reached that end.
    The options that are `ignored` get no advice.

    >>> trials = [Trial((), {"lr": lr}, 9, 0.5) for lr in (1.1, 0.3, 0.1)]
    >>> [advise(trials, {"lr": (0.05, high, True)}) for high in (1.2, 3)]
    [['lr: at the end of its range, widen it'], ['lr: at the edge of the values tried, increase trials=']]
    """
    advice: list[str] = []
    for key in edges(trials):
        if key in ignored:
            continue
        best = trials[0].point[key]
        values = space.get(key, [])
        upwards = is_highest(trials, key)
        if isinstance(values, list):
            beyond = [value for value in values if is_number(value) and (value > best if upwards else value < best)]
            at_end = not beyond
        elif upwards:
            at_end = best >= value_at(values, 1 - NEAR)
        else:
            at_end = best <= value_at(values, NEAR)
        caveat = f"the tuned {key} is the {'highest' if upwards else 'lowest'} value that the search tried"
        if not at_end:
            advice.append(Caveat(f"{key}: at the edge of the values tried, increase trials=", caveat))
        elif best != 0:
            advice.append(Caveat(f"{key}: at the end of its range, widen it", caveat))
    return advice


def table(
    found: Mapping[str, Sequence[Trial]],
    metric: str,
    space: Mapping[str, Values] | None = None,
    ignored: Mapping[str, Collection[str]] | None = None,
) -> str:
    """Format one line per method, with its best point, its metric, and advice on more trials or a wider range in `space`."""
    width = max(map(len, found))
    lines = [f"{'':{width}}  {metric}"]
    for name, trials in found.items():
        unread = (ignored or {}).get(name, ())
        if math.isnan(trials[0].value):
            advice = (
                "try a smaller step size in the method, which does not read run.lr" if unread else "try smaller values"
            )
            lines.append(f"{name:{width}}  no trial stayed finite: {advice}")
            continue
        line = f"{name:{width}}  {trials[0].value:.4g}  {' '.join(words(trials[0].point))}"
        lines.append("   ".join([line, *advise(trials, space or {}, unread)]))
    return "\n".join(lines)


def figure(found: Mapping[str, Sequence[Trial]], metric: str) -> "Figure":
    """Plot the metric against each numeric option, with one colour per method. Large markers show the longest trials."""
    from matplotlib.backends.backend_agg import FigureCanvasAgg
    from matplotlib.figure import Figure

    all_trials = [trial for trials in found.values() for trial in trials]
    tried: dict[str, list[Any]] = {}
    for trial in all_trials:
        for key, value in trial.point.items():
            tried.setdefault(key, []).append(value)
    keys = [key for key, values in tried.items() if all(map(is_number, values))] or list(tried)
    columns = min(len(keys), COLUMNS)
    rows = math.ceil(len(keys) / COLUMNS)
    fig = Figure(figsize=(1 + 4.5 * columns, 3.6 * rows), layout="constrained")
    FigureCanvasAgg(fig)
    longest = max(trial.rounds for trial in all_trials)
    styles = assign_styles(list(found))
    markers = assign_markers(found)
    panels = fig.subplots(rows, columns, squeeze=False, sharey=True).flatten()
    for panel in panels[len(keys) :]:
        panel.remove()
    for panel, key in zip(panels, keys):
        is_numeric = all(map(is_number, tried[key]))
        for name, trials in found.items():
            colour, dash = styles[name]
            if len(trials[0].point) > 1:  # neighbours along this axis differ in other options too
                dash = ""
            for rounds in sorted({trial.rounds for trial in trials}):
                shown = sorted(
                    (t.point[key] if is_numeric else str(t.point[key]), t.value)
                    for t in trials
                    if key in t.point and t.rounds == rounds and math.isfinite(t.value)
                )
                if shown:
                    is_longest = rounds == longest
                    style = {"label": name, "markersize": 6} if is_longest else {"markersize": 3, "alpha": 0.4}
                    panel.plot(*zip(*shown), marker=markers[name], color=colour, linestyle=dash, **style)
        values = tried[key] if is_numeric else []
        if values and min(values) > 0 and max(values) > 20 * min(values):
            panel.set_xscale("log")
        panel.set_xlabel(key)
        panel.grid(True, color="0.9", linewidth=0.6)
    for panel in panels[::columns]:
        panel.set_ylabel(format_title(metric))
    entries = {name: line for panel in fig.axes for line, name in zip(*panel.get_legend_handles_labels())}
    if entries:  # none if all trials diverged
        legend_columns = max(1, int(13 * fig.get_figwidth() / (max(map(len, entries)) + 12)))  # 13 letters to an inch
        fig.set_figheight(fig.get_figheight() + 0.2 * math.ceil(len(entries) / legend_columns))
        fig.legend(
            entries.values(),
            entries,
            loc="outside lower center",
            ncols=legend_columns,
            frameon=False,
            fontsize="small",
            handlelength=4,
        )
    return fig
