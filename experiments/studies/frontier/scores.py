"""The results of the benchmark: their file, their tables and their figure.

The `.jsonl` files in this folder are output of the study. A new entry is shown beside them.
"""

import json
import math
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean
from typing import TYPE_CHECKING, Any, NamedTuple

from experiments.comparison.figures.styles import assign_styles
from experiments.comparison.stats.pareto import undominated
from experiments.comparison.stats.statistics import Stat
from experiments.comparison.tables.table import markdown
from experiments.studies.frontier.entries import Benchmark, benchmark_of

if TYPE_CHECKING:
    from matplotlib.figure import Figure

_AXES = {
    "bits": "bits sent per parameter and batch",
    "LAN": "seconds on a LAN",
    "WAN": "seconds on a WAN",
    "straggler": "seconds with a straggler",
}
_SYMBOLS = {"optimizer.lr": "η", "algorithm.gamma": "γ", "algorithm.outer.lr": "outer η"}
# For each metric: its unit in a table's head, the label of its axis, and how far behind the best a figure still shows an entry.
_METRICS = {
    "accuracy": ("%", "accuracy of the averaged model, %", 8.0),
    "loss": ("loss", "loss of the averaged model, nats", 0.5),
}


class FinalValues(NamedTuple):
    """The metrics at the end of a run. All are NaN if it diverged.

    Attributes:
        average, workers: the benchmark's metric on the test set, for the averaged model and as the mean of the workers.
        bits: sent by a worker to all its neighbours, per parameter and batch.
        seconds: the simulated duration.
    """

    average: float
    workers: float
    bits: float
    seconds: float


class Score(NamedTuple):
    """An entry's result on a data split: its tuned options, and its runs with each seed on each network."""

    name: str
    split: str
    tuned: dict[str, float]
    runs: dict[str, list[FinalValues]]

    def quality(self, network: str = "WAN", of: str = "average") -> Stat:
        """Return the mean and standard error over seeds of the final metric. `of` is "average" or "workers"."""
        return Stat.over(getattr(run, of) for run in self.runs[network])

    def point(self, cost: str) -> tuple[float, float]:
        """Return the mean cost and the mean quality over seeds, which are NaN if a run diverged.

        `cost` is "bits", or the name of a network for the seconds on it.
        """
        if cost == "bits":
            runs = self.runs["WAN"]
            mean_cost = fmean(run.bits for run in runs)
        else:
            runs = self.runs[cost]
            mean_cost = fmean(run.seconds for run in runs)
        return mean_cost, fmean(run.average for run in runs)


def file_of(benchmark: Benchmark) -> str:
    """Return the name of the file that holds a benchmark's scores."""
    return f"{benchmark.study.replace('frontier', 'scores')}.jsonl"


def load_stored(benchmark: Benchmark) -> list[Score]:
    """Load the benchmark's scores that ship with the package."""
    return load(Path(__file__).with_name(file_of(benchmark)))


def load(path: Path) -> list[Score]:
    """Read scores from a JSON lines file."""
    scores = []
    for line in path.read_text(encoding="utf-8").splitlines():
        fields = json.loads(line)
        fields["runs"] = {network: [FinalValues(*run) for run in runs] for network, runs in fields["runs"].items()}
        scores.append(Score(**fields))
    return scores


def save(scores: Sequence[Score], path: Path) -> None:
    """Write one score per line."""
    path.write_text("".join(json.dumps(score._asdict()) + "\n" for score in scores), encoding="utf-8")


def front(scores: Sequence[Score], cost: str) -> list[str]:
    """Return the names of the entries on the Pareto front of quality against `cost`. All scores must be of one split."""
    return undominated({score.name: score.point(cost) for score in scores}, benchmark_of(scores[0].split).sign > 0)


def _costs(split: str) -> list[str]:
    return [cost for cost in _AXES if cost == "bits" or cost in benchmark_of(split).networks]


def _ranked(scores: Sequence[Score], split: str) -> list[Score]:
    """Return the scores of a split, sorted with the best first and those that diverged last."""
    sign = benchmark_of(split).sign

    def sort_key(score: Score) -> float:
        mean = score.quality().mean
        return -sign * mean if math.isfinite(mean) else math.inf

    return sorted((score for score in scores if score.split == split), key=sort_key)


def table(scores: Sequence[Score], split: str) -> str:
    """Format a split's scores as a Markdown table, best first. A cost is bold if no other entry is both as cheap and better."""
    scores = _ranked(scores, split)
    costs = _costs(split)
    unit = _METRICS[benchmark_of(split).metric][0]
    fronts = {cost: front(scores, cost) for cost in costs}

    def cell(score: Score, cost: str) -> str:
        value, quality = score.point(cost)
        if math.isnan(value):
            text = "–"
        elif value < 100:
            text = f"{value:.3g}"
        else:
            text = f"{value:.0f}"
        if score.name in fronts[cost]:
            text = f"**{text}**"
        if abs(quality - score.point("WAN")[1]) > 1e-4:  # the quality columns show only the WAN
            text += f" ({quality:.1f} %)" if unit == "%" else f" ({quality:.3f})"
        return text

    head = ["method", f"averaged model, {unit}", f"workers, {unit}", "bits", *(f"{c}, s" for c in costs[1:]), "tuned"]
    rows = [head, ["---", *["---:"] * (len(head) - 2), "---"]]
    for score in scores:
        tuned = ", ".join(f"{_SYMBOLS.get(key, markdown(key))} {value:g}" for key, value in score.tuned.items())
        qualities = (str(score.quality(of=of)) for of in ("average", "workers"))
        rows.append([markdown(score.name), *qualities, *(cell(score, cost) for cost in costs), tuned])
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def figure(scores: Sequence[Score]) -> "Figure":
    """Plot quality against cost, with a row of panels per data split and a column per cost. A line marks the Pareto front."""
    from matplotlib.backends.backend_agg import FigureCanvasAgg
    from matplotlib.figure import Figure
    from matplotlib.ticker import FuncFormatter, LogLocator, NullFormatter

    splits = list(dict.fromkeys(score.split for score in scores))
    names = list(dict.fromkeys(score.name for score in scores))
    benchmark = benchmark_of(splits[0])
    costs = _costs(splits[0])
    _, label, max_gap = _METRICS[benchmark.metric]
    styles = assign_styles(names)
    markers = "osD^vP*Xph<>dH8"
    fig = Figure(figsize=(12, 1.2 + 3 * len(splits)), layout="constrained")
    FigureCanvasAgg(fig)
    panels: Any = fig.subplots(len(splits), len(costs), sharex="col", sharey="row", squeeze=False)
    for row, split in zip(panels, splits):
        shown = {score.name: score for score in scores if score.split == split}
        # An entry far behind would squeeze all others together.
        cutoff = _ranked(scores, split)[0].quality().mean - benchmark.sign * max_gap
        clamp, arrow = (max, "↓") if benchmark.sign > 0 else (min, "↑")
        for panel, cost in zip(row, costs):
            line = sorted(shown[name].point(cost) for name in front(list(shown.values()), cost))
            panel.plot([x for x, _ in line], [clamp(y, cutoff) for _, y in line], color="0.7", drawstyle="steps-post")
            for name, score in shown.items():
                x, y = score.point(cost)
                error = score.quality("WAN" if cost == "bits" else cost).error
                style = {"color": styles[name][0], "marker": markers[names.index(name) % len(markers)], "linestyle": ""}
                is_clipped = benchmark.sign * (cutoff - y) > 0
                panel.errorbar(
                    x, clamp(y, cutoff), None if is_clipped else error, label=name.replace("$", r"\$"), **style
                )
                if is_clipped:
                    panel.annotate(
                        f"{arrow} {y:.2g}", (x, cutoff), xytext=(6, 2), textcoords="offset points", fontsize=8
                    )
            panel.set(xscale="log", xlabel=_AXES[cost])
            panel.xaxis.set_major_locator(LogLocator(subs=(1,) if cost == "bits" else (1, 2, 5)))
            panel.xaxis.set_major_formatter(FuncFormatter(lambda value, _: f"{value:g}"))
            panel.xaxis.set_minor_formatter(NullFormatter())
            panel.grid(color="0.92")
            panel.label_outer()
        row[0].set_ylabel(f"{split} data\n{label}" if len(benchmark.splits) > 1 else label)
    handles = {name: handle for row in panels for handle, name in zip(*row[0].get_legend_handles_labels())}
    fig.legend(handles.values(), handles, loc="outside lower center", ncols=4, frameon=False)
    return fig
