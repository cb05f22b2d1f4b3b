"""The figure of `gossip-sgd graphs`: each graph, the spectra, and the predicted and measured consensus curves."""

import math
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch

from graphs.analysis.pictures import draw, plot_consensus, plot_spectrum, start
from graphs.analysis.predict import contraction, needs_push_sum
from graphs.mixing.schedules import Schedule
from graphs.topology import Topology

_MAX_DRAWN_MESSAGES = 5000  # per graph of a comparison; an arrow takes milliseconds


def measured(schedule: Schedule, rounds: int = 100) -> list[float]:
    """Run gossip averaging or push-sum in float32, as training does, and return the consensus distance after each round."""
    x = start(schedule.n).float()
    w = torch.ones(schedule.n, 1)
    distances = []
    for k in range(rounds):
        W = schedule(k).float()
        x = W @ x
        if needs_push_sum(schedule):
            w = W @ w
        models = x / w
        distances.append(float((models - models.mean(0)).square().sum() / schedule.n))
    return distances


def save_overview(by_name: Mapping[str, Topology | Schedule], schedules: Mapping[str, Schedule], path: Path) -> None:
    """Save the figure of these graphs, which mix by the schedules of the same names."""
    from matplotlib.backends.backend_agg import FigureCanvasAgg
    from matplotlib.figure import Figure

    figure = Figure(figsize=(14, 4.6), layout="constrained")
    FigureCanvasAgg(figure)
    if len(by_name) == 1:
        *panels, spectra, curves = figure.subplots(1, 3)
        [schedule] = schedules.values()
        plot_consensus(schedule, measured=measured(schedule), ax=curves)
        _plot_spectra({"W": schedule}, spectra)
    else:
        rows = math.ceil(len(by_name) / 4)
        columns = math.ceil(len(by_name) / rows)
        figure.set_size_inches(12, 3.4 * rows + 4.6)
        halves = figure.add_gridspec(2, 1, height_ratios=(3.4 * rows, 4.6))
        grid = halves[0].subgridspec(rows, columns)
        panels = [figure.add_subplot(grid[k]) for k in range(len(by_name))]
        lower = halves[1].subgridspec(1, 2)
        spectra, curves = figure.add_subplot(lower[0]), figure.add_subplot(lower[1])
        # A legend would leave out a name that starts with an underscore, and read dollars as a formula.
        labelled = {re.sub("^_", " _", name).replace("$", r"\$"): each for name, each in schedules.items()}
        plot_consensus(labelled, measured={name: measured(each) for name, each in labelled.items()}, ax=curves)
        curves.legend(title="dots: measured in float32", frameon=False, loc="upper left", bbox_to_anchor=(1, 1))
        _plot_spectra(labelled, spectra)
    for panel, (name, graph) in zip(panels, by_name.items()):
        schedule = schedules[name]
        mean = sum((schedule(k).to_dense() for k in schedule.rounds), torch.zeros(())) / len(schedule.rounds)
        panel.set_title(name, parse_math=False)
        if len(by_name) > 1 and mean.count_nonzero() - graph.n > _MAX_DRAWN_MESSAGES:
            panel.text(0.5, 0.5, "too many edges to draw", ha="center")
            panel.set_axis_off()
        else:
            one_way = int(((mean != 0) & (mean.T == 0)).sum())
            arrows = one_way <= 500  # more heads would cover each other, and each takes milliseconds
            draw(graph if isinstance(graph, Topology) else mean, W=mean, ax=panel, arrows=arrows)
    figure.savefig(path, dpi=150)


def _plot_spectra(schedules: Mapping[str, Schedule], ax: Any) -> None:
    """Plot the spectrum of each W, or of the product of a schedule's rounds. The legend has the gap of one round."""
    plot_spectrum({name: each(0) if each.period == 1 else each.product() for name, each in schedules.items()}, ax=ax)
    for text, (name, schedule) in zip(ax.get_legend().get_texts(), schedules.items()):
        if schedule.period != 1:
            text.set_text(
                f"{name}, product of {len(schedule.rounds)} rounds: gap {1 - contraction(schedule):.3g} a round"
            )
