"""Shows a numeric key in a figure: a colour scale for the curves, and a panel of the final metric over the key's values."""

import math
from collections import defaultdict
from collections.abc import Collection, Mapping
from itertools import pairwise
from typing import TYPE_CHECKING, Any

from experiments.comparison.curves import Curve
from experiments.comparison.figures.guides import label_log_axes
from experiments.comparison.figures.styles import choose_dash

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.colors import Normalize
    from matplotlib.figure import Figure

Scale = tuple[str, Mapping[str, float]]  # the key, and its value for each label
_TICK_DISTANCE = 0.08  # values that lie this share of the colour bar apart can each have a label


def _is_logarithmic(scale: Scale) -> bool:
    """Return whether the key's values are positive and span more than a decade."""
    low, high = min(scale[1].values()), max(scale[1].values())
    return low > 0 and high > 10 * low


def _make_norm(scale: Scale) -> "Normalize":
    """Return a linear or logarithmic matplotlib norm that maps the key's values to [0, 1]."""
    from matplotlib.colors import LogNorm, Normalize

    norm = LogNorm if _is_logarithmic(scale) else Normalize
    return norm(min(scale[1].values()), max(scale[1].values()))


def _name_series(scale: Scale, style_keys: Mapping[str, tuple[str, str]]) -> dict[str, str]:
    """Map each label to the name of its series, which is the label without the numeric key's `key=value`."""
    key, values = scale
    words = {label: " ".join(style_keys.get(label, ())).split() for label in values}
    return {label: " ".join(word for word in words[label] if not word.startswith(f"{key}=")) for label in values}


def _choose_dashes(names: Mapping[str, str]) -> dict[str, Any]:
    return {name: choose_dash(k) for k, name in enumerate(dict.fromkeys(names.values()))}


def colours(scale: Scale, style_keys: Mapping[str, tuple[str, str]]) -> dict[str, tuple[Any, Any]]:
    """Return each label's style: the colour shows the numeric key's value, and the dash shows the rest of the label."""
    from matplotlib import colormaps

    norm = _make_norm(scale)
    colour = colormaps["viridis_r"]
    names = _name_series(scale, style_keys)
    dashes = _choose_dashes(names)
    return {
        label: (colour(0.08 + 0.92 * float(norm(value))), dashes[names[label]]) for label, value in scale[1].items()
    }


def bar(figure: "Figure", panels: Any, scale: Scale, title: str) -> None:
    """Draw the colour scale beside the curves."""
    from matplotlib import colormaps
    from matplotlib.cm import ScalarMappable
    from matplotlib.colors import ListedColormap

    colours = ListedColormap(colormaps["viridis_r"]([0.08 + 0.92 * k / 255 for k in range(256)]))
    colour_bar = figure.colorbar(
        ScalarMappable(_make_norm(scale), colours), ax=panels, location="left", label=title, aspect=40, pad=0.02
    )
    values = sorted(set(scale[1].values()))
    if min(high - low for low, high in pairwise(map(_make_norm(scale), values))) > _TICK_DISTANCE:
        colour_bar.set_ticks(values, labels=[f"{value:g}" for value in values])
        colour_bar.minorticks_off()
    label_log_axes(colour_bar.ax)


def panel(
    panel: "Axes",
    curves: Mapping[str, Curve],
    scale: Scale,
    style_keys: Mapping[str, tuple[str, str]],
    diverged: Collection[str] = (),
) -> list[str]:
    """Plot each curve's final value and interval against the numeric key, with a line for each value of the other keys.

    The points of the labels in `diverged` are crossed out, as they are the mean of the other runs alone.
    """
    values = scale[1]
    names = _name_series(scale, style_keys)
    dashes = _choose_dashes(names)
    series: dict[str, list[tuple[float, float, float, float]]] = defaultdict(list)
    for label, curve in curves.items():
        if curve.y and math.isfinite(curve.y[-1]):
            low, high = (v if math.isfinite(v) else curve.y[-1] for v in (curve.low[-1], curve.high[-1]))
            series[names[label]].append((values[label], curve.y[-1], curve.y[-1] - low, high - curve.y[-1]))
    for name, points in series.items():
        x, y, below, above = zip(*sorted(points))
        style = {"marker": "o", "markersize": 3, "linewidth": 1, "linestyle": dashes[name], "capsize": 2}
        panel.errorbar(x, y, yerr=(below, above), color=f"C{list(dashes).index(name)}", label=name or None, **style)
    if _is_logarithmic(scale):
        panel.set_xscale("log")
    crossed = [(values[label], curve.y[-1]) for label, curve in curves.items() if label in diverged and curve.y]
    if not crossed:
        return ["at the end"]
    panel.scatter(*zip(*crossed), marker="x", color="black", s=60, zorder=5)
    return ["at the end", "×: runs diverged or failed"]
