"""Draws on a user's axes as matplotlib's own plots do: in their next colours, on their scales, beside what they show already."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.text import Text

NO_LEGEND = "_nolegend_"  # the only label that `ax.legend(texts)` skips as it pairs the texts with the artists
# The label of a y-axis → the metrics written into it.
_TITLES: "WeakKeyDictionary[Text, list[str]]" = WeakKeyDictionary()


def get_figure(ax: "Axes", panels: int) -> Any:
    """Return the figure of the axes. Raise ValueError, before anything is drawn, if one panel is not enough."""
    if panels > 1:
        raise ValueError(
            f'ax= holds one panel, but this figure has {panels}. Choose one x, one y and no columns, or panels="one".'
        )
    return ax.figure.figure  # that of a subfigure is the whole one


@contextmanager
def keep_limits(ax: "Axes | None") -> Iterator[None]:
    """Restore the limits that the user has fixed, and let the others follow later curves."""
    if ax is None:
        yield
        return
    fixed = {"xlim": ax.get_xlim()} if not ax.get_autoscalex_on() else {}
    fixed |= {"ylim": ax.get_ylim()} if not ax.get_autoscaley_on() else {}
    yield
    ax.set_autoscale_on(True)
    ax.set(**fixed)


def take_colours(ax: "Axes", styles: Mapping[str, tuple[Any, Any]]) -> dict[str, tuple[Any, Any]]:
    """Replace each colour by the next one of the axes' cycle, and keep the dashes."""
    colours = {}
    for colour in dict.fromkeys(colour for colour, _ in styles.values()):
        (line,) = ax.plot([], [])
        colours[colour] = line.get_color()
        line.remove()
    return {label: (colours[colour], dash) for label, (colour, dash) in styles.items()}


def place_categories(ax: "Axes", ticks: Mapping[float, str]) -> dict[float, float]:
    """Return where the axes have each category, and add the new ones."""
    texts = list(ticks.values())
    ax.xaxis.update_units(texts)
    return dict(zip(ticks, map(float, ax.xaxis.convert_units(texts))))


def add_y_title(ax: "Axes", title: str) -> None:
    """Add a metric to the label of the y-axis, unless the user has written that label."""
    titles = _TITLES.get(ax.yaxis.label, [])
    if ax.get_ylabel() == ", ".join(titles):
        _TITLES[ax.yaxis.label] = titles = list(dict.fromkeys([*titles, title]))
        ax.set_ylabel(", ".join(titles))


def add_legend(ax: "Axes", entries: Sequence[tuple[Any, str]]) -> None:
    """Label the lines, so that a later `ax.legend()` finds them too, and show the legend."""
    for line, text in entries:
        line.set_label(f"\N{ZERO WIDTH SPACE}{text}" if text.startswith("_") else text)  # a legend would skip it
    if ax.get_legend_handles_labels()[0]:
        ax.legend()
